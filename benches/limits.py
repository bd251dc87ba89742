#!/usr/bin/env python3
# /// script
# dependencies = ["botocore", "grpcio"]
# ///
"""Tries every limit of docs/reference/limits.md just above it, with the shipped program on loopback.

Usage: uv run benches/limits.py CLUSTER [--quick] [--only REGEX] [--patience FACTOR]
       uv run benches/limits.py --rows

A case passes if the documented thing happens within its time, no process exceeds its memory, and the cluster still answers.
The cases are in `limit_cases`, and take their numbers from the page. `--rows` only checks that each number has a case.
"""

import argparse
import collections
import re
import resource
import signal
import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from limit_cases import load, rig
from limit_cases.table import CASES, Case, mistakes


def attempt(case: Case, cluster: rig.Cluster, patience: float) -> bool:
    """Prints the result of a case."""
    assert case.run
    began, problem = time.monotonic(), ""
    cluster.cap, cluster.peak = case.gib << 30, 0
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(case.run, cluster, case.number)
        try:
            running.result(case.seconds * patience + case.number * case.waits)
            cluster.command("workers")
        except Exception as error:  # noqa: BLE001
            frames = traceback.extract_tb(error.__traceback__)
            places = [it for it in frames if "limit_cases" in it.filename]
            path = " ".join(f"{Path(it.filename).name}:{it.lineno}" for it in places)
            problem = f"{error!r:.600} at {path}" if running.done() else "it takes too long"
        problem = cluster.excess or problem
        if cluster.excess or not running.done() or cluster.processes[0].poll() is not None:
            # That also ends a case that still waits.
            cluster.close()
    used = f"{time.monotonic() - began:5.1f} s {cluster.peak >> 20:5} MiB"
    print(f"{'FAILED' if problem else 'ok':6} {used}  {case}", flush=True)
    if problem:
        print(f"    {problem}", flush=True)
    return not problem


def run(cases: list[Case], program: Path, patience: float) -> list[Case]:
    """Runs cases on one cluster, and returns those that fail."""
    failed, cluster = [], None
    for case in cases:
        if not cluster or cluster.is_closed:
            cluster = rig.Cluster(program, case.config)
        if not attempt(case, cluster, patience):
            failed.append(case)
    if cluster:
        cluster.close()
    return failed


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path, nargs="?")
    parser.add_argument("--rows", action="store_true")
    parser.add_argument("--quick", action="store_true", help="leave out the slow cases")
    parser.add_argument(
        "--only",
        default="",
        type=re.compile,
        metavar="REGEX",
        help="of lines such as `Clusters | a filter | 32`",
    )
    parser.add_argument("--patience", type=float, default=1, help="multiplies the caps on time")
    args = parser.parse_args()
    load()
    if (wrong := mistakes()) and not args.only.pattern:
        sys.exit("\n".join([*wrong, "Change the cases in benches/limit_cases with the page."]))
    if args.rows:
        return
    if not args.cluster:
        parser.error("expected the path of the program")
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, rig.abort)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    chosen = [it for it in CASES if re.search(args.only, str(it))]
    if not chosen:
        parser.error("--only matches no case")
    tried = [it for it in chosen if it.run and not (args.quick and it.is_slow)]
    program, began = args.cluster.resolve(), time.monotonic()
    groups = collections.defaultdict(list)
    for case in sorted(tried, key=lambda it: it.is_slow):
        groups[case if case.is_alone else case.section].append(case)
    # Cases that only wait for a time-out run beside the others.
    with ThreadPoolExecutor(16) as waiting, ThreadPoolExecutor(2) as busy:
        started = [
            (waiting if cases[0].waits else busy).submit(run, cases, program, args.patience)
            for cases in groups.values()
        ]
    failed = [case for it in started for case in it.result()]
    for case in chosen:
        if not case.run:
            print(f"{case.sort}: {case}: {case.note}")
    for case in failed:
        print(f"FAILED: {case}")
    sorts = collections.Counter(it.sort for it in chosen)
    print(
        f"{len(tried)} limits tried in {time.monotonic() - began:.0f} s, of which {len(failed)} "
        f"failed; {sorts['tried'] - len(tried)} slow ones left out; {sorts['in a test']} in tests; "
        f"{sorts['not tried']} not tried"
    )
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
