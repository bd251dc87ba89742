#!/usr/bin/env python3
"""Compares the cluster with `mlflow server` on SQLite, in searches, single metrics and batches per second.

Usage: benches/speed/tracking.py CLUSTER [--mlflow PATH] [--runs 2000] [--rounds 3] [--seconds 3]

The servers take turns receiving the same requests from one thread with keep-alive connections. Each is measured
with few and with many connections, and the better figure counts. MLflow runs with one worker per core and no
background jobs. At the end the cluster is killed, and both servers must have every point that they acknowledged.
"""

import argparse
import json
import os
import random
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Iterator
from itertools import count
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness.tracking_servers import (
    BASE_TIME_MS,
    Request,
    Server,
    cluster,
    mlflow,
    populate_sweep,
    wait_until,
)

CONNECTION_COUNTS = (4, 32)
# Number of runs that receive metrics concurrently.
ACTIVE_RUNS = 16
BATCH_METRICS = 10
BATCH_STEPS = 100


class LoadGenerator:
    """Generates the requests for one server. Every point gets a distinct step."""

    def __init__(self, server: Server, runs: int) -> None:
        self.server = server
        self.numbers = count(1)
        self.experiment, _ = populate_sweep(server, runs)
        _, self.runs = server.create_runs("active", ACTIVE_RUNS)

        rng = random.Random(2)
        # `batch` replaces each `@` with the batch's number.
        points = (
            f'{{"key":"m{metric}","value":{rng.random()},"timestamp":{BASE_TIME_MS + step},"step":@{step:02}}}'
            for step in range(BATCH_STEPS)
            for metric in range(BATCH_METRICS)
        )
        self.points = ",".join(points).encode()

    def search(self, _run: str, number: int) -> Request:
        """Builds a search for the best 100 runs, with a filter that matches a quarter to a half of all runs."""
        body = {
            "experiment_ids": [self.experiment],
            "filter": f"metrics.accuracy > {number % 500 / 1000} and params.optimizer = 'adam'",
            "order_by": ["metrics.loss ASC"],
            "max_results": 100,
        }
        return "runs/search", json.dumps(body).encode()

    def metric(self, run: str, number: int) -> Request:
        body = f'{{"run_id":"{run}","key":"loss","value":{1 / number},"timestamp":{BASE_TIME_MS},"step":{number}}}'
        return "runs/log-metric", body.encode()

    def batch(self, run: str, number: int) -> Request:
        points = self.points.replace(b"@", b"%d" % number)
        return "runs/log-batch", b'{"run_id":"%s","metrics":[%s]}' % (run.encode(), points)

    def found(self) -> list[str]:
        route, body = self.search("", 250)
        return [
            run["info"]["run_name"]
            for run in self.server.call_all(route, [json.loads(body)])[0]["runs"]
        ]

    def rate(self, kind: str, connections: int, seconds: float) -> float:
        """Returns the successful requests per second, timed until the last response."""
        build_request, points = {
            "searches": (self.search, 0),
            "single metrics": (self.metric, 1),
            "batches": (self.batch, BATCH_METRICS * BATCH_STEPS),
        }[kind]
        started_at = time.monotonic()
        statuses = Counter[int]()

        def requests() -> Iterator[Request]:
            for number in count():
                if time.monotonic() > started_at + seconds:
                    return
                yield build_request(self.runs[number % ACTIVE_RUNS], next(self.numbers))

        for number, status, _ in self.server.send(requests(), connections):
            statuses[status] += 1
            self.server.points[self.runs[number % ACTIVE_RUNS]] += points if status == 200 else 0

        rate = statuses[200] / (time.monotonic() - started_at)
        failed = {status: occurrences for status, occurrences in statuses.items() if status != 200}
        print(
            f"{self.server.name}: {rate:.1f} {kind}/s with {connections} connections",
            failed or "",
            file=sys.stderr,
        )
        return rate


def check_no_points_lost(server: Server, stored: dict[str, int]) -> None:
    """Checks that every acknowledged point is stored. Extra points are fine, because a failed request may have
    stored them.
    """
    lost = sum(max(0, points - stored.get(run, 0)) for run, points in server.points.items())
    stored_total = sum(stored.get(run, 0) for run in server.points)
    print(
        f"{server.name}: {server.points.total():,} points acknowledged, {stored_total:,} stored, {lost:,} lost"
    )
    results.check(f"{server.name} has every acknowledged point", not lost)


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cluster", type=os.path.abspath, help="the path of the program")
    parser.add_argument("--mlflow", default="mlflow", help="MLflow's command")
    parser.add_argument("--runs", type=int, default=2000, help="runs that are searched")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3, help="of each measurement")
    args = parser.parse_args()

    kinds = ("searches", "single metrics", "batches")
    with tempfile.TemporaryDirectory() as temp_dir:
        folder = Path(temp_dir)
        journal = folder / "cluster/store/journal"
        with (
            mlflow(args.mlflow, folder) as mlflow_server,
            cluster(args.cluster, folder) as cohort_server,
        ):
            loads = [
                LoadGenerator(mlflow_server, args.runs),
                LoadGenerator(cohort_server, args.runs),
            ]
            if loads[0].found() != loads[1].found():
                sys.exit("the servers find different runs")

            rates: dict[tuple[str, str], list[float]] = {}
            for _ in range(args.rounds):
                # Let the cluster finish its background work, so that it does not slow MLflow down. The journal
                # holds the metric points that are still to be processed.
                wait_until(
                    lambda: not any(journal.glob("*/*")),
                    cohort_server.process,
                    folder / "cluster.log",
                )
                for load in loads:
                    for kind in kinds:
                        best_rate = max(
                            load.rate(kind, connections, args.seconds)
                            for connections in CONNECTION_COUNTS
                        )
                        rates.setdefault((load.server.name, kind), []).append(best_rate)

        for kind in kinds:
            results.ratio(
                kind, rates["cluster", kind], rates["mlflow", kind], "requests/s", peer="MLflow"
            )

        command = [
            args.cluster,
            "--dir",
            str(folder / "cluster"),
            "--json",
            "metrics",
            *cohort_server.points,
        ]
        runs = map(json.loads, subprocess.check_output(command).splitlines())
        check_no_points_lost(
            cohort_server,
            {run["id"]: sum(curve["count"] for curve in run["curves"]) for run in runs},
        )

        database = sqlite3.connect(folder / "mlflow.db")
        check_no_points_lost(
            mlflow_server,
            dict(database.execute("SELECT run_uuid, count(*) FROM metrics GROUP BY run_uuid")),
        )
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
