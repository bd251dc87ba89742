#!/usr/bin/env python3
"""Searches, single metrics and batches per second: the cluster beside `mlflow server` with SQLite.

Usage: benches/tracking.py CLUSTER [--mlflow PATH] [--runs 2000] [--rounds 3] [--seconds 3]

Both servers get the same requests from one thread with keep-alive connections, in turns. Each is measured with few and with
many connections, and the better figure counts. MLflow has one worker per core and none of its background jobs. At the end
the cluster is killed, and both must have exactly the points that they have acknowledged.
"""

import argparse
import json
import os
import random
import re
import selectors
import shlex
import signal
import socket
import sqlite3
import subprocess
import sys
import tempfile
import time
import urllib.parse
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path
from typing import Any

import results

Json = dict[str, Any]
# A route and a body.
Request = tuple[str, bytes]

CONNECTIONS = (4, 32)
BEGIN_MS = 1_750_000_000_000
# The runs that are logged for at the same time.
ACTIVE_RUNS = 16
BATCH_METRICS, BATCH_STEPS = 10, 100
LENGTH = re.compile(rb"content-length: *(\d+)", re.IGNORECASE)


@dataclass
class Server:
    """A server of MLflow's tracking API."""

    name: str
    process: subprocess.Popen[bytes]
    address: tuple[str, int]
    headers: str = ""
    # The number of acknowledged points, by run.
    points: Counter[str] = field(default_factory=Counter)

    def send(
        self, requests: Iterable[Request], connections: int
    ) -> Iterator[tuple[int, int, bytes]]:
        """The answers as they come: the number of the request, the status and the body."""
        host, port = self.address
        head = (
            f"HTTP/1.1\r\nhost: {host}:{port}\r\ncontent-type: application/json\r\n{self.headers}"
        )
        numbered = enumerate(requests)
        with selectors.DefaultSelector() as selector:
            asked: dict[socket.socket, tuple[int, bytearray]] = {}

            def ask(peer: socket.socket) -> None:
                if (following := next(numbered, None)) is None:
                    selector.unregister(peer)
                    peer.close()
                    return
                number, (route, body) = following
                start = f"POST /api/2.0/mlflow/{route} {head}content-length: {len(body)}\r\n\r\n"
                peer.sendall(start.encode() + body)
                asked[peer] = (number, bytearray())

            for _ in range(connections):
                peer = socket.create_connection(self.address)
                peer.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(peer, selectors.EVENT_READ, peer)
                ask(peer)
            while asked:
                for key, _ in selector.select():
                    number, answer = asked[key.data]
                    if not (received := key.data.recv(1 << 16)):
                        sys.exit(f"{self.name} has closed a connection")
                    answer += received
                    end = answer.find(b"\r\n\r\n") + 4
                    length = LENGTH.search(answer, 0, end)
                    if end >= 4 and length and len(answer) >= end + int(length[1]):
                        del asked[key.data]
                        ask(key.data)
                        yield number, int(answer[9:12]), bytes(answer[end:])

    def call_all(self, route: str, bodies: list[Json], connections: int = 4) -> list[Json]:
        """The answers in the order of the requests. All must succeed."""
        answers: list[Json] = [{}] * len(bodies)
        for number, status, body in self.send(
            ((route, json.dumps(it).encode()) for it in bodies), connections
        ):
            if status != 200:
                sys.exit(f"{self.name} answers {route} with {status}: {body[:300]!r}")
            answers[number] = json.loads(body)
        return answers

    def create_runs(
        self, experiment: str, number: int, connections: int = 4
    ) -> tuple[str, list[str]]:
        """The ids of a new experiment and of its runs."""
        created = self.call_all("experiments/create", [{"name": experiment}])[0]["experiment_id"]
        bodies = [
            {
                "experiment_id": created,
                "run_name": f"{experiment}-{it}",
                "start_time": BEGIN_MS + it * 60_000,
            }
            for it in range(number)
        ]
        return created, [
            it["run"]["info"]["run_id"] for it in self.call_all("runs/create", bodies, connections)
        ]


def fill(server: Server, runs: int, steps: int = 1, connections: int = 4) -> tuple[str, list[str]]:
    """Logs the experiment `sweep`: runs with 10 parameters, 2 tags and 5 metrics of up to 200 steps. Returns the ids."""
    experiment, ids = server.create_runs("sweep", runs, connections)
    dice = random.Random(1)

    def batch(run: str) -> Json:
        parameters = {
            "optimizer": dice.choice(["adam", "sgd"]),
            "lr": str(dice.choice([0.1, 0.01, 0.001])),
        }
        parameters |= {f"p{it}": str(dice.randrange(8)) for it in range(8)}
        ends = {name: dice.random() for name in ("loss", "accuracy", "m0", "m1", "m2")}
        return {
            "run_id": run,
            "params": [{"key": key, "value": value} for key, value in parameters.items()],
            "tags": [
                {"key": key, "value": f"{key}{dice.randrange(10)}"} for key in ("team", "data")
            ],
            "metrics": [
                {
                    "key": name,
                    "value": end * steps / (step + 1),
                    "timestamp": BEGIN_MS + step,
                    "step": step,
                }
                for name, end in ends.items()
                for step in range(steps)
            ],
        }

    server.call_all("runs/log-batch", [batch(run) for run in ids], connections)
    return experiment, ids


@contextmanager
def running(
    words: list[str], log: Path, environment: dict[str, str]
) -> Iterator[subprocess.Popen[bytes]]:
    """A process that is killed at the end, with its children."""
    with log.open("ab") as file:
        process = subprocess.Popen(
            words,
            stdout=file,
            stderr=file,
            cwd=log.parent,
            env=os.environ | environment,
            start_new_session=True,
        )
    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def wait_until(is_ready: Callable[[], object], process: subprocess.Popen[bytes], log: Path) -> None:
    deadline = time.monotonic() + 300
    while not is_ready():
        if process.poll() is not None or time.monotonic() > deadline:
            sys.exit(f"the server is not ready:\n{log.read_text()[-2000:]}")
        time.sleep(0.1)


@contextmanager
def cluster(program: str, folder: Path) -> Iterator[Server]:
    """A cluster in `folder/cluster`."""
    words, log = [program, "--dir", str(folder / "cluster")], folder / "cluster.log"
    with running([*words, "--json", "up", "--port=0", "--slots=1"], log, {}) as process:
        wait_until(lambda: '"event":"up"' in log.read_text(), process, log)
        printed = subprocess.check_output([*words, "env"], text=True)
        values = dict(
            word.split("=", 1) for word in shlex.split(printed, comments=True) if "=" in word
        )
        uri = urllib.parse.urlsplit(values["MLFLOW_TRACKING_URI"])
        if token := values.get("MLFLOW_TRACKING_TOKEN"):
            proof = f"Bearer {token}"
        else:
            pair = f"{values['MLFLOW_TRACKING_USERNAME']}:{values['MLFLOW_TRACKING_PASSWORD']}"
            proof = f"Basic {b64encode(pair.encode()).decode()}"
        yield Server(
            "cluster", process, (uri.hostname or "", uri.port or 0), f"authorization: {proof}\r\n"
        )


@contextmanager
def mlflow(program: str, folder: Path) -> Iterator[Server]:
    with socket.create_server(("127.0.0.1", 0)) as free:
        address = free.getsockname()
    workers, log = len(os.sched_getaffinity(0)), folder / "mlflow.log"
    words = [
        program,
        "server",
        "--backend-store-uri",
        f"sqlite:///{folder}/mlflow.db",
        "--workers",
        str(workers),
    ]
    words += ["--host", address[0], "--port", str(address[1]), "--uvicorn-opts=--no-access-log"]
    quiet = {
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "DO_NOT_TRACK": "true",
        "MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false",
    }
    with running(words, log, quiet) as process:
        wait_until(lambda: log.read_text().count("startup complete") >= workers, process, log)
        yield Server("mlflow", process, address)


class Load:
    """The requests for one server. Every point has a step of its own."""

    def __init__(self, server: Server, runs: int) -> None:
        self.server, self.numbers = server, count(1)
        self.experiment, _ = fill(server, runs)
        _, self.runs = server.create_runs("active", ACTIVE_RUNS)
        dice = random.Random(2)
        points = (
            f'{{"key":"m{metric}","value":{dice.random()},"timestamp":{BEGIN_MS + step},"step":@{step:02}}}'
            for step in range(BATCH_STEPS)
            for metric in range(BATCH_METRICS)
        )
        self.points = ",".join(points).encode()

    def search(self, _run: str, number: int) -> Request:
        """The best 100 of a quarter to a half of the runs."""
        body = {
            "experiment_ids": [self.experiment],
            "filter": f"metrics.accuracy > {number % 500 / 1000} and params.optimizer = 'adam'",
            "order_by": ["metrics.loss ASC"],
            "max_results": 100,
        }
        return "runs/search", json.dumps(body).encode()

    def metric(self, run: str, number: int) -> Request:
        body = f'{{"run_id":"{run}","key":"loss","value":{1 / number},"timestamp":{BEGIN_MS},"step":{number}}}'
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
        """Successful requests per second, until the last one is answered."""
        make, points = {
            "searches": (self.search, 0),
            "single metrics": (self.metric, 1),
            "batches": (self.batch, BATCH_METRICS * BATCH_STEPS),
        }[kind]
        began, statuses = time.monotonic(), Counter[int]()

        def requests() -> Iterator[Request]:
            for number in count():
                if time.monotonic() > began + seconds:
                    return
                yield make(self.runs[number % ACTIVE_RUNS], next(self.numbers))

        for number, status, _ in self.server.send(requests(), connections):
            statuses[status] += 1
            self.server.points[self.runs[number % ACTIVE_RUNS]] += points if status == 200 else 0
        rate = statuses[200] / (time.monotonic() - began)
        failed = {status: times for status, times in statuses.items() if status != 200}
        print(
            f"{self.server.name}: {rate:.1f} {kind}/s with {connections} connections",
            failed or "",
            file=sys.stderr,
        )
        return rate


def check(server: Server, stored: dict[str, int]) -> None:
    """A request that has failed may have stored its points."""
    lost = sum(max(0, points - stored.get(run, 0)) for run, points in server.points.items())
    found = sum(stored.get(run, 0) for run in server.points)
    print(
        f"{server.name}: {server.points.total():,} points acknowledged, {found:,} stored, {lost:,} lost"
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
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        journal = folder / "cluster/store/journal"
        with mlflow(args.mlflow, folder) as theirs, cluster(args.cluster, folder) as ours:
            loads = [Load(theirs, args.runs), Load(ours, args.runs)]
            if loads[0].found() != loads[1].found():
                sys.exit("the servers find different runs")
            rates: dict[tuple[str, str], list[float]] = {}
            for _ in range(args.rounds):
                # The cluster's work in the background must not slow MLflow.
                wait_until(
                    lambda: not any(journal.glob("*/*")), ours.process, folder / "cluster.log"
                )
                for load in loads:
                    for kind in kinds:
                        best = max(
                            load.rate(kind, connections, args.seconds)
                            for connections in CONNECTIONS
                        )
                        rates.setdefault((load.server.name, kind), []).append(best)
        for kind in kinds:
            results.ratio(
                kind, rates["cluster", kind], rates["mlflow", kind], "requests/s", peer="MLflow"
            )
        words = [args.cluster, "--dir", str(folder / "cluster"), "--json", "metrics", *ours.points]
        runs = map(json.loads, subprocess.check_output(words).splitlines())
        check(ours, {run["id"]: sum(curve["count"] for curve in run["curves"]) for run in runs})
        database = sqlite3.connect(folder / "mlflow.db")
        check(
            theirs,
            dict(database.execute("SELECT run_uuid, count(*) FROM metrics GROUP BY run_uuid")),
        )
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
