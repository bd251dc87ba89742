"""Benchmarks a built-in algorithm against peers (other libraries), alternating runs on the same cores and thread
count.

A benchmark defines its cases and calls `main`. Run it with a Python that has the peers installed:

python benches/algorithms/NAME.py CLUSTER [--data FOLDER] [--rounds N] [--only CASE…] [--peers PEER…]

`examples/algorithms/fetch.py` writes the data. Cohort's time covers the whole `cluster submit --local` command. A
peer's time starts after its imports and includes reading the data. Each round's ratio is the peer's time divided by
Cohort's, so above 1 means Cohort is faster. Exits with 1 if a target is missed.
"""

import argparse
import json
import os
import re
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.append(str(Path(__file__).resolve().parents[1]))

import results

THREADS = 2
DATA = Path(__file__).resolve().parents[2] / "examples/algorithms/data"
# Cohort's quality may be worse than a peer's by this fraction.
TOLERANCE = 0.01


class Clock:
    """Times a peer, which calls `start` after its imports and may call `stop` to exclude scoring."""

    def __init__(self) -> None:
        self.started: float | None = None
        self.stopped: float | None = None

    def start(self) -> None:
        self.started = time.monotonic()

    def stop(self) -> None:
        self.stopped = self.stopped or time.monotonic()


@dataclass
class Case:
    name: str
    # The job file without `name` and `[resources]`. `{data}` is replaced with the data directory.
    job: str
    # Each peer runs in its own process, takes the data directory, and returns its quality metric.
    peers: Mapping[str, Callable[[Path, Clock], float]]
    # The name of the quality metric. It is read from the job's metrics unless `score` is set.
    metric: str
    higher_is_better: bool
    # The minimum speedup over each peer, or 0 for no target.
    target: float
    # Computes Cohort's quality from the data directory and the job's JSON result. Not timed.
    score: Callable[[Path, dict[str, Any]], float] | None = None
    # Whether to run an untimed warm-up job that installs packages.
    installs: bool = False
    # Whether each round has its own seed, for a quality that depends much on the seed.
    varies_seed: bool = False


@dataclass
class RunResult:
    quality: float
    seconds: float


def run_and_parse_last_line(command: list[str]) -> dict[str, Any]:
    libraries = ("OMP", "OPENBLAS", "MKL", "RAYON")
    threads = {f"{name}_NUM_THREADS": str(THREADS) for name in libraries}
    env = os.environ | threads

    process = subprocess.run(command, check=False, capture_output=True, text=True, env=env)
    if process.returncode:
        sys.exit(f"{' '.join(command)} failed:\n{process.stdout[-2000:]}{process.stderr[-2000:]}")
    return dict(json.loads(process.stdout.splitlines()[-1]))


def run_cohort(cluster: str, case: Case, data: Path, seed: int = 0) -> RunResult:
    with tempfile.TemporaryDirectory(prefix="cohort-bench-") as folder:
        job = Path(folder, "job.toml")
        text = case.job.replace("{data}", str(data))
        if case.varies_seed:
            text = f"seed = {seed}\n{text}"
        job.write_text(f'name = "bench"\n{text}\n[resources]\nthreads_per_rank = {THREADS}\n')
        command = [cluster, "--dir", f"{folder}/cluster", "submit", str(job), "--local", "--json"]

        started_at = time.monotonic()
        result = run_and_parse_last_line(command)
        seconds = time.monotonic() - started_at
        quality = case.score(data, result) if case.score else result["metrics"][case.metric]
    return RunResult(quality, seconds)


def run_peer(name: str, case: Case, data: Path) -> RunResult:
    # `-` fills the required CLUSTER argument, which a peer run does not use.
    options = ["-", "--data", str(data), "--only", case.name, "--peer", name]
    report = run_and_parse_last_line([sys.executable, sys.argv[0], *options])
    return RunResult(report["quality"], report["stopped"] - report["started"])


def run_peer_in_process(peer: Callable[[Path, Clock], float], data: Path) -> None:
    clock = Clock()
    quality = float(peer(data, clock))
    clock.stop()
    if clock.started is None:
        sys.exit("the peer did not call clock.start()")
    print("\n" + json.dumps({"quality": quality, **vars(clock)}))


def compare(cluster: str, case: Case, data: Path, rounds: int, peers: list[str] | None) -> None:
    cohort_runs: list[RunResult] = []
    peer_runs: dict[str, list[RunResult]] = {
        name: [] for name in case.peers if not peers or name in peers
    }
    if case.installs:
        run_cohort(cluster, case, data)

    for round_index in range(rounds):
        cohort_runs.append(run_cohort(cluster, case, data, seed=round_index))
        for name, runs in peer_runs.items():
            runs.append(run_peer(name, case, data))

    quality = statistics.median(run.quality for run in cohort_runs)
    algorithm = re.findall(r'algorithm = "(.*)"', case.job)[0]
    title = algorithm if algorithm == case.name else f"{algorithm}, {case.name}"
    for name, runs in peer_runs.items():
        peer_quality = statistics.median(run.quality for run in runs)
        note = "/".join(f"{it:.4f}" if it < 10 else f"{it:,.0f}" for it in (quality, peer_quality))
        cohort_seconds, peer_seconds = (
            [run.seconds for run in side] for side in (cohort_runs, runs)
        )
        results.ratio(
            title,
            cohort_seconds,
            peer_seconds,
            "s",
            peer=name,
            target=case.target or None,
            note=note,
        )

        quality_gap = (
            peer_quality - quality if case.higher_is_better else quality - peer_quality
        ) / abs(peer_quality)
        if quality_gap > TOLERANCE:
            label = f"{title}: quality behind {name}"
            results.figure(label, 100 * quality_gap, "%", at_most=100 * TOLERANCE)


def main(*cases: Case) -> None:
    parser = argparse.ArgumentParser(description=sys.modules["__main__"].__doc__)
    parser.add_argument("cluster", help="the program to measure")
    parser.add_argument("--data", type=Path, default=DATA)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=[case.name for case in cases])
    parser.add_argument("--peers", nargs="+", help="default: all")
    parser.add_argument("--peer", help="run only this peer, once, in this process")
    args = parser.parse_args()

    selected_cases = [case for case in cases if not args.only or case.name in args.only]
    data = args.data.resolve()
    if args.peer:
        return run_peer_in_process(selected_cases[0].peers[args.peer], data)

    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:THREADS])
    for case in selected_cases:
        compare(args.cluster, case, data, args.rounds, args.peers)
    results.finish()
