#!/usr/bin/env python3
"""Measures the memory, the fetched bytes and the quality of XGBoost and LightGBM on a large table.

Usage: benches/speed/large_trees.py CLUSTER [GB] [xgboost|lightgbm]

The table has GB (default 5) of CSV with 100 features, sorted by label. An S3 server generates it by
repeating 40,000 rows. Those rows alone give the reference for the quality, and the baseline for the
growth of memory. The benchmark needs FUSE, and free disk space of twice the table's size.
"""

import contextlib
import random
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster
from harness.generated_s3 import GeneratedObject, GeneratedS3, Pattern

FEATURES = 100
DISTINCT_ROWS = 40_000
ROUND_SETTINGS = {"xgboost": "num_round", "lightgbm": "num_boost_round"}
JOB = """
name = "{name}"
algorithm = "{algorithm}"
channels.train.uri = "s3://generated/{table}/"
channels.test.uri = "s3://generated/test.csv"
resources = {{ ranks = {hosts}, threads_per_rank = 1, memory = "2GiB" }}
hyperparameters = {{ {round_setting} = 5, data_loading = "{data_loading}" }}
"""


def generate_classes(rows: int, seed: int) -> list[bytes]:
    """Returns the CSV rows of each of two classes."""
    generator = random.Random(seed)
    numbers = [f"{generator.gauss(0, 1):.6f}" for _ in range(50_000)]
    lines: list[list[str]] = [[], []]
    for _ in range(rows):
        cells = generator.choices(numbers, k=FEATURES)
        score = float(cells[0]) + abs(float(cells[1])) * float(cells[2]) + generator.gauss(0, 1)
        label = int(score > 0)
        lines[label].append(f"{label},{','.join(cells)}\n")
    return ["".join(class_lines).encode() for class_lines in lines]


def add_tables(server: GeneratedS3, gigabytes: float) -> None:
    classes = generate_classes(DISTINCT_ROWS, seed=1)
    repeats = max(2, round(gigabytes * 1e9 / sum(map(len, classes))))
    for label, rows in enumerate(classes):
        pattern = Pattern(rows)
        server.objects[f"small/{label}.csv"] = GeneratedObject(len(rows), pattern=pattern)
        server.objects[f"large/{label}.csv"] = GeneratedObject(len(rows) * repeats, pattern=pattern)
    server.objects["test.csv"] = GeneratedObject.from_bytes(
        b"".join(generate_classes(5000, seed=2))
    )


def peak_mib(pid: int, is_training: bool = False) -> int:
    """Returns the largest peak resident size of any training process under `pid`, or of its children."""
    peaks = [0]
    process = Path(f"/proc/{pid}")
    # A process can exit at any moment.
    with contextlib.suppress(OSError, IndexError):
        is_training |= b"cohort.algorithms." in (process / "cmdline").read_bytes()
        if is_training:
            peaks.append(int((process / "status").read_text().split("VmHWM:")[1].split()[0]) >> 10)
        for children in process.glob("task/*/children"):
            peaks += [peak_mib(int(child), is_training) for child in children.read_text().split()]
    return max(peaks)


def measure(
    cluster: Cluster, server: GeneratedS3, algorithm: str, table: str, hosts: int, data_loading: str
) -> int:
    """Runs a job, prints its results, and returns the peak memory of its largest process."""
    name = f"{algorithm}-{table}-{hosts}-{data_loading}"
    job = JOB.format(
        name=name,
        algorithm=algorithm,
        table=table,
        hosts=hosts,
        round_setting=ROUND_SETTINGS[algorithm],
        data_loading=data_loading,
    )
    (cluster.folder / "job.toml").write_text(job)
    table_bytes = 0
    for key, generated in server.objects.items():
        if key.startswith(table):
            table_bytes += generated.size
            # A new version keeps the hosts' caches from serving anything.
            generated.version += 1

    server.sent_bytes = 0
    start = time.monotonic()
    process = cluster.spawn(
        name, [*cluster.base_command, "submit", "job.toml", "--follow"], f"{name}.log"
    )
    peak = 0
    while process.poll() is None:
        peak = max(peak, peak_mib(cluster.processes["up"].pid))
        time.sleep(0.2)
    assert process.returncode == 0 and peak, name

    auc = cluster.run_json("job", name)["status"]["metrics"]["test:auc"]
    print(
        f"{algorithm}, {table_bytes / 1e9:.2f} GB, hosts {hosts}, {data_loading}: {peak} MiB, "
        f"fetched {server.sent_bytes / table_bytes:.2f} times, test AUC {auc:.5f}, "
        f"{time.monotonic() - start:.0f} s",
        flush=True,
    )
    return peak


def compare(cluster: Cluster, server: GeneratedS3, algorithm: str) -> None:
    measure(cluster, server, algorithm, "small", 1, "whole")
    baseline = measure(cluster, server, algorithm, "small", 1, "partitioned")
    if algorithm == "xgboost":
        measure(cluster, server, algorithm, "large", 1, "external")

    one_host = measure(cluster, server, algorithm, "large", 1, "partitioned") - baseline
    four_hosts = measure(cluster, server, algorithm, "large", 4, "partitioned") - baseline
    print(
        f"{algorithm} in memory grows by {one_host} MiB on one host, {four_hosts} on each of four"
    )


def main() -> None:
    server = GeneratedS3()
    add_tables(server, float(sys.argv[2]) if len(sys.argv) > 2 else 5)

    with tempfile.TemporaryDirectory() as folder:
        settings = server.cluster_settings() + "[worker]\nstream_cache_size = '128MiB'\n"
        Path(folder, "cluster.toml").write_text(settings)
        cluster = Cluster(sys.argv[1], Path(folder), "--dir", f"{folder}/c")
        with cluster.up("--config", "cluster.toml", "--workers=4", "--slots=1"):
            for algorithm in sys.argv[3:] or ROUND_SETTINGS:
                compare(cluster, server, algorithm)


if __name__ == "__main__":
    main()
