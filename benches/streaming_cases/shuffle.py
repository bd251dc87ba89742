"""Compares the streamed shuffle with a full one, on Fashion-MNIST sorted by class.

Both jobs train a small network for one epoch, so that no later epoch makes up for a poor order.
"""

import gzip
import statistics
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from harness.cluster import Cluster
from harness.generated_s3 import GeneratedS3

from .common import GIB, Benchmark, limited_disk
from .datasets import write_webdataset_shard
from .scan import Host

FASHION_MNIST = Path("/usr/share/datasets/fashion-mnist")
SAMPLES = 60_000
SIDE = 28
SHARDS = 100
BATCH = 120
STREAMED = "{ uri = 's3://generated/fashion/', stream = true }"
IN_MEMORY = f"{{ uri = '{FASHION_MNIST}' }}"


def serve_sorted_shards(server: GeneratedS3) -> None:
    """Serves the training images as WebDataset shards of PNGs. Each shard has a single class."""
    from PIL import Image

    # Skip the headers of the IDX files.
    pixels = gzip.decompress((FASHION_MNIST / "train-images-idx3-ubyte.gz").read_bytes())[16:]
    labels = gzip.decompress((FASHION_MNIST / "train-labels-idx1-ubyte.gz").read_bytes())[8:]
    order = sorted(range(SAMPLES), key=lambda number: labels[number])

    def sample(number: int) -> dict[str, object]:
        image = Image.frombytes(
            "L", (SIDE, SIDE), pixels[number * SIDE**2 : (number + 1) * SIDE**2]
        )
        return {"__key__": f"{number:05}", "png": image, "cls": labels[number]}

    server.objects = {}
    for shard in range(SHARDS):
        numbers = order[shard * SAMPLES // SHARDS : (shard + 1) * SAMPLES // SHARDS]
        server.objects[f"fashion/{shard:03}.tar"] = write_webdataset_shard(map(sample, numbers))


def job_file(name: str, train_channel: str, seed: int, steps: int) -> str:
    return f"""
        name = "{name}"
        algorithm = "image-classification"
        seed = {seed}
        channels.train = {train_channel}
        channels.validation = {IN_MEMORY}
        batch.global = {BATCH}
        stop.max_steps = {steps}
        resources.ranks = 1
        [hyperparameters]
        width = 8
        stages = 2
        stem_stride = 3
        learning_rate = 0.02
        min_learning_rate_ratio = 0.0
    """


def train(cluster: Cluster, name: str, train_channel: str, seed: int, steps: int) -> float:
    """Returns the accuracy on the test images, in percent."""
    (cluster.folder / f"{name}.toml").write_text(job_file(name, train_channel, seed, steps))
    cluster.run("submit", f"{name}.toml", "--follow")

    status = cluster.run_json("get", "job", name)["status"]
    report = status["data"][0]
    assert report["samples"] == SAMPLES, report
    assert report.get("streamed", False) == (train_channel == STREAMED), report
    return 100 * float(status["metrics"]["validation:accuracy"])


def measure_window_share(benchmark: Benchmark) -> float:
    """Returns the share of the data that a start fetches: about two shuffle windows."""
    job = job_file("scan", STREAMED, seed=1, steps=1)
    with limited_disk(GIB) as folder:
        host = Host(benchmark, folder)
        # The first scan indexes the shards. The second is slow enough for its read-ahead to finish.
        host.scan_job(job, steps=1)
        result = host.scan_job(job, steps=2, rate=2 * BATCH)
    return result.fetched_bytes / sum(shard.size for shard in benchmark.server.objects.values())


def compare_with_full_shuffle(benchmark: Benchmark) -> None:
    serve_sorted_shards(benchmark.server)
    print(f"current and prefetched windows: {measure_window_share(benchmark):.1%} of the data")

    steps = benchmark.scaled(SAMPLES // BATCH)
    differences = []
    with limited_disk(GIB) as folder, benchmark.start_cluster(folder) as cluster:
        for seed in range(1, benchmark.rounds + 1):
            with ThreadPoolExecutor() as executor:
                streamed = executor.submit(
                    train, cluster, f"streamed-{seed}", STREAMED, seed, steps
                )
                full = executor.submit(train, cluster, f"full-{seed}", IN_MEMORY, seed, steps)
            print(f"  seed {seed}: streamed {streamed.result():.2f} %, full {full.result():.2f} %")
            differences.append(streamed.result() - full.result())

    print(
        f"streamed minus full shuffle: {statistics.mean(differences):+.2f} points on average "
        f"({min(differences):+.2f} to {max(differences):+.2f})"
    )
