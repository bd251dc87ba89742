"""Runs a built-in algorithm beside its peers: in turns, on the same cores, with the same threads.

A benchmark describes its cases and calls `main`. Run it with a Python that has the peers:

    python benches/algorithms/NAME.py CLUSTER [--data FOLDER] [--rounds N] [--only CASE…] [--peers PEER…]

`examples/algorithms/fetch.py` writes the data. Cohort's time is that of the whole command
`cluster submit --local`. A peer's time is from after its imports to its result, with reading the
data. The ratio is the peer's time over Cohort's, round by round: above 1, Cohort is faster. The exit
status is 1 if a target is missed.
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
    """A peer calls `start` after its imports. It may call `stop` before it scores its result."""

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
    # The job file without `name` and `[resources]`. `{data}` stands for the folder of the data.
    job: str
    # Each runs in a process of its own, gets the folder of the data, and returns its quality.
    peers: Mapping[str, Callable[[Path, Clock], float]]
    # The name of the quality, and of the job's metric unless there is a `score`.
    metric: str
    higher_is_better: bool
    # The least ratio of times.
    target: float
    # Computes Cohort's quality, untimed, from the folder of the data and the job's JSON result.
    score: Callable[[Path, dict[str, Any]], float] | None = None
    # Whether a first job installs packages. It is not timed.
    installs: bool = False


@dataclass
class Run:
    quality: float
    seconds: float


def last_document(command: list[str]) -> dict[str, Any]:
    names = ("OMP", "OPENBLAS", "MKL", "RAYON")
    threads = {f"{name}_NUM_THREADS": str(THREADS) for name in names}
    variables = os.environ | threads
    done = subprocess.run(command, check=False, capture_output=True, text=True, env=variables)
    if done.returncode:
        sys.exit(f"{' '.join(command)} failed:\n{done.stdout[-2000:]}{done.stderr[-2000:]}")
    return dict(json.loads(done.stdout.splitlines()[-1]))


def run_cohort(cluster: str, case: Case, data: Path) -> Run:
    with tempfile.TemporaryDirectory(prefix="cohort-bench-") as folder:
        job = Path(folder, "job.toml")
        text = case.job.replace("{data}", str(data))
        job.write_text(f'name = "bench"\n{text}\n[resources]\nthreads_per_rank = {THREADS}\n')
        command = [cluster, "--dir", f"{folder}/cluster", "submit", str(job), "--local", "--json"]
        started = time.monotonic()
        result = last_document(command)
        seconds = time.monotonic() - started
        quality = case.score(data, result) if case.score else result["metrics"][case.metric]
    return Run(quality, seconds)


def run_peer(name: str, case: Case, data: Path) -> Run:
    options = ["-", "--data", str(data), "--only", case.name, "--peer", name]
    found = last_document([sys.executable, sys.argv[0], *options])
    return Run(found["quality"], found["stopped"] - found["started"])


def be_peer(peer: Callable[[Path, Clock], float], data: Path) -> None:
    clock = Clock()
    quality = float(peer(data, clock))
    clock.stop()
    if clock.started is None:
        sys.exit("the peer did not call clock.start()")
    print("\n" + json.dumps({"quality": quality, **vars(clock)}))


def compare(cluster: str, case: Case, data: Path, rounds: int, peers: list[str] | None) -> None:
    ours: list[Run] = []
    theirs: dict[str, list[Run]] = {name: [] for name in case.peers if not peers or name in peers}
    if case.installs:
        run_cohort(cluster, case, data)
    for _ in range(rounds):
        ours.append(run_cohort(cluster, case, data))
        for name, runs in theirs.items():
            runs.append(run_peer(name, case, data))
    quality = statistics.median(run.quality for run in ours)
    algorithm = re.findall(r'algorithm = "(.*)"', case.job)[0]
    title = algorithm if algorithm == case.name else f"{algorithm}, {case.name}"
    for name, runs in theirs.items():
        other = statistics.median(run.quality for run in runs)
        note = "/".join(f"{it:.4f}" if it < 10 else f"{it:,.0f}" for it in (quality, other))
        own, peer = ([run.seconds for run in side] for side in (ours, runs))
        results.ratio(title, own, peer, "s", peer=name, target=case.target or None, note=note)
        worse = (other - quality if case.higher_is_better else quality - other) / abs(other)
        if worse > TOLERANCE:
            what = f"{title}: quality behind {name}"
            results.figure(what, 100 * worse, "%", at_most=100 * TOLERANCE)


def main(*cases: Case) -> None:
    parser = argparse.ArgumentParser(description=sys.modules["__main__"].__doc__)
    parser.add_argument("cluster", help="the program to measure")
    parser.add_argument("--data", type=Path, default=DATA)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--only", nargs="+", choices=[case.name for case in cases])
    parser.add_argument("--peers", nargs="+", help="default: all")
    parser.add_argument("--peer", help="run only this peer, once, in this process")
    args = parser.parse_args()
    chosen = [case for case in cases if not args.only or case.name in args.only]
    data = args.data.resolve()
    if args.peer:
        return be_peer(chosen[0].peers[args.peer], data)
    if hasattr(os, "sched_setaffinity"):
        os.sched_setaffinity(0, sorted(os.sched_getaffinity(0))[:THREADS])
    for case in chosen:
        compare(args.cluster, case, data, args.rounds, args.peers)
    results.finish()
