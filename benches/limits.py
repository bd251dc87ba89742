#!/usr/bin/env python3
# /// script
# dependencies = ["botocore", "grpcio"]
# ///
"""Tests every limit in docs/reference/limits.md just above its value, using the release binary on loopback.

Usage: uv run benches/limits.py CLUSTER [--quick] [--only REGEX] [--patience FACTOR]
       uv run benches/limits.py --rows

A case passes if the documented behaviour occurs in time, no process exceeds its memory limit, and the cluster still
responds. The cases are in `limit_cases` and take their numbers from that page. `--rows` only checks that each
number has a case.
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
from limit_cases.table import CASES, LimitCase, find_mismatches


def run_case(case: LimitCase, cluster: rig.LimitsCluster, timeout_factor: float) -> bool:
    """Runs one case, prints its result, and returns whether it passed."""
    assert case.run
    started_at = time.monotonic()
    problem = ""
    cluster.memory_limit, cluster.peak_memory = case.gib << 30, 0

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(case.run, cluster, case.number)
        try:
            # For a case that waits, the limit is a duration, which is added to the timeout.
            future.result(case.seconds * timeout_factor + case.number * case.waits)
            # Check that the cluster still responds.
            cluster.command("workers")
        except Exception as error:  # noqa: BLE001
            frames = traceback.extract_tb(error.__traceback__)
            case_frames = [it for it in frames if "limit_cases" in it.filename]
            location = " ".join(f"{Path(it.filename).name}:{it.lineno}" for it in case_frames)
            problem = f"{error!r:.600} at {location}" if future.done() else "it takes too long"

        problem = cluster.memory_violation or problem
        if cluster.memory_violation or not future.done() or cluster.processes[0].poll() is not None:
            # Closing the cluster also unblocks a case that is still waiting.
            cluster.close()

    resource_summary = f"{time.monotonic() - started_at:5.1f} s {cluster.peak_memory >> 20:5} MiB"
    print(f"{'FAILED' if problem else 'ok':6} {resource_summary}  {case}", flush=True)
    if problem:
        print(f"    {problem}", flush=True)
    return not problem


def run_cases(cases: list[LimitCase], program: Path, timeout_factor: float) -> list[LimitCase]:
    """Runs cases on one cluster, and returns those that fail."""
    failed_cases = []
    cluster = None
    for case in cases:
        if not cluster or cluster.is_closed:
            cluster = rig.LimitsCluster(program, case.config)
        if not run_case(case, cluster, timeout_factor):
            failed_cases.append(case)

    if cluster:
        cluster.close()
    return failed_cases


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
    if (mismatches := find_mismatches()) and not args.only.pattern:
        sys.exit("\n".join([*mismatches, "Change the cases in benches/limit_cases with the page."]))
    if args.rows:
        return
    if not args.cluster:
        parser.error("expected the path of the program")

    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, rig.abort)
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)

    selected_cases = [it for it in CASES if re.search(args.only, str(it))]
    if not selected_cases:
        parser.error("--only matches no case")
    runnable_cases = [it for it in selected_cases if it.run and not (args.quick and it.is_slow)]

    binary = args.cluster.resolve()
    started_at = time.monotonic()
    # The cases of each group share one cluster.
    groups = collections.defaultdict(list)
    for case in sorted(runnable_cases, key=lambda it: it.is_slow):
        groups[case if case.needs_own_cluster else case.section].append(case)

    # Cases that only wait for a timeout run in parallel with the others.
    with ThreadPoolExecutor(16) as waiting_pool, ThreadPoolExecutor(2) as cpu_pool:
        futures = [
            (waiting_pool if cases[0].waits else cpu_pool).submit(
                run_cases, cases, binary, args.patience
            )
            for cases in groups.values()
        ]
    failed_cases = [case for it in futures for case in it.result()]

    for case in selected_cases:
        if not case.run:
            print(f"{case.sort}: {case}: {case.note}")
    for case in failed_cases:
        print(f"FAILED: {case}")

    category_counts = collections.Counter(it.sort for it in selected_cases)
    print(
        f"{len(runnable_cases)} limits tried in {time.monotonic() - started_at:.0f} s, of which {len(failed_cases)} "
        f"failed; {category_counts['tried'] - len(runnable_cases)} slow ones left out; {category_counts['in a test']} in tests; "
        f"{category_counts['not tried']} not tried"
    )
    sys.exit(bool(failed_cases))


if __name__ == "__main__":
    main()
