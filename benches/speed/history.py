#!/usr/bin/env python3
# /// script
# dependencies = ["grpcio"]
# ///
"""Fills a cluster with a long job history, then measures list queries, metric queries, snapshot size, memory and
index rebuilds.

Usage: uv run benches/speed/history.py CLUSTER [--jobs 200000] [--rounds 3]

The records are copies of one real job and one real command, with varied names, times, states, hyperparameters and
metrics. One in twenty is a command with 20 metrics. These sit in the middle of the history, so that no query finds
them right away, and fifty of them have 1,000 points per metric. A page holds 100 records and is timed from the gRPC
request to the last byte of the response. Each page is checked against a simple filter and sort.
"""

import argparse
import operator
import os
import random
import shutil
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness import rpc
from harness.job_history import (
    BEGIN_MS,
    INDEX_BUILT_PATTERN,
    LIST_QUERIES,
    MAX_PAGE_MS,
    Conditions,
    HistoryCluster,
    Json,
    build_page_queries,
    decode_cursor,
    fill_archive,
    generate_history,
    index_files,
    peak_mib,
    time_call,
    wait_for_logged_number,
)

MAX_INDEX_SECONDS = 30
INDEX_JOBS = 200_000
OPERATORS: dict[str, Callable[[Any, Any], bool]] = {
    "equal": operator.eq,
    "greater": operator.gt,
    "less": operator.lt,
    "in": lambda actual, values: actual in values,
    "not-in": lambda actual, values: actual not in values,
    "contains": lambda actual, part: part.lower() in actual,
}


def expected_page(
    history: list[Json], conditions: Conditions, order: str, query: Json
) -> list[str]:
    field = order.lstrip("-")
    is_descending = order.startswith("-")

    def sort_key(entry: Json) -> tuple[Any, ...]:
        value = (entry["name"][0], entry["number"]) if field == "name" else entry.get(field, 0)
        # Records without the field come last in either direction.
        return (field in entry) == is_descending, value, entry["created"]

    matches = history
    if "cursor" in query:
        # Records were created one minute apart, so the cursor's time gives its record's index.
        cursor_key = sort_key(history[(decode_cursor(query["cursor"])[2] - BEGIN_MS) // 60_000])
        comes_after = operator.lt if is_descending else operator.gt
        matches = [entry for entry in matches if comes_after(sort_key(entry), cursor_key)]

    for name, operator_name, value in conditions:
        matches = [
            entry
            for entry in matches
            if name in entry and OPERATORS[operator_name](entry[name], value)
        ]
    return [entry["name"] for entry in sorted(matches, key=sort_key, reverse=is_descending)[:100]]


def measure_lists(client: rpc.Client, history: list[Json], repeats: int) -> None:
    times = dict[str, list[float]]()
    wrong_pages = list[str]()
    for title, conditions, order in LIST_QUERIES:
        page_queries = build_page_queries(client, len(history), conditions, order)
        for depth, query in zip(["first page", "later page"], page_queries, strict=False):
            pages = [client.execute_timed("query", **query) for _ in range(repeats)]
            name = f"{title}, {depth}"
            times[name] = [seconds * 1e3 for seconds, _ in pages]
            print(f"  {name}: {results.format_spread(times[name])} ms", flush=True)
            ids = [item["record"]["id"] for item in pages[0][1]["records"]]
            if ids != expected_page(history, conditions, order, query):
                wrong_pages.append(name)

    results.check("; ".join(["all pages have the right records", *wrong_pages]), not wrong_pages)
    slowest = max(times, key=lambda name: statistics.median(times[name]))
    results.figure("a page of the newest jobs", times["newest, first page"], "ms")
    results.figure("a search for a rare text", times["a rare text, newest, first page"], "ms")
    name = f"the slowest page of {len(LIST_QUERIES)} filters and orders"
    results.figure(name, times[slowest], "ms", at_most=MAX_PAGE_MS, note=slowest)


def measure(binary: str, folder: Path, count: int, rounds: int, repeats: int) -> None:
    cluster = HistoryCluster(binary, folder)
    history = list(generate_history(count))
    with cluster.up() as pid:
        samples = cluster.samples()
        baseline_snapshot_bytes = cluster.snapshot_bytes()
        baseline_peak_mib = peak_mib(pid)

    fill_archive([*cluster.base_command, *cluster.config], samples, history)
    runs = [entry["name"] for entry in history if entry["kind"] == "command"]
    sampled_runs = random.Random(2).sample(runs, 50)
    jobs_dir = cluster.dir / "store" / "jobs"
    for run in sampled_runs:
        shutil.copytree(
            jobs_dir / "curve" / "metrics", jobs_dir / run / "metrics", copy_function=os.link
        )

    build_seconds = []
    peaks = []
    restart_seconds = []
    for _ in range(rounds):
        for file in index_files(cluster.dir):
            file.unlink()
        with cluster.up() as pid:
            build_seconds.append(wait_for_logged_number(cluster.log, INDEX_BUILT_PATTERN))
            peaks.append(peak_mib(pid))

        started_at = time.perf_counter()
        with cluster.up():
            rpc.execute([cluster.client], "query", kinds=["job", "command"], limit=100)
            restart_seconds.append(time.perf_counter() - started_at)

    target = MAX_INDEX_SECONDS if count == INDEX_JOBS else None
    results.figure(f"rebuilding the index of {count:,} jobs", build_seconds, "s", at_most=target)
    results.figure(
        "peak memory meanwhile", peaks, "MiB", note=f"{baseline_peak_mib} MiB without a history"
    )
    size = sum(file.stat().st_size for file in index_files(cluster.dir))
    results.figure("size of the index", size // count, "bytes a job")
    results.figure("from a restart to the first page", restart_seconds, "s")

    with cluster.up():
        note = f"{baseline_snapshot_bytes:,} bytes without a history"
        results.figure("Raft snapshot", cluster.snapshot_bytes(), "bytes", note=note)

        # Delete the samples, so that lists contain only generated records.
        cluster.run("delete", "sample", "curve")
        measure_lists(cluster.client, history, repeats)

        metrics_args = ["metrics", *sampled_runs, "--json"]
        for name, cli_args in [
            ("`cluster status`", ["status"]),
            (
                "`cluster metrics`: 1 metric of 50 runs",
                [*metrics_args, "-m", "m0", "--points", "200"],
            ),
            ("the same, with all 1,000 points", [*metrics_args, "-m", "m0", "--points", "all"]),
            ("all 20 metrics, with 200 points", [*metrics_args, "--points", "200"]),
        ]:
            times = [time_call(partial(cluster.run, *cli_args)) * 1e3 for _ in range(repeats)]
            results.figure(name, times, "ms")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary", type=os.path.abspath)
    parser.add_argument("--jobs", type=int, default=INDEX_JOBS, help="at least 1,000")
    parser.add_argument("--rounds", type=int, default=3, help="of the rebuild and the restart")
    parser.add_argument("--repeats", type=int, default=11, help="of each request")
    parser.add_argument(
        "--keep", type=Path, help="make the cluster in this new folder, and keep it"
    )
    args = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="cohort-history.") as scratch:
        folder = (args.keep or Path(scratch, "history")).resolve()
        folder.mkdir(parents=True)
        measure(args.binary, folder, args.jobs, args.rounds, args.repeats)
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
