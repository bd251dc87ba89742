"""Measures the reads and memory of a training job on a huge corpus of packs."""

import json
import struct
import subprocess
from pathlib import Path

from blake3 import blake3
from harness.cluster import Cluster
from harness.generated_s3 import GeneratedObject, GeneratedS3

from .common import GIB, MIB, Benchmark, limited_disk, peak_memory_mib

FULL_GIB = 1000
JOB = """
name = "gpt"
algorithm = "transformer"
channels.train = { uri = "s3://generated/corpus/" }
batch = { global = 8, lanes = 8 }
stop.max_steps = 200
resources.ranks = 1
[hyperparameters]
layers = 1
width = 16
heads = 1
sequence_length = 256
validation_fraction = 0.0
"""


def generated_pack(number: int) -> GeneratedObject:
    """Returns a pack of 1 GiB. Its token checksum is arbitrary, because a stream never verifies it."""
    header = b"\x89CHPACK\n" + struct.pack("<IIIIQ", 1, 256, 1, 0, GIB) + number.to_bytes(32)
    header += blake3(header).digest()
    return GeneratedObject(len(header) + GIB, header)


def rank_peak_mib(cluster: Cluster) -> float:
    threads = Path(f"/proc/{cluster.processes['up'].pid}/task").iterdir()
    (rank,) = (pid for thread in threads for pid in (thread / "children").read_text().split())
    return peak_memory_mib(int(rank))


def train(cluster: Cluster, server: GeneratedS3, gib: int) -> float:
    """Returns the rank's peak memory in MiB."""
    server.objects = {f"corpus/{gib}-{number:05}": generated_pack(number) for number in range(gib)}
    server.sent_bytes = 0
    (cluster.folder / "job.toml").write_text(JOB)
    command = [*cluster.base_command, "--json", "submit", "job.toml", "--follow"]
    command.append("--set=resources.memory=512MiB")

    with subprocess.Popen(command, cwd=cluster.folder, stdout=subprocess.PIPE) as job:
        for event in map(json.loads, job.stdout or ()):
            if event.get("event") == "step" and event["step"] in (1, 100):
                peak_mib = rank_peak_mib(cluster)
                print(
                    f"{gib} GiB, step {event['step']}: {server.sent_bytes / MIB:.0f} MiB read, "
                    f"peak memory {peak_mib:.0f} MiB"
                )
    assert job.returncode == 0, cluster.run("job", "gpt")
    return peak_mib


def measure_training(benchmark: Benchmark) -> None:
    tenth_gib = benchmark.scaled(FULL_GIB // 10)
    with limited_disk(GIB) as folder, benchmark.start_cluster(folder) as cluster:
        tenth_peak = train(cluster, benchmark.server, tenth_gib)
        full_peak = train(cluster, benchmark.server, 10 * tenth_gib)
    print(f"ten times the corpus: {full_peak / tenth_peak:.2f} times the memory")
