"""The scenarios of base_models.rs. Usage: base_models.py CLUSTER FOLDER SCENARIO"""

import os
import shutil
import signal
import subprocess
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
    wait_for_step,
    wait_until,
    weights,
    worker_children,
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


def start_with_base_in_bucket(workers):
    """Trains the model `base`, copies it to the bucket, and returns its size."""
    start_cluster(workers=workers, settings="[worker]\nstream_cache_size = '0B'")
    server.objects["corpus/a.txt"] = GeneratedObject.from_bytes(b"the hen is here\n" * 50)
    train("base", "resources.ranks=1")

    base_folder = folder / "c/store" / status("base")["model"]["key"]
    for name in ("model.json", "model.safetensors"):
        content = (base_folder / name).read_bytes()
        server.objects[f"base/{name}"] = GeneratedObject.from_bytes(content)
    return server.objects["base/model.safetensors"].size


def slices():
    model_bytes = start_with_base_in_bucket(workers=2)
    expected = train("folder", "resources.ranks=1", "model.from=base")

    # Together, the ranks read the model once for their slices. The first job also hashes it.
    for name, passes in (("first", 2), ("second", 1)):
        server.sent_bytes = 0
        assert train(name, *FOUR_SHARDS, "channels.model.uri=s3://generated/base") == expected
        assert "channel model: verifying: done" in logs(name)
        assert passes <= server.sent_bytes / model_bytes < passes + 0.5, server.sent_bytes


def deleted_base():
    model_bytes = start_with_base_in_bucket(workers=1)
    lora = ["hyperparameters.lora_rank=2", "stop.max_steps=5", "resources.ranks=2"]
    expected = train("folder", *lora, "model.from=base")

    server.sent_bytes = 0
    job = submit("bucket", *SETTINGS, *lora, "channels.model.uri=s3://generated/base")
    wait_for_step(job, 1)
    del server.objects["base/model.safetensors"]
    assert weights("bucket", job) == expected
    # One download serves the hashing, both ranks and the final save.
    assert 1 <= server.sent_bytes / model_bytes < 1.1, server.sent_bytes


def deleted_sharded_base():
    start_with_base_in_bucket(workers=1)
    train("shards", "resources.ranks=1", "output.shard_size=32MiB")
    keys = []
    for path in (folder / "c/store" / status("shards")["model"]["key"]).glob("model*"):
        keys.append(f"shards/{path.name}")
        server.objects[keys[-1]] = GeneratedObject.from_bytes(path.read_bytes())

    lora = ["hyperparameters.lora_rank=2", "stop.max_steps=5", "resources.ranks=2"]
    expected = train("folder", *lora, "model.from=shards")
    job = submit("bucket", *SETTINGS, *lora, "channels.model.uri=s3://generated/shards")
    wait_for_step(job, 1)
    for key in keys:
        del server.objects[key]
    assert weights("bucket", job) == expected


def deleted_folder():
    start_with_base_in_bucket(workers=1)
    shutil.copytree(folder / "c/store" / status("base")["model"]["key"], folder / "disk")
    lora = ["hyperparameters.lora_rank=2", "resources.ranks=1", "model.from=./disk"]
    assert train("first", *lora) == train("second", *lora)
    assert len(list((folder / "c/store/imported").rglob("model.safetensors"))) == 1

    shutil.rmtree(folder / "disk")
    resume = [*cluster.base_command, "resume", "first", "--follow", "--set=stop.max_steps=2"]
    subprocess.run(resume, cwd=folder, env=cluster.env, check=True)


def start_over():
    model_bytes = start_with_base_in_bucket(workers=1)
    steps = "stop.max_steps=4"
    expected = train("folder", steps, "resources.ranks=1", "model.from=base")
    wait_until("the exit of its rank", lambda: not worker_children())

    server.sent_bytes = 0
    elastic = ["resources.ranks={ min = 1, max = 2 }", "parallel.zero=3", "parallel.copies=false"]
    job = submit("bucket", *SETTINGS, steps, *elastic, "channels.model.uri=s3://generated/base")
    wait_for_step(job, 1)
    del server.objects["base/model.safetensors"]
    os.kill(min(worker_children()), signal.SIGKILL)

    assert weights("bucket", job) == expected
    assert "channel model: backing up: done" in logs("bucket")
    assert "continues from its beginning" in logs("bucket")
    # The ranks share three passes: for the backup, the hashing and their slices.
    assert server.sent_bytes / model_bytes < 3.5, server.sent_bytes
    assert not list(folder.glob("c/*/scratch/**/model.safetensors"))


with cluster:
    globals()[sys.argv[3]]()
