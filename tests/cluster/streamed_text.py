"""The scenarios of streamed_text.rs. Usage: streamed_text.py CLUSTER FOLDER SCENARIO"""

import json
import math
import os
import signal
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
    wait_for_end,
    wait_for_step,
    wait_until,
    weights,
    worker_children,
)

SETTINGS = ["channels.train.stream=true", "stop.max_steps=5"]
NO_CACHE = "[worker]\nstream_cache_size = '0B'"


def add_shards(numbers):
    """Adds files that are large enough for one part each, and returns their total size."""
    total_bytes = 0
    for number in numbers:
        rows = (json.dumps({"text": f"secret {number} {row} " * 900}) for row in range(100))
        content = "\n".join(rows).encode()
        server.objects[f"corpus/{number}.jsonl"] = GeneratedObject(len(content), content)
        total_bytes += len(content)
    return total_bytes


def train(name, ranks):
    return weights(name, submit(name, *SETTINGS, f"resources.ranks={ranks}"))


def stored_objects(kind):
    return list(folder.glob(f"c/store/prepared/*/*/*/{kind}/*/*"))


def delete_tokens():
    dataset = cluster.run_json("store", "prepared")
    assert dataset["uri"] == "s3://generated/corpus", dataset
    return cluster.try_run("store", "prepared", "--delete", dataset["id"])


def reuse():
    start_cluster(workers=2, settings=NO_CACHE)
    corpus_bytes = add_shards(range(1, 9))
    expected = train("four", 4)
    assert "streamed from 8 files" in logs("four")
    assert train("one", 1) == expected
    assert "reused 8 of 8 parts" in logs("one")
    assert corpus_bytes <= server.sent_bytes < 1.01 * corpus_bytes

    add_shards([0])
    server.objects["corpus/3.jsonl"].version += 1
    job = submit("longer", *SETTINGS, "resources.ranks=1", "stop.max_steps=1000000")
    wait_for_step(job, 1)
    assert "`longer` uses these data" in delete_tokens().stderr
    cluster.run("stop", "longer")
    job.communicate()
    assert "reused 7 of 9 parts" in logs("longer")

    # The checkpoint stays valid, because the same text gives the same tokens.
    assert delete_tokens().returncode == 0
    assert not stored_objects("results")
    last_step = status("longer")["checkpoint"]["step"]
    cluster.run("resume", "longer")
    wait_until("a new checkpoint", lambda: status("longer")["checkpoint"]["step"] > last_step)

    server.add_megatron_shard("megatron/part", 100)
    submit("prefix", "channels.train.uri=s3://generated/megatron/part").communicate()
    assert "give a folder" in wait_for_end("prefix")["reason"]


def takeover():
    start_cluster(workers=2, settings=NO_CACHE)
    corpus_bytes = add_shards(range(8))
    server.freeze_at_bytes = 0.6 * corpus_bytes
    job = submit("killed", *SETTINGS, "resources.ranks=2")
    wait_until("the outage", lambda: server.sent_bytes >= server.freeze_at_bytes)
    wait_until("both claims", lambda: len(stored_objects("claims")) >= 2)

    os.kill(worker_children()[0], signal.SIGKILL)
    server.freeze_at_bytes = math.inf
    actual = weights("killed", job)
    assert server.sent_bytes < 1.4 * corpus_bytes

    assert delete_tokens().returncode == 0
    assert train("alone", 1) == actual


def failed_read():
    start_cluster(settings=NO_CACHE)
    add_shards([0])
    server.freeze_at_bytes = 10_000
    job = submit("changed", *SETTINGS, "allow_skipped=true", "resources.ranks=1")
    wait_until("the first block", lambda: server.sent_bytes >= server.freeze_at_bytes)

    server.objects["corpus/0.jsonl"].version += 1
    server.freeze_at_bytes = math.inf
    job.communicate()
    assert "`corpus/0.jsonl`" in wait_for_end("changed")["reason"]
    assert not stored_objects("results")


def roles_and_encryption():
    (folder / "key").write_text("0123456789abcdef" * 4)
    (folder / "key").chmod(0o600)
    start_cluster(settings=f"[store.encryption]\nkey_file = '{folder / 'key'}'")
    add_shards(range(2))
    expected = train("open", 1)

    cluster.run("user", "add", "--administrator", "ada")
    cluster.run("project", "add", "speech", "--bucket", "generated")
    cluster.run("roles", "on", "--strict")
    options = [f"--set={setting}" for setting in (*SETTINGS, "resources.ranks=2")]
    result = cluster.run_json("--project=speech", "submit", "job.toml", "--follow", *options)
    assert result["sha256"] == expected

    datasets = cluster.run_json_lines("store", "prepared")
    assert [dataset["project"] for dataset in datasets] == ["default", "speech"]
    assert len(stored_objects("results")) == 4
    assert not any(b"secret" in path.read_bytes() for path in stored_objects("results"))


with cluster:
    globals()[sys.argv[3]]()
