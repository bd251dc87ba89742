#!/usr/bin/env python3
# /// script
# dependencies = ["grpcio"]
# ///
"""Does the same on a cluster of the usual size and on one of ten times that, and compares how each operation grows with its work.

Usage: uv run benches/scale.py CLUSTER [--jobs 2000000] [--workers 1000] [--consoles 100]

The flags give the full size. One coordinator has the ended jobs of `history.py`, and the simulated workers of `fleet.py`, each with the
replica of one endpoint; ten share a model. The operations are timed one after another. Then consoles refresh their pages as browsers do. The change of the
leader is measured on three other coordinators, with the same workers and endpoints but no history, which only one coordinator can be given.

The work of an operation grows tenfold if it concerns all records, workers or endpoints, as a filter or an order does. Otherwise it stays.
An operation grows too fast if its median grows more than twice as much as its work. A page of a list must take at most 50 ms.
"""

import argparse
import http.client
import json
import os
import re
import resource
import signal
import statistics
import subprocess
import sys
import tempfile
import threading
import time
import tomllib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import fleet
import history
import results
import rpc
from history import Json, timed
from upgrade import configure, running

FACTOR = 10
# For noise, caches and the depth of trees.
TOLERANCE = 2
# The pages that the consoles show, with the growth of their work.
PAGES = {
    "/": FACTOR,
    "/runs": 1,
    "/runs/sweep7": 1,
    "/records/endpoint": 1,
    "/records/endpoint/e0": 1,
    "/queue": 1,
}
REFRESH_SECONDS = 2
ENDPOINTS_OF_A_MODEL = 10


@dataclass
class Size:
    jobs: int
    workers: int
    consoles: int


@dataclass
class Measured:
    values: list[float]
    unit: str
    # How much the work grows from the usual size to the full one.
    work: int
    at_most: float | None


class Table(dict[str, Measured]):
    def add(
        self, name: str, values: list[float], unit: str, work: int, at_most: float | None = None
    ) -> None:
        """Times are given in seconds."""
        values = [value * {"ms": 1e3, "µs": 1e6}.get(unit, 1) for value in values]
        print(f"  {name}: {results.spread(values)} {unit}", flush=True)
        self[name] = Measured(values, unit, work, at_most)


def until(what: str, holds: Callable[[], object], pause: float = 0.001) -> None:
    deadline = time.monotonic() + 120
    while not holds():
        if time.monotonic() > deadline:
            raise SystemExit(f"waited two minutes for {what}")
        time.sleep(pause)


def processor_seconds(pid: int) -> float:
    # The clock of another process, as `clock_getcpuclockid` makes it.
    return time.clock_gettime(~pid << 3 | 2)


class Cluster:
    """Coordinators with simulated workers."""

    def __init__(self, program: Path, home: Path, nodes: int, stack: ExitStack):
        self.program, self.home, self.stack = program, home, stack
        home.mkdir()
        configure(program, home)
        if nodes == 1:
            path = home / "n1.toml"
            path.write_text(re.sub(r", \{ node = [23],.*?\}", "", path.read_text()))
        self.config = tomllib.loads((home / "n1.toml").read_text())
        self.addresses = [one["address"] for one in self.config["coordinator"]["members"]]
        self.token = (home / "tls/token").read_text().strip()
        self.files = [home / "tls" / name for name in ["ca.pem", "host.key", "host.pem"]]
        self.clients = [rpc.Client(one, self.files, self.token) for one in self.addresses]
        self.command = [str(program), "--config", str(home / "n1.toml")]
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    def start(self, node: int) -> None:
        words = ["NO_COLOR=1", "COHORT_LOG=warn,coordinator::archive=info", str(self.program)]
        words += ["--config", f"n{node}.toml", "coordinator"]
        self.processes[node] = self.stack.enter_context(running(Path("env"), self.home, *words))

    def kill(self, node: int) -> None:
        self.processes[node].kill()
        self.processes[node].wait()

    def ask(self, *words: str) -> Any:
        return json.loads(subprocess.check_output([*self.command, "--json", *words]))

    def execute(self, command: str, **fields: Any) -> Any:
        return rpc.execute(self.clients, command, **fields)

    def wait(self, kind: str, name: str, phase: str) -> None:
        def has_it() -> bool:
            return bool(
                self.execute("get", kind=kind, id=name)["record"]["status"]["phase"] == phase
            )

        until(f"{kind} `{name}` to be {phase}", has_it)

    def deploy(self, name: str, model: int) -> None:
        spec = {"name": name, "model": f"{fleet.MODEL}{model}:1", "listen": "0.0.0.0:0"}
        self.execute("submit", spec=spec)
        self.wait("endpoint", name, "running")

    def populate(self, workers: int, job: Json) -> float:
        """Starts the workers, and an endpoint for each. Returns the seconds for the endpoints."""
        cluster_id, model = self.config["cluster"]["id"], job["status"]["model"]
        plan = fleet.Plan(workers, cluster_id, self.addresses, self.token, self.files, model)
        self.fleet, self.workers = self.stack.enter_context(fleet.running(plan)), workers
        self.attached(0)
        models = [number // ENDPOINTS_OF_A_MODEL for number in range(workers)]
        for number in set(models):
            self.execute("submit", spec={**job["spec"], "name": f"{fleet.MODEL}{number}"})
            self.wait("job", f"{fleet.MODEL}{number}", "succeeded")
        with ThreadPoolExecutor(4) as pool:
            names = [f"e{number}" for number in range(workers)]
            return timed(lambda: list(pool.map(self.deploy, names, models)))

    def attached(self, former_sessions: int) -> None:
        """Waits until each worker has a new session."""

        def have_all() -> bool:
            counts = self.fleet.counts()
            return counts.attached == self.workers <= counts.sessions - former_sessions

        until("all workers to attach", have_all, 0.02)

    @contextmanager
    def undisturbed(self, what: str, sessions: int) -> Iterator[None]:
        """Checks that the workers open only so many sessions meanwhile, and that all replicas stay."""
        before = self.fleet.counts()
        yield
        # Longer than a lease.
        time.sleep(3)
        after = self.fleet.counts()
        lost = after.sessions - before.sessions - sessions
        restarted = after.replicas_started - before.replicas_started
        name = f"{self.workers:,} workers keep their leases and replicas {what}"
        found = f" ({lost} further sessions, {restarted} replicas started)"
        is_calm = (lost, restarted, after.kills) == (0, 0, before.kills)
        results.check(name + ("" if is_calm else found), is_calm)


class Browser:
    """One connection to the HTTP port."""

    def __init__(self, link: str, token: str):
        address = urlsplit(link)
        self.connection, self.token = http.client.HTTPConnection(address.netloc, timeout=60), token
        self.connection.request("GET", f"{address.path}?{address.query}")
        with self.connection.getresponse() as answer:
            answer.read()
            self.cookie = answer.headers["set-cookie"].split(";")[0]

    def send(self, path: str, body: bytes | None, headers: dict[str, str]) -> float:
        begun = time.perf_counter()
        self.connection.request("POST" if body else "GET", path, body, headers)
        with self.connection.getresponse() as answer:
            text = answer.read()
            assert answer.status == 200, f"{path}: {answer.status} {text[-1000:]!r}"
        return time.perf_counter() - begun

    def load(self, path: str) -> float:
        return self.send(path, None, {"cookie": self.cookie})

    def predict(self, endpoint: str) -> float:
        headers = {"authorization": f"Bearer {self.token}", "content-type": "application/json"}
        return self.send(f"/endpoints/{endpoint}/invocations", b"[[1]]", headers)


def measure_lists(table: Table, client: rpc.Client, jobs: int, repeats: int) -> None:
    for title, conditions, order in history.LISTS:
        work = FACTOR if conditions or order != "-created" else 1
        queries = history.queries(client, jobs, conditions, order)
        pages = [[client.timed("query", **one)[0] for _ in range(repeats)] for one in queries]
        slower = max(pages, key=statistics.median)
        table.add(f"page: {title}", slower, "ms", work, history.PAGE_MS_MAX)
    times = [client.timed("query", kinds=["endpoint"], limit=100)[0] for _ in range(repeats)]
    table.add("page: endpoints", times, "ms", 1, history.PAGE_MS_MAX)
    table.add(
        "list all workers", [client.timed("workers")[0] for _ in range(repeats)], "ms", FACTOR
    )


def measure_commands(table: Table, cluster: Cluster, size: Size, job: Json, repeats: int) -> None:
    client, times = cluster.clients[0], dict[str, list[float]]()

    def note(name: str, seconds: float) -> None:
        times.setdefault(name, []).append(seconds)

    def change(name: str, phase: str, command: str, /, **fields: Any) -> None:
        begun = time.perf_counter()
        note(f"{command} a job", client.timed(command, **fields)[0])
        cluster.wait("job", name, phase)
        note(f"the same, until it is {phase}", time.perf_counter() - begun)

    for turn in range(repeats):
        old, name = f"sweep{size.jobs // 2 * turn // repeats}", f"new{turn}"
        note("get an ended job", client.timed("get", kind="job", id=old)[0])
        note("tag it", client.timed("tag", kind="job", name=old, set={"a": "b"}, remove=[])[0])
        change(name, "running", "submit", spec={**job["spec"], "name": name})
        change(name, "stopped", "stop", kind="job", name=name)
        last = f"again{turn - 1}" if turn else f"e{size.workers - 1}"
        cluster.execute("stop", kind="endpoint", name=last)
        cluster.wait("replicas", last, "stopped")
        begun = time.perf_counter()
        cluster.deploy(f"again{turn}", 0)
        note("deploy, until it serves", time.perf_counter() - begun)
    for name, seconds in times.items():
        table.add(name, seconds, "ms", 1)


def measure_heartbeats(table: Table, cluster: Cluster, rounds: int) -> None:
    pid, costs = cluster.processes[1].pid, []
    for _ in range(rounds):
        used, sent = processor_seconds(pid), cluster.fleet.counts().heartbeats
        time.sleep(2)
        costs.append((processor_seconds(pid) - used) / (cluster.fleet.counts().heartbeats - sent))
    table.add("processor time at rest, for each heartbeat", costs, "µs", 1)


def measure_consoles(
    table: Table, cluster: Cluster, size: Size, repeats: int, seconds: float
) -> None:
    link = cluster.ask("console")["link"]
    browser, names = Browser(link, cluster.token), [f"e{n}" for n in range(size.workers - 1)]
    # The first request to each replica opens a connection.
    for name in names:
        browser.predict(name)
    table.add("predict, at each endpoint in turn", list(map(browser.predict, names)), "ms", 1)
    for path, work in PAGES.items():
        table.add(f"console: `{path}`", [browser.load(path) for _ in range(repeats)], "ms", work)

    over, updates = threading.Event(), {path: list[float]() for path in PAGES}

    def watch(number: int) -> None:
        own, path = Browser(link, cluster.token), list(PAGES)[number % len(PAGES)]
        pause = REFRESH_SECONDS * number / size.consoles
        while not over.wait(pause):
            updates[path].append(took := own.load(path))
            # As in `console.js`.
            pause = min(max(REFRESH_SECONDS, 4 * took), 15)

    pages, predictions, pid = [], [], cluster.processes[1].pid
    with cluster.undisturbed("beside the consoles", 0), ThreadPoolExecutor(size.consoles) as pool:
        consoles = [pool.submit(watch, number) for number in range(size.consoles)]
        used, begun = processor_seconds(pid), time.monotonic()
        try:
            while time.monotonic() < begun + seconds:
                page = cluster.clients[0].timed("query", kinds=["job"], descending=True, limit=100)
                pages.append(page[0])
                predictions.append(browser.predict("e0"))
                # So that the consoles have changes to show.
                cluster.execute(
                    "tag", kind="job", name="sweep7", set={"n": str(len(pages))}, remove=[]
                )
                time.sleep(0.1)
        finally:
            over.set()
        cores = (processor_seconds(pid) - used) / (time.monotonic() - begun)
        for console in consoles:
            console.result()
    overview = updates.pop("/")
    others = [took for times in updates.values() for took in times]
    table.add("with consoles: an update of `/`", overview, "ms", FACTOR)
    table.add("with consoles: an update of another page", others, "ms", 1)
    table.add("with consoles: a page of the newest jobs", pages, "ms", 1, history.PAGE_MS_MAX)
    table.add("with consoles: predict", predictions, "ms", 1)
    table.add("with consoles: processor time", [cores], "cores", FACTOR)


def measure_comeback(table: Table, cluster: Cluster, what: str, rounds: int) -> None:
    """Kills the leader. If it is the only coordinator, it is started again at once."""
    answers, returns, is_alone = [], [], len(cluster.addresses) == 1
    with cluster.undisturbed(f"through {what}", rounds * cluster.workers):
        for _ in range(rounds):
            node, sessions = cluster.ask("status")["leader"], cluster.fleet.counts().sessions
            cluster.kill(node)
            begun = time.perf_counter()
            if is_alone:
                cluster.start(node)
            cluster.execute("query", kinds=["job"], descending=True, limit=100)
            answers.append(time.perf_counter() - begun)
            cluster.attached(sessions)
            returns.append(time.perf_counter() - begun)
            if not is_alone:
                cluster.start(node)
            time.sleep(3)
    # Raft has ten times the records.
    table.add(f"{what}, until the first page", answers, "s", FACTOR)
    table.add(f"{what}, until all workers are back", returns, "s", FACTOR)


def measure(args: argparse.Namespace, home: Path, size: Size, samples: Json) -> Table:
    print(
        f"\n{size.jobs:,} ended jobs, {size.workers:,} workers and endpoints, {size.consoles} consoles"
    )
    table, job = Table(), samples["job"]
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=home))) / "one"
        cluster = Cluster(args.cluster, folder, 1, stack)
        history.fill(
            [*cluster.command, "--dir", str(folder / "n1")], samples, history.facts(size.jobs)
        )
        print("  the history is generated", flush=True)
        cluster.start(1)
        table.add(
            "building the index",
            [history.logged(folder / "output.log", history.BUILT)],
            "s",
            FACTOR,
        )
        index = sum(file.stat().st_size for file in history.index_files(folder / "n1"))
        table.add("size of the index", [index / 2**20], "MiB", FACTOR)
        table.add("deploying all endpoints", [cluster.populate(size.workers, job)], "s", FACTOR)
        measure_heartbeats(table, cluster, args.rounds)
        measure_lists(table, cluster.clients[0], size.jobs, args.repeats)
        measure_commands(table, cluster, size, job, args.repeats)
        measure_consoles(table, cluster, size, args.repeats, args.seconds)
        table.add("peak memory", [history.peak_mib(cluster.processes[1].pid)], "MiB", FACTOR)
        measure_comeback(table, cluster, "a restart", args.rounds)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=home))) / "three"
        cluster = Cluster(args.cluster, folder, 3, stack)
        for node in 1, 2, 3:
            cluster.start(node)
        cluster.populate(size.workers, job)
        measure_comeback(table, cluster, "a new leader", args.rounds)
    return table


def compare(usual: Table, full: Table) -> None:
    print("\nThe growth of each median, from the usual size to the full one:")
    shares = {}
    for name, after in full.items():
        ends = [statistics.median(one.values) for one in (usual[name], after)]
        note = (
            f"{' to '.join(map(results.number, ends))} {after.unit}; its work grows {after.work}×"
        )
        shares[name] = ends[1] / ends[0] / after.work
        results.figure(name, ends[1] / ends[0], "×", at_most=TOLERANCE * after.work, note=note)
    pages = {name: it for name, it in full.items() if it.at_most}
    slowest = max(pages, key=lambda name: statistics.median(pages[name].values))
    results.figure(
        "the slowest page",
        pages[slowest].values,
        "ms",
        at_most=pages[slowest].at_most,
        note=slowest,
    )
    print("Beside its work, this grows most:", max(shares, key=lambda name: shares[name]))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cluster", type=lambda path: Path(path).resolve(), help="the program")
    parser.add_argument("--jobs", type=int, default=2_000_000, help="at least 10,000")
    parser.add_argument("--workers", type=int, default=1_000, help="at least 20")
    parser.add_argument("--consoles", type=int, default=100, help="at least 20")
    parser.add_argument("--repeats", type=int, default=21, help="of each request")
    parser.add_argument("--rounds", type=int, default=3, help="of the slow operations")
    parser.add_argument("--seconds", type=float, default=20, help="for which the consoles are open")
    args = parser.parse_args()
    # So that its processes and gigabytes go, too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    # The workers need three descriptors each.
    most = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    full = Size(args.jobs, args.workers, args.consoles)
    usual = Size(full.jobs // FACTOR, full.workers // FACTOR, full.consoles // FACTOR)
    with tempfile.TemporaryDirectory(prefix="cohort-scale.") as folder:
        real = history.Cluster(str(args.cluster), Path(folder))
        with real.up():
            samples = real.samples()
        compare(*(measure(args, Path(folder), size, samples) for size in (usual, full)))
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
