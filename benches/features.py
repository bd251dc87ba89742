#!/usr/bin/env python3
"""The online feature store of three coordinators.

`reads` asks for random records at the leader, at a follower, and at Feast's server with its default
store, SQLite. They take turns. `kills` sends single writes to all coordinators, and reads each one
back at any of them. Meanwhile it kills the leader, pauses it, cuts it off, kills it during a flush,
and kills all coordinators. It fails if any coordinator gives a stale record, or unless the online
store has the newest write of each id, and the offline store every write exactly once.

Needs boto3 and duckdb; `reads` also needs wrk, and feast beside this Python.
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
import results
from leader_kills import Cluster, until

FEATURES = [f"f{number}" for number in range(10)]
START = 1_700_000_000
FAULTS = ["killed leader", "paused leader", "cut-off leader", "killed during a flush", "all killed"]
WRITERS = 32
# Longer than an election, and than the lease of a leader.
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
OUR_REQUEST = 'wrk.format("GET", "/features/users/records?id=" .. id)'
FEAST_FEATURES = json.dumps([f"users:{name}" for name in FEATURES])
FEAST_REQUEST = (
    'wrk.format("POST", "/get-online-features", {["Content-Type"] = "application/json"}, '
    f"""'{{"features": {FEAST_FEATURES}, "entities": {{"id": [' .. id .. ']}}}}')"""
)


class Relayed(Cluster):
    """The coordinators reach each other through relays. Callers and the store need none."""

    def __init__(self, program: str, folder: Path, first_program: str) -> None:
        self.programs, self.relayed = [first_program, program, program], set[int]()
        self.is_reachable = {node: threading.Event() for node in (1, 2, 3)}
        super().__init__(program, folder)

    def start(self, node: int, *words: str) -> subprocess.Popen[bytes]:
        if node not in self.relayed:
            self.relayed.add(node)
            self.is_reachable[node].set()
            config = self.folder / f"{node}.toml"
            member = rf'(node = ([^{node}]), address = "127.0.0.1:)(\d+)'

            def relayed(found: re.Match[str]) -> str:
                return f"{found[1]}{self.relay(int(found[3]), (node, int(found[2])))}"

            config.write_text(re.sub(member, relayed, config.read_text()))
        self.program = self.programs[node - 1]
        return super().start(node, *words)

    def relay(self, port: int, nodes: tuple[int, int]) -> int:
        """Opens a port that leads to another. During a cut the bytes wait, and arrive late."""
        listener = socket.create_server(("127.0.0.1", 0))

        def copy(source: socket.socket, target: socket.socket) -> None:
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
                near, _ = listener.accept()
                try:
                    far = socket.create_connection(("127.0.0.1", port))
                except OSError:
                    near.close()
                    continue
                for ends in ((near, far), (far, near)):
                    threading.Thread(target=copy, args=ends, daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        return int(listener.getsockname()[1])


class Caller:
    """Sends a request to random coordinators, or to `node`, until it is answered."""

    def __init__(self, cluster: Cluster, node: int | None = None) -> None:
        self.ports = [cluster.http[node]] if node else list(cluster.http.values())
        self.own = threading.local()
        self.headers = {"Authorization": f"Bearer {(cluster.folder / 'token').read_text()}"}
        self.repeated = 0

    def __call__(self, method: str, path: str, body: Any = None) -> Any:
        deadline = time.monotonic() + 120
        while time.monotonic() < deadline:
            port = random.choice(self.ports)
            # Longer than a pause, so that a leader that was replaced gets to answer.
            fresh = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
            connection = self.own.__dict__.setdefault(str(port), fresh)
            try:
                data = None if body is None else json.dumps(body).encode()
                connection.request(method, f"/features/users/{path}", data, self.headers)
                answer = connection.getresponse()
                found = json.loads(answer.read())
                if answer.status != 503:
                    assert answer.status == 200, (method, path, answer.status, found)
                    return found
            except (OSError, http.client.HTTPException):
                connection.close()
            self.repeated += 1
            time.sleep(0.05)
        raise TimeoutError(f"{method} {path}")


def create(cluster: Cluster, features: list[str]) -> Caller:
    until("a leader", cluster.leader)
    features = [f"--feature={it}" for it in ["id:integer", "time:float", *features]]
    cluster.ask("features", "create", "users", "--id", "id", "--time", "time", *features)
    return Caller(cluster)


def values_of(number: int) -> dict[str, float]:
    return {name: number / 7 + place for place, name in enumerate(FEATURES)}


@contextlib.contextmanager
def feast(folder: Path, records: int) -> Iterator[int]:
    """Feast's server with the same records. Gives its port."""
    folder.mkdir()
    (folder / "feature_store.yaml").write_text(FEAST_STORE)
    (folder / "repository.py").write_text(FEAST_REPOSITORY)
    columns = ", ".join(f"range / 7 + {place} AS {name}" for place, name in enumerate(FEATURES))
    rows = f"SELECT range AS id, to_timestamp({START}) AS time, {columns} FROM range({records})"
    duckdb.sql(rows).write_parquet(str(folder / "rows.parquet"))
    program = str(Path(sys.executable).with_name("feast"))
    options: dict[str, Any] = {"cwd": folder, "env": os.environ | {"FEAST_USAGE": "False"}}
    day = datetime.datetime.fromtimestamp(START, datetime.UTC).date()
    for words in (["apply"], ["materialize", f"{day}T00:00:00", f"{day}T23:59:59"]):
        done = subprocess.run([program, *words], capture_output=True, check=False, **options)
        assert done.returncode == 0, done
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
    serve = f"serve --host 127.0.0.1 --port {port} --no-access-log --workers {os.cpu_count()}"
    # By default it restarts a worker after 1,000 requests, which is slow and drops connections.
    serve += " --max-requests 0 --max-requests-jitter 0"
    with open(folder / "log", "wb") as log:
        server = subprocess.Popen([program, *serve.split()], stdout=log, stderr=log, **options)

    def answer() -> Any:
        assert server.poll() is None, (folder / "log").read_text()
        with contextlib.suppress(OSError):
            connection = http.client.HTTPConnection("127.0.0.1", port)
            body = f'{{"features": {FEAST_FEATURES}, "entities": {{"id": [5]}}}}'
            headers = {"Content-Type": "application/json"}
            connection.request("POST", "/get-online-features", body, headers)
            return json.loads(connection.getresponse().read())

    try:
        found = until("Feast's server", answer)
        values = zip(found["metadata"]["feature_names"], found["results"], strict=True)
        assert {name: it["values"][0] for name, it in values} == {"id": 5} | values_of(5), found
        yield port
    finally:
        server.terminate()
        server.wait()


def load(script: Path, port: int, connections: int, seconds: int) -> tuple[float, float]:
    """Requests per second, and the 99th percentile of their times in milliseconds."""
    command = f"wrk -t1 -c{connections} -d{seconds}s --latency http://127.0.0.1:{port} -s".split()
    told = subprocess.run([*command, script], capture_output=True, text=True, check=True).stdout
    rate = re.search(r"Requests/sec:\s+([\d.]+)", told)
    slow = re.search(r"99%\s+([\d.]+)(us|ms|s)", told)
    assert rate and slow and "Non-2xx" not in told and "Socket errors" not in told, told
    return float(rate[1]), float(slow[1]) * {"us": 0.001, "ms": 1, "s": 1000}[slow[2]]


def reads(cluster: Cluster, given: argparse.Namespace) -> None:
    call = create(cluster, [f"{name}:float" for name in FEATURES])
    for first in range(0, given.records, 5_000):
        numbers = range(first, min(first + 5_000, given.records))
        rows = [{"id": number, "time": START} | values_of(number) for number in numbers]
        call("PUT", "records", {"put": rows, "key": str(first)})
    call("POST", "flush")
    assert call("GET", "records?id=5")["values"] == {"id": 5, "time": START} | values_of(5)
    leader = until("a leader", cluster.leader)
    with contextlib.ExitStack() as stack:
        servers = {
            "the leader": (cluster.http[leader], OUR_REQUEST),
            "a follower": (cluster.http[leader % 3 + 1], OUR_REQUEST),
        }
        if not given.without_feast:
            port = stack.enter_context(feast(cluster.folder / "feast", given.records))
            servers["Feast"] = (port, FEAST_REQUEST)
        rates: dict[str, list[float]] = {name: [] for name in servers}
        tails: dict[str, list[float]] = {name: [] for name in servers}
        script = cluster.folder / "request.lua"
        for turn, name in itertools.product(range(1, given.rounds + 1), servers):
            port, request = servers[name]
            choice = f"local id = math.random(0, {given.records - 1})"
            script.write_text(f"function request() {choice}; return {request} end")
            load(script, port, given.connections, 1)
            rate, slow = load(script, port, given.connections, given.seconds)
            rates[name].append(rate)
            tails[name].append(slow)
            print(f"round {turn}, {name}: {rate:.0f} reads/s, {slow:.2f} ms", file=sys.stderr)
    results.check("the leader stays the same", cluster.leader() == leader)
    for name, peer, target in (("the leader", "Feast", None), ("a follower", "the leader", 0.8)):
        if peer in servers:
            note = f"99 % within {results.spread(tails[name])} ms"
            rounds = rates[name], rates[peer]
            results.ratio(
                f"reads at {name}", *rounds, "reads/s", peer=peer, target=target, note=note
            )


class Witness:
    """Each coordinator has callers that stay with it in every fault. One counts up in a record, and
    the others read all these records. So a former leader is asked for what the next has written."""

    def __init__(self, cluster: Cluster) -> None:
        self.callers = {node: Caller(cluster, node) for node in cluster.http}
        self.acknowledged = dict.fromkeys(cluster.http, 0)
        self.stale: list[str] = []
        self.reads, self.is_over = 0, threading.Event()

    def write(self, node: int) -> None:
        count = self.acknowledged[node] + 1
        row = {"id": -node, "time": START + count, "n": count}
        self.callers[node]("PUT", "records", {"put": [row], "only": "online"})
        self.acknowledged[node] = count

    def read(self, node: int) -> None:
        least = self.acknowledged.copy()
        found = self.callers[node]("POST", "read", {"ids": [-it for it in least]})["records"]
        self.reads += 1
        for (writer, count), record in zip(least.items(), found, strict=True):
            values = record["values"] if record else {"id": -writer, "n": 0}
            if values["id"] != -writer or values["n"] < count:
                self.stale.append(f"coordinator {node} gave {values} for {-writer} after {count}")

    def repeat(self, call: Callable[[int], None], node: int) -> None:
        while not self.is_over.wait(0.01):
            call(node)

    @contextlib.contextmanager
    def watching(self) -> Iterator[None]:
        work = list(itertools.product([self.write, *[self.read] * 3], self.callers))
        with ThreadPoolExecutor(len(work)) as pool:
            running = [pool.submit(self.repeat, *it) for it in work]
            try:
                yield
            finally:
                self.is_over.set()
        for one in running:
            one.result()


def strike(cluster: Relayed, witness: Witness, fault: str) -> None:
    leader = until("a leader", cluster.leader)
    if fault == "paused leader":
        cluster.processes[leader].send_signal(signal.SIGSTOP)
        time.sleep(FAULT_SECONDS)
        # This read is the first thing that it finds when it wakes up.
        threading.Timer(0.1, cluster.processes[leader].send_signal, [signal.SIGCONT]).start()
        witness.read(leader)
        return
    if fault == "cut-off leader":
        cluster.is_reachable[leader].clear()
        time.sleep(FAULT_SECONDS)
        cluster.is_reachable[leader].set()
        return
    if fault == "killed during a flush":
        threading.Thread(target=Caller(cluster), args=("POST", "flush"), daemon=True).start()
        time.sleep(random.uniform(0, 0.3))
    victims = list(cluster.http) if fault == "all killed" else [leader]
    for node in victims:
        cluster.processes[node].kill()
    for node in victims:
        cluster.processes[node].wait()
        cluster.processes[node] = cluster.start(node, "coordinator")


def kills(cluster: Relayed, given: argparse.Namespace) -> None:
    call, ids = create(cluster, ["n:integer"]), max(given.writes // 5, 1)
    large, witness = 2**62, Witness(cluster)

    def write(number: int) -> None:
        row = {"id": number % ids, "time": START + number, "n": large + number}
        call("PUT", "records", {"put": [row], "key": str(number)})
        found = call("GET", f"records?id={row['id']}")["values"]
        assert found["n"] >= row["n"], f"read {found} after writing {row}"

    began = time.monotonic()
    with witness.watching(), ThreadPoolExecutor(WRITERS) as pool:
        sent = [pool.submit(write, number) for number in range(given.writes)]
        try:
            for turn in range(given.kills):
                sent[(turn + 1) * given.writes // (given.kills + 1)].result()
                fault = FAULTS[turn % len(FAULTS)]
                left = sum(not one.done() for one in sent)
                assert left, f"the writes ended before fault {turn + 1}: give more --writes"
                seconds = time.monotonic() - began
                print(f"{seconds:.0f} s, {left} writes left: {fault}", file=sys.stderr)
                strike(cluster, witness, fault)
            for one in sent:
                one.result()
        finally:
            pool.shutdown(cancel_futures=True)
    seconds = time.monotonic() - began

    strike(cluster, witness, "all killed")
    newest = {number % ids: large + number for number in range(given.writes)}
    for first in range(0, ids, 1_000):
        asked = list(range(first, min(first + 1_000, ids)))
        found = call("POST", "read", {"ids": asked})["records"]
        assert [it and it["values"]["n"] for it in found] == [newest[it] for it in asked], first
    call("POST", "flush")
    files = [str(path) for path in (cluster.folder / "store/buckets").rglob("*.parquet")]
    rows = duckdb.read_parquet(files).select("n").order("n").fetchall()
    once = [(large + number,) for number in range(given.writes)]
    print(f"{seconds:.0f} s, {call.repeated} repeated requests", *witness.stale[:10], sep="\n")
    results.check("every write is once in the offline files", rows == once)
    note = f"{given.kills} faults during {given.writes:,} writes; {witness.reads:,} reads"
    results.figure("stale reads", len(witness.stale), at_most=0, note=note)
    results.check("no read is stale", not witness.stale)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path, help="the path of the program")
    parser.add_argument("what", choices=["reads", "kills"])
    numbers = {"records": 100_000, "connections": 8, "seconds": 5, "rounds": 3}
    for name, default in (numbers | {"writes": 100_000, "kills": 20}).items():
        parser.add_argument(f"--{name}", type=int, default=default, help=f"default: {default}")
    parser.add_argument("--without-feast", action="store_true")
    parser.add_argument("--former", type=Path, help="another program for coordinator 1 of `kills`")
    given = parser.parse_args()
    program, first = (str(it.resolve()) for it in (given.cluster, given.former or given.cluster))
    with tempfile.TemporaryDirectory(prefix="cohort-features.") as folder:
        at = Path(folder)
        cluster = Relayed(program, at, first) if given.what == "kills" else Cluster(program, at)
        try:
            kills(cluster, given) if isinstance(cluster, Relayed) else reads(cluster, given)
        except BaseException:
            for log in sorted(Path(folder).glob("*.log")):
                print(log.name, *log.read_text().splitlines()[-20:], sep="\n  ", file=sys.stderr)
            raise
        finally:
            for process in cluster.processes.values():
                process.kill()
                process.wait()
    results.finish()


if __name__ == "__main__":
    main()
