"""The scenario of base_models.rs. Usage: base_models.py CLUSTER FOLDER SCENARIO"""

import sys

sys.dont_write_bytecode = True
from streaming import (
    GeneratedObject,
    cluster,
    folder,
    logs,
    server,
    start_cluster,
    status,
    submit,
    weights,
)

# This width gives a model of over 64 MiB, which is streamed.
SETTINGS = [
    "hyperparameters.width=896",
    # Unlike `[model] from`, a `model` channel does not fill in the derived sizes.
    "hyperparameters.key_value_heads=2",
    "hyperparameters.mlp_width=3584",
    "hyperparameters.vocabulary=256",
    "hyperparameters.sequence_length=4",
    "batch.global=4",
    "checkpoint.every_steps=0",
    "stop.max_steps=1",
]
FOUR_SHARDS = ["resources.ranks=4", "parallel.zero=3", "parallel.copies=false"]


def train(name, *settings):
    return weights(name, submit(name, *SETTINGS, *settings))


def slices():
    start_cluster(workers=2, settings="[worker]\nstream_cache_size = '0B'")
    server.objects["corpus/a.txt"] = GeneratedObject.from_bytes(b"the hen is here\n" * 50)
    train("base", "resources.ranks=1")
    expected = train("folder", "resources.ranks=1", "model.from=base")

    base_folder = folder / "c/store" / status("base")["model"]["key"]
    for name in ("model.json", "model.safetensors"):
        content = (base_folder / name).read_bytes()
        server.objects[f"base/{name}"] = GeneratedObject.from_bytes(content)
    model_bytes = server.objects["base/model.safetensors"].size

    # Together, the ranks read the model once for their slices. The first job also hashes it.
    for name, passes in (("first", 2), ("second", 1)):
        server.sent_bytes = 0
        assert train(name, *FOUR_SHARDS, "channels.model.uri=s3://generated/base") == expected
        assert "channel model: verifying: done" in logs(name)
        assert passes <= server.sent_bytes / model_bytes < passes + 0.5, server.sent_bytes


with cluster:
    globals()[sys.argv[3]]()
