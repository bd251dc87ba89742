#!/usr/bin/env python3
# /// script
# dependencies = [
#     "blake3", "iceoryx2", "litdata==0.2.78", "mosaicml-streaming==0.13.0", "msgpack", "pillow",
#     "scikit-learn", "uvloop", "webdataset==1.0.2",
# ]
# ///
"""Measures streamed data against an S3 server that generates its objects. Needs root, to mount tmpfs.

Measurements of jobs:
  corpus    reads and memory of training on 1,000 GiB of packs, and on a tenth of that
  channels  20 GiB by FastFile, by Pipe and by `rclone mount`; needs rclone and fusermount3
  shuffle   Fashion-MNIST sorted by class against a full shuffle; needs Debian's dataset-fashion-mnist

Measurements of the loader alone, for each kind of --data:
  memory    a rank's peak memory on 1,000 GiB of tokens or 1.28 million JPEGs, and on a tenth of that
  resume    the reads of a start at 90 % of an epoch of those data, against a fresh start
  epoch     the bytes that four hosts fetch in an epoch of those data
  latency   how long a consumer at half the peak rate waits, with 30 ms of latency per request
  peers     samples per second against MosaicML Streaming and LitData

Except in `peers`, a host has 1 GiB of disk.
"""

import argparse
import os
import sys
from pathlib import Path

# Replace this script's folder, where `import streaming` would find it instead of MosaicML's package.
sys.path[0] = str(Path(__file__).resolve().parents[1])

import results
from harness.generated_s3 import GeneratedS3
from streaming_cases import channels, corpus, loader, peers, shuffle
from streaming_cases.common import GIB, Benchmark, limited_disk
from streaming_cases.scan import Host

JOB_MEASUREMENTS = {
    "corpus": corpus.measure_training,
    "channels": channels.compare_with_rclone,
    "shuffle": shuffle.compare_with_full_shuffle,
}
LOADER_MEASUREMENTS = {
    "memory": loader.measure_memory,
    "resume": loader.measure_resume,
    "epoch": loader.measure_epoch,
    "latency": loader.measure_latency,
}
DATA_KINDS = ["tokens", "tars", "folders"]


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cluster", help="path of the `cluster` binary")
    parser.add_argument(
        "measurements", nargs="+", choices=[*JOB_MEASUREMENTS, *LOADER_MEASUREMENTS, "peers"]
    )
    parser.add_argument("--data", nargs="+", choices=DATA_KINDS, default=DATA_KINDS)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the size of the data")
    parser.add_argument(
        "--rounds", type=int, default=3, help="repetitions or seeds of a comparison"
    )
    parser.add_argument(
        "--memory-limit", type=int, default=512, help="MiB at which the loader is killed"
    )
    parser.add_argument(
        "--measured-hosts",
        type=int,
        choices=range(1, loader.HOSTS + 1),
        default=loader.HOSTS,
        help="epoch: run only this many of the hosts, and extrapolate",
    )
    parser.add_argument(
        "--peer-uint8", action="store_true", help="peers: they do not normalize their images"
    )
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    os.environ.setdefault("COHORT_OFFLINE", "1")
    benchmark = Benchmark(
        program=os.path.abspath(arguments.cluster),
        server=GeneratedS3(),
        scale=arguments.scale,
        rounds=arguments.rounds,
        memory_limit_mib=arguments.memory_limit,
        measured_hosts=arguments.measured_hosts,
    )

    # The measurements share a host, so that tar shards are indexed only once.
    with limited_disk(GIB) as folder:
        host = Host(benchmark, folder)
        for name in arguments.measurements:
            if name in JOB_MEASUREMENTS:
                JOB_MEASUREMENTS[name](benchmark)
                continue

            for kind in arguments.data:
                if name == "peers":
                    peers.compare(benchmark, kind, normalize=not arguments.peer_uint8)
                else:
                    LOADER_MEASUREMENTS[name](host, kind)
    results.finish()


if __name__ == "__main__":
    main()
