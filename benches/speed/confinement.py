#!/usr/bin/env python3
"""Measures the overhead of task sandboxing, alternating between a cluster with `roles on --strict` and one without
roles.

Covers the startup of a command and of a built-in rank, training steps of the language model from `train.py`, its
gradient all-reduce between two ranks, and endpoint throughput. The endpoint is also compared with `--strict=false`,
which checks the same API key but does not sandbox the replica. Requires root and wrk.
"""

import argparse
import contextlib
import json
import os
import pathlib
import random
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from typing import Any

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[1]))

from harness import endpoint_load
from harness.cluster import Cluster

GPT_JOB = """
name = "gpt"
algorithm = "transformer"
[channels]
train = { uri = "text.txt" }
[hyperparameters]
sequence_length = 128
layers = 6
width = 384
heads = 6
[batch]
global = 16
lanes = 2
[resources]
ranks = 2
threads_per_rank = 1
[stop]
max_steps = 6
"""
# Keeps the gradient size but minimises compute, so that neither rank waits long for the other.
ALL_REDUCE_OVERRIDES = (
    "--set batch.global=2 --set hyperparameters.sequence_length=4 --set stop.max_steps=16"
)
WARM_UP_STEPS = 1


class TimedCluster(Cluster):
    """A cluster under test. Every measurement method returns milliseconds."""

    def __init__(self, binary: str, folder: pathlib.Path, roles: str) -> None:
        super().__init__(binary, folder / "data", "--dir", str(folder / roles.replace(" ", "")))
        # The wrk arguments for calling the endpoint: any authorization header, and the URL.
        self.endpoint: list[str] = []

    def events(self, line: str) -> list[Any]:
        output = self.run("--json", *line.split())
        return [json.loads(it) for it in output.splitlines() if it.startswith("{")]

    def command(self) -> float:
        started_at = time.perf_counter()
        self.events("run true")
        return 1000 * (time.perf_counter() - started_at)

    def rank(self) -> float:
        return float(self.events("submit job.toml --follow")[-1]["goodput"]["starting_ms"])

    def steps(self, part: str, settings: str) -> float:
        events = self.events(f"submit gpt.toml --follow {settings}")
        steps = [it for it in events if it.get("event") == "step" and it["step"] > WARM_UP_STEPS]
        # Take the minimum: sandboxing would slow every step, while background load slows only some.
        return 1000 * float(min(it["time"][part] for it in steps))

    def all_reduce(self) -> float:
        return self.steps("communication_total", ALL_REDUCE_OVERRIDES)

    def requests(self) -> float:
        load = argparse.Namespace(connections=32, seconds=1)
        # Convert requests per second to milliseconds per 1,000 requests.
        return 1e6 / endpoint_load.measure_throughput(self.endpoint, self.folder, load)


@contextlib.contextmanager
def running_cluster(binary: str, folder: pathlib.Path, roles: str) -> Iterator[TimedCluster]:
    cluster = TimedCluster(binary, folder, roles)
    with cluster.up("--slots=3", stderr=subprocess.DEVNULL, cwd=None):
        if roles != "off":
            cluster.events("user add ada --administrator")
            cluster.events("user add ann --role default=member --without-roles")
            key = cluster.events("key create --user ann")[-1]["key"]
            cluster.endpoint += ["-H", f"Authorization: Bearer {key}"]
            cluster.events(f"project set default --folder {cluster.folder}")
            cluster.events(f"roles {roles}")

        # This also trains the model `line`.
        cluster.rank()
        cluster.endpoint.append(cluster.events("deploy line")[-1]["url"])
        yield cluster


# Each case is (title, roles setting of the baseline cluster, rounds, measurement).
CASES: dict[str, tuple[str, str, int, Callable[[TimedCluster], float]]] = {
    "program": ("`cluster run true`", "off", 30, TimedCluster.command),
    "rank": ("start of a built-in rank", "off", 30, TimedCluster.rank),
    "train": ("a step of training", "off", 16, lambda it: it.steps("total", "")),
    "all-reduce": ("its all-reduce", "off", 16, TimedCluster.all_reduce),
    "endpoint": ("1,000 requests", "on --strict=false", 60, TimedCluster.requests),
    "key": ("the same", "off", 40, TimedCluster.requests),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=pathlib.Path, help="the path of the program")
    parser.add_argument("--only", nargs="+", choices=list(CASES), default=list(CASES))
    parser.add_argument("--rounds", type=int, help="[default: 16 to 60, by the case]")
    args = parser.parse_args()

    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (folder / "data").mkdir()
        files = {
            "job.toml": endpoint_load.JOB_TOML,
            "train.csv": "".join(f"{row + row % 7},{row},{row % 7}\n" for row in range(200)),
            "post.lua": endpoint_load.WRK_SCRIPT,
            "gpt.toml": GPT_JOB,
            "text.txt": pathlib.Path(__file__).read_text() * 20,
        }
        for name, text in files.items():
            (folder / "data" / name).write_text(text)

        binary = str(args.cluster.resolve())
        role_modes = ("off", "on --strict=false", "on --strict")
        cluster_by_mode = {
            it: stack.enter_context(running_cluster(binary, folder, it)) for it in role_modes
        }

        print("| | beside roles | there, ms | strict, ms | difference, ms (standard error) | % |")
        print("|---|---|---|---|---|---|")
        for title, baseline_mode, rounds, measure in (CASES[name] for name in args.only):
            clusters = [cluster_by_mode[baseline_mode], cluster_by_mode["on --strict"]]
            times: list[list[float]] = [[], []]
            for round_index in range((args.rounds or rounds) + 1):
                # Alternate the order, in case running second is an advantage or a disadvantage.
                for side in [0, 1][:: -1 if round_index % 2 else 1]:
                    times[side].append(measure(clusters[side]))

            # Discard the warm-up round.
            baseline_ms = times[0][1:]
            sandboxed_ms = times[1][1:]
            overheads = [
                after - before for before, after in zip(baseline_ms, sandboxed_ms, strict=True)
            ]
            baseline_median = statistics.median(baseline_ms)
            median_overhead = statistics.median(overheads)

            # Bootstrap the standard error of the median.
            resample = random.Random(0).choices
            medians = [
                statistics.median(resample(overheads, k=len(overheads))) for _ in range(1000)
            ]
            standard_error = statistics.pstdev(medians)
            print(
                f"| {title} | {baseline_mode} | {baseline_median:.2f} | {statistics.median(sandboxed_ms):.2f} "
                f"| {median_overhead:+.2f} ({standard_error:.2f}) | {100 * median_overhead / baseline_median:+.1f} |",
                flush=True,
            )


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
