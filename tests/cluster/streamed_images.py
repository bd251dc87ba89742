"""The scenarios of streamed_images.rs. Usage: streamed_images.py CLUSTER FOLDER SCENARIO"""

import io
import math
import os
import random
import signal
import struct
import sys
import tarfile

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

JOB = """
name = "images"
algorithm = "image-classification"
channels.train = { uri = "s3://generated/images" }
batch = { global = 64, lanes = 4 }
checkpoint.every_steps = 5
stop.max_epochs = 1
hyperparameters = { width = 4, stages = 1, augment = true, validation_fraction = 0.05 }
"""
NO_CACHE = "[worker]\nstream_cache_size = '0B'"
STREAM = "channels.train.stream=true"


def start_image_cluster(workers):
    start_cluster(workers, NO_CACHE)
    (folder / "job.toml").write_text(JOB)


def bitmap(number, label):
    """Returns a noisy 4x4 BMP file, which is brighter for a higher label."""
    pixels = bytes(label * 128 + noise // 2 for noise in random.Random(number).randbytes(48))
    return b"BM" + struct.pack("<IIIIiiHH24x", 102, 0, 54, 40, 4, 4, 1, 24) + pixels


def add_files(prefix, count):
    for number in range(count):
        content = bitmap(number, number % 2)
        server.objects[f"{prefix}/{number % 2}/{number}.bmp"] = GeneratedObject.from_bytes(content)


def add_shard(key, numbers, label):
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for number in numbers:
            for extension, data in {"bmp": bitmap(number, label), "cls": b"%d" % label}.items():
                member = tarfile.TarInfo(f"{number}.{extension}")
                member.size = len(data)
                archive.addfile(member, io.BytesIO(data))
    server.objects[key] = GeneratedObject.from_bytes(content.getvalue())


def stored_bytes():
    return sum(it.size for it in server.objects.values())


def shards():
    start_image_cluster(workers=4)
    for shard in range(8):
        add_shard(f"images/{shard}.tar", range(shard * 651, (shard + 1) * 651), shard // 4)

    # The ranks index each shard once between them, and then read it once more to train.
    expected = weights("first", submit("first", "resources.ranks=4"))
    assert "5208 images of 4x4x3 in 2 classes, streamed from 8 files" in logs("first")
    assert server.sent_bytes < 2 * stored_bytes()

    server.sent_bytes = 0
    assert weights("alone", submit("alone", "resources.ranks=1")) == expected
    assert server.sent_bytes < stored_bytes(), "the indexes were not reused"

    # The server freezes halfway through the epoch. A rank dies during that outage.
    server.freeze_at_bytes = 1.5 * server.sent_bytes
    job = submit("killed", "resources.ranks=3")
    wait_for_step(job, 1)
    wait_until("the outage", lambda: "the store" in status("killed")["reason"])
    killed, *survivors = worker_children()
    os.kill(killed, signal.SIGKILL)
    wait_until("a new rank", lambda: set(worker_children()) - {killed, *survivors})
    assert set(survivors) < set(worker_children())

    server.freeze_at_bytes = math.inf
    assert weights("killed", job) == expected


def damaged_file():
    start_image_cluster(workers=2)
    add_files("images", 1500)
    server.objects["images/1/7.bmp"].size -= 20
    allow_skipped = "allow_skipped=true"
    expected = weights("skipping", submit("skipping", STREAM, allow_skipped))
    assert "`1/7.bmp`: is damaged" in logs("skipping")

    submit("strict", STREAM, "resources.ranks=4", "checkpoint.every_steps=1").communicate()
    assert "`1/7.bmp`: is damaged" in wait_for_end("strict")["reason"]
    cluster.run("resume", "strict", f"--set={allow_skipped}", "--set=resources.ranks=2", "--follow")
    assert status("strict")["model"]["sha256"] == expected

    scan = ["data", "scan", "job.toml", "--config=cluster.toml", f"--set={STREAM}"]
    scan.append("--set=hyperparameters.validation_fraction=0.0")
    assert "`1/7.bmp`: is damaged" in cluster.try_run(*scan).stderr
    assert cluster.run_json(*scan, f"--set={allow_skipped}", "--ranks=4")["samples"] == 24 * 16

    add_shard("gap/0.tar", range(50), 0)
    add_shard("gap/2.tar", range(50, 100), 1)
    scan.append("--set=channels.train.uri=s3://generated/gap")
    assert "is a shard missing?" in str(cluster.run_json(*scan)["data"][0]["warnings"])
    output = cluster.try_run(*scan).stdout
    assert "is a shard missing?" in output, output
    assert "100 training samples repeat, because the last batch" in output, output
    assert "is a folder, not a job file" in cluster.try_run("data", "scan", ".").stderr


def check_mixture(name, extra_uri):
    """Trains on one rank, and then on four that shrink to two."""
    settings = [
        "channels.train.weight=3",
        f"channels.train-extra={{ uri = '{extra_uri}', weight = 1 }}",
        "hyperparameters.validation_fraction=0.1",
        "stop={ max_steps = 30 }",
    ]
    expected = weights(name, submit(name, *settings))
    assert "train-extra: " in logs(name)
    assert "25 % of the mixture's samples" in logs(name)

    resized = f"{name}-resized"
    server.latency_seconds = 0.1
    job = submit(resized, *settings, "resources.ranks=4")
    wait_for_step(job, 1)
    cluster.try_run("stop", resized)
    job.communicate()
    server.latency_seconds = 0
    if status(resized)["phase"] != "succeeded":
        cluster.run("resume", resized, "--set=resources.ranks=2", "--follow")
    assert status(resized)["model"]["sha256"] == expected

    even = f"{name}-even"
    assert weights(even, submit(even, *settings, "channels.train.weight=1")) != expected


def mixtures():
    start_cluster(2, NO_CACHE)
    server.add_megatron_shard("corpus/web", 20_000)
    server.add_megatron_shard("extra/code", 900)
    check_mixture("text", "s3://generated/extra")

    (folder / "job.toml").write_text(JOB)
    add_files("images", 300)
    add_shard("more/0.tar", range(1000, 1100), 1)
    check_mixture("images", "s3://generated/more")

    result = cluster.try_run("submit", "job.toml", "--set=channels.train-x.uri=s3://generated/more")
    assert "channels.train.weight is missing" in result.stderr, result
    result = cluster.try_run("submit", "job.toml", "--set=channels.train_x.uri=s3://generated/more")
    assert "write `train-x`" in result.stderr, result


with cluster:
    globals()[sys.argv[3]]()
