#!/usr/bin/env python3
"""Benchmarks and fault-tests the online feature store on three coordinators.

`reads` requests random records, alternating between the leader, a follower, and Feast's server with its default
SQLite store.

`kills` sends single writes to all coordinators and reads each back from a random one. Meanwhile it kills, pauses
and partitions the leader, kills it during a flush, and kills all coordinators. It fails if any read is stale, if
the online store lacks the newest write for an ID, or if the offline store does not have every write exactly once.

Requires boto3 and duckdb. `reads` also requires wrk, and feast in the same environment.
"""

import argparse
import contextlib
import datetime
import http.client
import itertools
import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import duckdb

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness.cluster import wait_until
from harness.http_load import run_wrk
from harness.replicated import ReplicatedCluster

FEATURES = [f"f{number}" for number in range(10)]
BASE_TIMESTAMP = 1_700_000_000
FAULTS = ["killed leader", "paused leader", "cut-off leader", "killed during a flush", "all killed"]
WRITERS = 32
# Outlasts both an election and the leader's lease.
FAULT_SECONDS = 6
FEAST_STORE = """
project: bench
provider: local
registry: registry.db
online_store: {type: sqlite, path: online.db}
"""
FEAST_REPOSITORY = f"""
from feast import Entity, FeatureView, Field, FileSource, ValueType
from feast.types import Float64
user = Entity(name="id", value_type=ValueType.INT64)
source = FileSource(name="rows", path="rows.parquet", timestamp_field="time")
schema = [Field(name=name, dtype=Float64) for name in {FEATURES}]
users = FeatureView(name="users", entities=[user], schema=schema, source=source)
"""
COHORT_REQUEST = 'wrk.format("GET", "/features/users/records?id=" .. id)'
FEAST_FEATURES = json.dumps([f"users:{name}" for name in FEATURES])
FEAST_REQUEST = (
    'wrk.format("POST", "/get-online-features", {["Content-Type"] = "application/json"}, '
    f"""'{{"features": {FEAST_FEATURES}, "entities": {{"id": [' .. id .. ']}}}}')"""
)


class PartitionableCluster(ReplicatedCluster):
    """A cluster whose coordinators talk to each other through proxies. Client and store traffic is direct."""

    def __init__(self, program: str, folder: Path) -> None:
        self.relayed = set[int]()
        self.is_reachable = {node: threading.Event() for node in (1, 2, 3)}
        super().__init__(program, folder)

    def start(self, key: int, node: int, *cli_args: str) -> subprocess.Popen[bytes]:
        # On a node's first start, point its config at proxies for the other coordinators.
        if node not in self.relayed:
            self.relayed.add(node)
            self.is_reachable[node].set()
            config = self.folder / f"{node}.toml"
            member_pattern = rf'(node = ([^{node}]), address = "127.0.0.1:)(\d+)'

            def replace_with_proxy(match: re.Match[str]) -> str:
                return f"{match[1]}{self.start_proxy(int(match[3]), (node, int(match[2])))}"

            config.write_text(re.sub(member_pattern, replace_with_proxy, config.read_text()))
        return super().start(key, node, *cli_args)

    def start_proxy(self, port: int, nodes: tuple[int, int]) -> int:
        """Starts a proxy to `port` and returns its port. During a partition, data is delayed rather than dropped."""
        listener = socket.create_server(("127.0.0.1", 0))

        def forward(source: socket.socket, target: socket.socket) -> None:
            with contextlib.suppress(OSError):
                target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                while data := source.recv(1 << 16):
                    for node in nodes:
                        self.is_reachable[node].wait()
                    target.sendall(data)
            with contextlib.suppress(OSError):
                target.shutdown(socket.SHUT_RDWR)

        def accept() -> None:
            while True:
                client, _ = listener.accept()
                try:
                    upstream = socket.create_connection(("127.0.0.1", port))
                except OSError:
                    client.close()
                    continue
                for sockets in ((client, upstream), (upstream, client)):
                    threading.Thread(target=forward, args=sockets, daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        return int(listener.getsockname()[1])


class RetryingClient:
    """Retries a request against random coordinators, or against `node`, until it gets a response."""

    def __init__(self, cluster: ReplicatedCluster, node: int | None = None) -> None:
        self.ports = [cluster.http[node]] if node else list(cluster.http.values())
        self.own = threading.local()
        self.headers = {"Authorization": f"Bearer {(cluster.folder / 'token').read_text()}"}
        self.repeated = 0

    def __call__(self, method: str, path: str, body: Any = None) -> Any:
        deadline = time.monotonic() + 120
        while time.monotonic() < deadline:
            port = random.choice(self.ports)
            # The timeout outlasts a pause, so that a deposed leader gets the chance to respond.
            new_connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
            connection = self.own.__dict__.setdefault(str(port), new_connection)
            try:
                data = None if body is None else json.dumps(body).encode()
                connection.request(method, f"/features/users/{path}", data, self.headers)
                response = connection.getresponse()
                payload = json.loads(response.read())
                if response.status != 503:
                    assert response.status == 200, (method, path, response.status, payload)
                    return payload
            except (OSError, http.client.HTTPException):
                connection.close()
            self.repeated += 1
            time.sleep(0.05)
        raise TimeoutError(f"{method} {path}")


def create_feature_group(cluster: ReplicatedCluster, features: list[str]) -> RetryingClient:
    wait_until("a leader", cluster.leader)
    features = [f"--feature={it}" for it in ["id:integer", "time:float", *features]]
    cluster.run_json("features", "create", "users", "--id", "id", "--time", "time", *features)
    return RetryingClient(cluster)


def feature_values(number: int) -> dict[str, float]:
    return {name: number / 7 + index for index, name in enumerate(FEATURES)}


@contextlib.contextmanager
def feast(folder: Path, records: int) -> Iterator[int]:
    """Runs a Feast server with the same records, and yields its port."""
    folder.mkdir()
    (folder / "feature_store.yaml").write_text(FEAST_STORE)
    (folder / "repository.py").write_text(FEAST_REPOSITORY)
    columns = ", ".join(f"range / 7 + {index} AS {name}" for index, name in enumerate(FEATURES))
    rows = f"SELECT range AS id, to_timestamp({BASE_TIMESTAMP}) AS time, {columns} FROM range({records})"
    duckdb.sql(rows).write_parquet(str(folder / "rows.parquet"))

    program = str(Path(sys.executable).with_name("feast"))
    options: dict[str, Any] = {"cwd": folder, "env": os.environ | {"FEAST_USAGE": "False"}}
    day = datetime.datetime.fromtimestamp(BASE_TIMESTAMP, datetime.UTC).date()
    for cli_args in (["apply"], ["materialize", f"{day}T00:00:00", f"{day}T23:59:59"]):
        result = subprocess.run([program, *cli_args], capture_output=True, check=False, **options)
        assert result.returncode == 0, result

    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    serve = f"serve --host 127.0.0.1 --port {port} --no-access-log --workers {os.cpu_count()}"
    # By default, Feast restarts a worker after 1,000 requests, which is slow and drops connections.
    serve += " --max-requests 0 --max-requests-jitter 0"
    with open(folder / "log", "wb") as log:
        server = subprocess.Popen([program, *serve.split()], stdout=log, stderr=log, **options)

    def query_feast() -> Any:
        assert server.poll() is None, (folder / "log").read_text()
        with contextlib.suppress(OSError):
            connection = http.client.HTTPConnection("127.0.0.1", port)
            body = f'{{"features": {FEAST_FEATURES}, "entities": {{"id": [5]}}}}'
            headers = {"Content-Type": "application/json"}
            connection.request("POST", "/get-online-features", body, headers)
            return json.loads(connection.getresponse().read())

    try:
        response = wait_until("Feast's server", query_feast)
        values = zip(response["metadata"]["feature_names"], response["results"], strict=True)
        assert {name: it["values"][0] for name, it in values} == {"id": 5} | feature_values(5), (
            response
        )
        yield port
    finally:
        server.terminate()
        server.wait()


def benchmark_reads(cluster: ReplicatedCluster, args: argparse.Namespace) -> None:
    client = create_feature_group(cluster, [f"{name}:float" for name in FEATURES])
    for first in range(0, args.records, 5_000):
        numbers = range(first, min(first + 5_000, args.records))
        rows = [
            {"id": number, "time": BASE_TIMESTAMP} | feature_values(number) for number in numbers
        ]
        client("PUT", "records", {"put": rows, "key": str(first)})
    client("POST", "flush")
    assert client("GET", "records?id=5")["values"] == {
        "id": 5,
        "time": BASE_TIMESTAMP,
    } | feature_values(5)

    leader = wait_until("a leader", cluster.leader)
    with contextlib.ExitStack() as stack:
        servers = {
            "the leader": (cluster.http[leader], COHORT_REQUEST),
            "a follower": (cluster.http[leader % 3 + 1], COHORT_REQUEST),
        }
        if not args.without_feast:
            port = stack.enter_context(feast(cluster.folder / "feast", args.records))
            servers["Feast"] = (port, FEAST_REQUEST)

        rates: dict[str, list[float]] = {name: [] for name in servers}
        p99_latencies: dict[str, list[float]] = {name: [] for name in servers}
        script = cluster.folder / "request.lua"
        for round_index, name in itertools.product(range(1, args.rounds + 1), servers):
            port, request = servers[name]
            choice = f"local id = math.random(0, {args.records - 1})"
            script.write_text(f"function request() {choice}; return {request} end")
            run_wrk(script, port, args.connections, 1)
            load = run_wrk(script, port, args.connections, args.seconds)
            rates[name].append(load.requests_per_second)
            p99_latencies[name].append(load.p99_milliseconds)
            print(f"round {round_index}, {name}: {load}", file=sys.stderr)

    results.check("the leader stays the same", cluster.leader() == leader)
    for name, peer, target in (("the leader", "Feast", None), ("a follower", "the leader", 0.8)):
        if peer in servers:
            note = f"99 % within {results.format_spread(p99_latencies[name])} ms"
            rounds = rates[name], rates[peer]
            results.ratio(
                f"reads at {name}", *rounds, "reads/s", peer=peer, target=target, note=note
            )


class StaleReadDetector:
    """Detects stale reads, using clients that stay with one coordinator through every fault.

    For each coordinator, one client increments a counter record and the others read all counters. A deposed leader
    is therefore asked for values that its successor wrote.
    """

    def __init__(self, cluster: ReplicatedCluster) -> None:
        self.callers = {node: RetryingClient(cluster, node) for node in cluster.http}
        self.acknowledged = dict.fromkeys(cluster.http, 0)
        self.stale: list[str] = []
        self.reads = 0
        self.is_over = threading.Event()

    def write(self, node: int) -> None:
        count = self.acknowledged[node] + 1
        # Counters use negative ids, so that they do not collide with the other writes.
        row = {"id": -node, "time": BASE_TIMESTAMP + count, "n": count}
        self.callers[node]("PUT", "records", {"put": [row], "only": "online"})
        self.acknowledged[node] = count

    def read(self, node: int) -> None:
        min_counts = self.acknowledged.copy()
        records = self.callers[node]("POST", "read", {"ids": [-it for it in min_counts]})["records"]
        self.reads += 1
        for (writer, count), record in zip(min_counts.items(), records, strict=True):
            values = record["values"] if record else {"id": -writer, "n": 0}
            if values["id"] != -writer or values["n"] < count:
                self.stale.append(f"coordinator {node} gave {values} for {-writer} after {count}")

    def repeat(self, action: Callable[[int], None], node: int) -> None:
        while not self.is_over.wait(0.01):
            action(node)

    @contextlib.contextmanager
    def monitoring(self) -> Iterator[None]:
        # One writer and three readers per coordinator.
        work = list(itertools.product([self.write, *[self.read] * 3], self.callers))
        with ThreadPoolExecutor(len(work)) as pool:
            futures = [pool.submit(self.repeat, *it) for it in work]
            try:
                yield
            finally:
                self.is_over.set()
        for future in futures:
            future.result()


def inject_fault(cluster: PartitionableCluster, detector: StaleReadDetector, fault: str) -> None:
    leader = wait_until("a leader", cluster.leader)
    if fault == "paused leader":
        cluster.processes[leader].send_signal(signal.SIGSTOP)
        time.sleep(FAULT_SECONDS)
        # Queue a read, so that it is the first thing the old leader handles on resuming.
        threading.Timer(0.1, cluster.processes[leader].send_signal, [signal.SIGCONT]).start()
        detector.read(leader)
        return

    if fault == "cut-off leader":
        cluster.is_reachable[leader].clear()
        time.sleep(FAULT_SECONDS)
        cluster.is_reachable[leader].set()
        return

    if fault == "killed during a flush":
        threading.Thread(
            target=RetryingClient(cluster), args=("POST", "flush"), daemon=True
        ).start()
        time.sleep(random.uniform(0, 0.3))

    victims = list(cluster.http) if fault == "all killed" else [leader]
    for node in victims:
        cluster.processes[node].kill()
    for node in victims:
        cluster.processes[node].wait()
        cluster.start(node, node, "coordinator")


def kills(cluster: PartitionableCluster, args: argparse.Namespace) -> None:
    client = create_feature_group(cluster, ["n:integer"])
    id_count = max(args.writes // 5, 1)
    value_offset = 2**62
    detector = StaleReadDetector(cluster)

    def write(number: int) -> None:
        row = {"id": number % id_count, "time": BASE_TIMESTAMP + number, "n": value_offset + number}
        client("PUT", "records", {"put": [row], "key": str(number)})
        stored_values = client("GET", f"records?id={row['id']}")["values"]
        assert stored_values["n"] >= row["n"], f"read {stored_values} after writing {row}"

    started_at = time.monotonic()
    with detector.monitoring(), ThreadPoolExecutor(WRITERS) as pool:
        futures = [pool.submit(write, number) for number in range(args.writes)]
        try:
            for round_index in range(args.kills):
                futures[(round_index + 1) * args.writes // (args.kills + 1)].result()
                fault = FAULTS[round_index % len(FAULTS)]
                remaining = sum(not future.done() for future in futures)
                assert remaining, (
                    f"the writes ended before fault {round_index + 1}: give more --writes"
                )
                seconds = time.monotonic() - started_at
                print(f"{seconds:.0f} s, {remaining} writes left: {fault}", file=sys.stderr)
                inject_fault(cluster, detector, fault)
            for future in futures:
                future.result()
        finally:
            pool.shutdown(cancel_futures=True)
    seconds = time.monotonic() - started_at

    inject_fault(cluster, detector, "all killed")
    newest = {number % id_count: value_offset + number for number in range(args.writes)}
    for first in range(0, id_count, 1_000):
        batch_ids = list(range(first, min(first + 1_000, id_count)))
        records = client("POST", "read", {"ids": batch_ids})["records"]
        assert [it and it["values"]["n"] for it in records] == [newest[it] for it in batch_ids], (
            first
        )

    client("POST", "flush")
    files = [str(path) for path in (cluster.folder / "store/buckets").rglob("*.parquet")]
    rows = duckdb.read_parquet(files).select("n").order("n").fetchall()
    expected_rows = [(value_offset + number,) for number in range(args.writes)]
    print(f"{seconds:.0f} s, {client.repeated} repeated requests", *detector.stale[:10], sep="\n")
    results.check("every write is once in the offline files", rows == expected_rows)
    note = f"{args.kills} faults during {args.writes:,} writes; {detector.reads:,} reads"
    results.figure("stale reads", len(detector.stale), at_most=0, note=note)
    results.check("no read is stale", not detector.stale)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path, help="the path of the program")
    parser.add_argument("what", choices=["reads", "kills"])
    numbers = {"records": 100_000, "connections": 8, "seconds": 5, "rounds": 3}
    for name, default in (numbers | {"writes": 100_000, "kills": 20}).items():
        parser.add_argument(f"--{name}", type=int, default=default, help=f"default: {default}")
    parser.add_argument("--without-feast", action="store_true")
    args = parser.parse_args()

    program = str(args.cluster.resolve())
    with tempfile.TemporaryDirectory(prefix="cohort-features.") as folder:
        root = Path(folder)
        cluster = (
            PartitionableCluster(program, root)
            if args.what == "kills"
            else ReplicatedCluster(program, root)
        )
        try:
            kills(cluster, args) if isinstance(cluster, PartitionableCluster) else benchmark_reads(
                cluster, args
            )
        except BaseException:
            cluster.print_logs()
            raise
        finally:
            for key in cluster.processes:
                cluster.kill(key)
    results.finish()


if __name__ == "__main__":
    main()
