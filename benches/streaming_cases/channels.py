"""Compares FastFile and Pipe with `rclone mount`."""

import os
import subprocess
import sys
import tempfile
import time

from harness.cluster import Cluster, wait_until
from harness.generated_s3 import COUNTER_PATH, GeneratedObject, GeneratedS3

from .common import GIB, MIB, Benchmark, format_ratios, limited_disk

OBJECT_BYTES = 256 * MIB
FULL_OBJECT_COUNT = 20 * GIB // OBJECT_BYTES

# Reads files. Prints their bytes, the seconds, and what the server had sent after the first read.
READER = """
import sys, time, urllib.request
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
buffer, total, start = bytearray(1 << 20), 0, time.monotonic()
for path in sys.argv[2:]:
    with open(path, "rb", buffering=0) as file:
        while count := file.readinto(buffer):
            if not total:
                sent_at_start = int(opener.open(sys.argv[1]).read())
            total += count
print(total, time.monotonic() - start, sent_at_start)
"""
RCLONE_SETTINGS = {
    "rclone": [],
    "rclone, no buffer": ["--buffer-size=0"],
    "rclone, direct I/O": ["--direct-io"],
    "rclone, 4 streams": ["--vfs-read-chunk-streams=4", "--vfs-read-chunk-size=16M"],
}


def reader_command(server: GeneratedS3, paths: str) -> list[str]:
    return ["sh", "-c", f'{sys.executable} -c "$0" {server.url}{COUNTER_PATH} {paths}', READER]


def read_with_cohort(cluster: Cluster, server: GeneratedS3, mode: str) -> str:
    options = ["--sagemaker", "--data", "in=s3://generated/data/", "--stream", "in"]
    paths = "/opt/ml/input/data/in/*"
    if mode == "Pipe":
        options.append("--pipe=in")
        paths = "/opt/ml/input/data/in_0"
    return cluster.run("run", *options, "--", *reader_command(server, paths))


def read_with_rclone(server: GeneratedS3, settings: list[str]) -> str:
    with tempfile.TemporaryDirectory() as folder:
        command = ["rclone", "mount", ":s3:generated/data", folder, "--quiet", "--config="]
        command += ["--s3-provider=Other", f"--s3-endpoint={server.url}", "--s3-list-version=2"]
        command += ["--read-only", "--no-checksum", "--no-modtime", *settings]
        with subprocess.Popen(command, env={"PATH": os.environ["PATH"]}) as rclone:
            try:
                wait_until("the mount", lambda: os.path.ismount(folder))
                return subprocess.check_output(reader_command(server, f"{folder}/*"), text=True)
            finally:
                rclone.terminate()


def measure_rate(cluster: Cluster, server: GeneratedS3, reader: str, object_count: int) -> float:
    # A new version keeps the host's cache from serving anything.
    generated = GeneratedObject(OBJECT_BYTES, version=time.time_ns())
    server.objects = {f"data/{number:05}": generated for number in range(object_count)}
    server.sent_bytes = 0

    if reader in RCLONE_SETTINGS:
        output = read_with_rclone(server, RCLONE_SETTINGS[reader])
    else:
        output = read_with_cohort(cluster, server, reader)

    total_bytes, seconds, sent_at_start = map(float, output.split())
    assert total_bytes == object_count * OBJECT_BYTES, output
    rate = total_bytes / MIB / seconds
    print(
        f"  {reader}: {total_bytes / GIB:g} GiB at {rate:.0f} MiB/s, "
        f"first read after {sent_at_start / MIB:.0f} MiB"
    )
    return rate


def compare_with_rclone(benchmark: Benchmark) -> None:
    server = benchmark.server
    object_count = benchmark.scaled(FULL_OBJECT_COUNT)
    trial_count = max(1, object_count // 10)

    with limited_disk(GIB) as folder, benchmark.start_cluster(folder) as cluster:
        peer = max(
            RCLONE_SETTINGS, key=lambda name: measure_rate(cluster, server, name, trial_count)
        )
        rates: dict[str, list[float]] = {"FastFile": [], peer: [], "Pipe": []}
        for reader in list(rates) * benchmark.rounds:
            rates[reader].append(measure_rate(cluster, server, reader, object_count))

    for mode in ("FastFile", "Pipe"):
        print(f"{mode} against {peer}: {format_ratios(rates[mode], rates[peer])}")
