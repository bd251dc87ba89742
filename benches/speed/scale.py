#!/usr/bin/env python3
# /// script
# dependencies = ["grpcio"]
# ///
"""Runs the same operations on a typical cluster and on one ten times larger, and compares how they scale.

Usage: uv run benches/speed/scale.py CLUSTER [--only PART...] [--jobs 2000000] [--workers 1000] [--consoles 100]

The flags set the larger size. A single coordinator gets the finished jobs from `history.py` and the simulated
workers from `fleet.py`. Each worker runs the replica of one endpoint, and every ten endpoints share a model. The
operations are timed one after another, and then simulated consoles refresh their pages as browsers do.

Leader failover is measured on three separate coordinators with the same workers and endpoints. These have no
history, which can only be loaded into a single coordinator.

An operation's work grows tenfold if it touches all records, workers or endpoints, as filtering and sorting do, and
is constant otherwise. An operation fails if its median grows more than twice as much as its work. A list page must
take at most 50 ms. With all consoles open, the overview must take at most 200 ms, and other calls at most twice as
long as without them. The part `consoles` measures only that.

The parts `deployment` and `groups` deploy all endpoints and create model groups on new clusters, at both sizes in turns.
Ten times as many must take at most twelve times as long.
"""

import argparse
import http.client
import os
import re
import resource
import signal
import statistics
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

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness import fleet, job_history, rpc
from harness.cluster import Cluster
from harness.job_history import Json, time_call
from harness.tls import write_tls_configs

SCALE_FACTOR = 10
# How much more than its work an operation's cost may grow. This allows for noise, cache effects and deeper trees.
GROWTH_TOLERANCE = 2
# Maps each console page to the factor by which its work grows.
PAGE_WORK_GROWTH = {
    "/": SCALE_FACTOR,
    "/runs": 1,
    "/runs/sweep7": 1,
    "/records/endpoint": 1,
    "/records/endpoint/e0": 1,
    "/queue": 1,
}
REFRESH_SECONDS = 2
ENDPOINTS_PER_MODEL = 10
CREATING_THREADS = 4
MAX_CREATION_GROWTH = 12
MAX_OVERVIEW_MS = 200
MAX_SLOWDOWN_BY_CONSOLES = 2
OVERVIEW_WITH_CONSOLES = "with consoles: an update of `/`"
WITHOUT_CONSOLES = "without consoles: "


@dataclass
class ClusterSize:
    jobs: int
    workers: int
    consoles: int


@dataclass
class Measurement:
    values: list[float]
    unit: str
    # Factor by which the work grows from the baseline size to the full size.
    work: int
    at_most: float | None


class MeasurementTable(dict[str, Measurement]):
    def add(
        self, name: str, values: list[float], unit: str, work: int, at_most: float | None = None
    ) -> None:
        """Prints and stores a measurement. Times are passed in seconds and converted to `unit`."""
        values = [value * {"ms": 1e3, "µs": 1e6}.get(unit, 1) for value in values]
        print(f"  {name}: {results.format_spread(values)} {unit}", flush=True)
        self[name] = Measurement(values, unit, work, at_most)


def wait_until(description: str, condition: Callable[[], object], pause: float = 0.001) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"waited two minutes for {description}")
        time.sleep(pause)


def cpu_seconds(pid: int) -> float:
    # Build the process's CPU clock id, as `clock_getcpuclockid` does.
    return time.clock_gettime(~pid << 3 | 2)


class FleetCluster(Cluster):
    """Coordinators with simulated workers."""

    def __init__(self, program: Path, home: Path, nodes: int, stack: ExitStack):
        super().__init__(program, home, "--config", str(home / "n1.toml"))
        stack.enter_context(self)
        self.stack = stack
        home.mkdir()
        write_tls_configs(program, home)
        if nodes == 1:
            # Remove coordinators 2 and 3 from the member list.
            path = home / "n1.toml"
            path.write_text(re.sub(r", \{ node = [23],.*?\}", "", path.read_text()))

        self.config = tomllib.loads((home / "n1.toml").read_text())
        self.addresses = [member["address"] for member in self.config["coordinator"]["members"]]
        self.token = (home / "tls/token").read_text().strip()
        self.files = [home / "tls" / name for name in ["ca.pem", "host.key", "host.pem"]]
        self.clients = [rpc.Client(address, self.files, self.token) for address in self.addresses]

    def start(self, node: int) -> None:
        env = self.env | {"NO_COLOR": "1", "COHORT_LOG": "warn,coordinator::archive=info"}
        command = [self.program, "--config", f"n{node}.toml", "coordinator"]
        self.spawn(node, command, "output.log", env=env)

    def execute(self, command: str, **fields: Any) -> Any:
        return rpc.execute(self.clients, command, **fields)

    def wait(self, kind: str, name: str, phase: str) -> None:
        def has_reached_phase() -> bool:
            return bool(
                self.execute("get", kind=kind, id=name)["record"]["status"]["phase"] == phase
            )

        wait_until(f"{kind} `{name}` to be {phase}", has_reached_phase)

    def deploy(self, model_by_endpoint: dict[str, int]) -> None:
        """Deploys the endpoints, and waits until all of them run."""

        def deploy_one(name: str, model: int) -> None:
            edit = {"deploy": {"model": f"{fleet.MODEL}{model}:1", "listen": "0.0.0.0:0"}}
            self.execute("apply", kind="endpoint", name=name, spec={"edit": edit})

        with ThreadPoolExecutor(CREATING_THREADS) as pool:
            list(pool.map(deploy_one, model_by_endpoint, model_by_endpoint.values()))

        # Only one thread polls, because the polls take CPU time from the coordinator.
        for name in model_by_endpoint:
            self.wait("endpoint", name, "running")

    def populate(self, workers: int, job: Json) -> float:
        """Starts the workers and deploys one endpoint per worker. Returns the deployment time in seconds."""
        cluster_id = self.config["cluster"]["id"]
        model = job["status"]["model"]
        fleet_config = fleet.FleetConfig(
            workers, cluster_id, self.addresses, self.token, self.files, model
        )
        self.fleet, self.workers = (
            self.stack.enter_context(fleet.running_fleet(fleet_config)),
            workers,
        )
        self.attached(0)

        models = {f"e{number}": number // ENDPOINTS_PER_MODEL for number in range(workers)}
        for number in set(models.values()):
            self.execute("submit", spec={**job["spec"], "name": f"{fleet.MODEL}{number}"})
            self.wait("job", f"{fleet.MODEL}{number}", "succeeded")

        return time_call(lambda: self.deploy(models))

    def create_model_groups(self, count: int) -> float:
        """Returns the seconds that it took."""

        def create(number: int) -> None:
            self.execute("apply", kind="model-group", name=f"g{number}", spec={})

        with ThreadPoolExecutor(CREATING_THREADS) as pool:
            return time_call(lambda: list(pool.map(create, range(count))))

    def attached(self, previous_sessions: int) -> None:
        """Waits until each worker has a new session."""

        def all_attached() -> bool:
            counts = self.fleet.counts()
            # All workers are attached, and at least as many new sessions have been opened.
            return counts.attached == self.workers <= counts.sessions - previous_sessions

        wait_until("all workers to attach", all_attached, 0.02)

    @contextmanager
    def undisturbed(self, description: str, expected_sessions: int) -> Iterator[None]:
        """Checks that the workers open exactly `expected_sessions` new sessions during the block, and that no replica
        restarts.
        """
        before = self.fleet.counts()
        yield

        # Wait longer than a lease, so that any expiry shows.
        time.sleep(3)
        after = self.fleet.counts()
        extra_sessions = after.sessions - before.sessions - expected_sessions
        restarted_replicas = after.replicas_started - before.replicas_started
        name = f"{self.workers:,} workers keep their leases and replicas {description}"
        details = f" ({extra_sessions} further sessions, {restarted_replicas} replicas started)"
        is_stable = (extra_sessions, restarted_replicas, after.kills) == (0, 0, before.kills)
        results.check(name + ("" if is_stable else details), is_stable)


class Browser:
    """One connection to the HTTP port."""

    def __init__(self, link: str, token: str):
        address = urlsplit(link)
        self.connection = http.client.HTTPConnection(address.netloc, timeout=60)
        self.token = token
        self.connection.request("GET", f"{address.path}?{address.query}")
        with self.connection.getresponse() as response:
            response.read()
            self.cookie = response.headers["set-cookie"].split(";")[0]

    def send(self, path: str, body: bytes | None, headers: dict[str, str]) -> float:
        started_at = time.perf_counter()
        self.connection.request("POST" if body else "GET", path, body, headers)
        with self.connection.getresponse() as response:
            text = response.read()
            assert response.status == 200, f"{path}: {response.status} {text[-1000:]!r}"
        return time.perf_counter() - started_at

    def load(self, path: str) -> float:
        return self.send(path, None, {"cookie": self.cookie})

    def predict(self, endpoint: str) -> float:
        headers = {"authorization": f"Bearer {self.token}", "content-type": "application/json"}
        return self.send(f"/endpoints/{endpoint}/invocations", b"[[1]]", headers)


def measure_lists(table: MeasurementTable, client: rpc.Client, jobs: int, repeats: int) -> None:
    for title, conditions, order in job_history.LIST_QUERIES:
        work_growth = SCALE_FACTOR if conditions or order != "-created" else 1
        queries = job_history.build_page_queries(client, jobs, conditions, order)
        page_times = [
            [client.execute_timed("query", **query)[0] for _ in range(repeats)] for query in queries
        ]
        slowest_times = max(page_times, key=statistics.median)
        table.add(f"page: {title}", slowest_times, "ms", work_growth, job_history.MAX_PAGE_MS)

    times = [
        client.execute_timed("query", kinds=["endpoint"], limit=100)[0] for _ in range(repeats)
    ]
    table.add("page: endpoints", times, "ms", 1, job_history.MAX_PAGE_MS)
    table.add(
        "list all workers",
        [client.execute_timed("workers")[0] for _ in range(repeats)],
        "ms",
        SCALE_FACTOR,
    )


def measure_commands(
    table: MeasurementTable, cluster: FleetCluster, size: ClusterSize, job: Json, repeats: int
) -> None:
    client = cluster.clients[0]
    times = dict[str, list[float]]()

    def record_time(name: str, seconds: float) -> None:
        times.setdefault(name, []).append(seconds)

    def time_transition(name: str, phase: str, command: str, /, **fields: Any) -> None:
        started_at = time.perf_counter()
        record_time(f"{command} a job", client.execute_timed(command, **fields)[0])
        cluster.wait("job", name, phase)
        record_time(f"the same, until it is {phase}", time.perf_counter() - started_at)

    for repetition in range(repeats):
        finished_job = f"sweep{size.jobs // 2 * repetition // repeats}"
        name = f"new{repetition}"
        record_time("get an ended job", client.execute_timed("get", kind="job", id=finished_job)[0])
        record_time(
            "tag it",
            client.execute_timed("tag", kind="job", name=finished_job, set={"a": "b"}, remove=[])[
                0
            ],
        )
        time_transition(name, "running", "submit", spec={**job["spec"], "name": name})
        time_transition(name, "stopped", "stop", kind="job", name=name)

        # Each worker has room for one replica, so stop an endpoint before deploying another.
        previous_endpoint = f"again{repetition - 1}" if repetition else f"e{size.workers - 1}"
        cluster.execute("stop", kind="endpoint", name=previous_endpoint)
        cluster.wait("replicas", previous_endpoint, "stopped")
        started_at = time.perf_counter()
        cluster.deploy({f"again{repetition}": 0})
        record_time("deploy, until it serves", time.perf_counter() - started_at)

    for name, seconds in times.items():
        table.add(name, seconds, "ms", 1)


def measure_heartbeats(table: MeasurementTable, cluster: FleetCluster, rounds: int) -> None:
    pid = cluster.processes[1].pid
    costs = []
    for _ in range(rounds):
        cpu_before = cpu_seconds(pid)
        heartbeats_before = cluster.fleet.counts().heartbeats
        time.sleep(2)
        costs.append(
            (cpu_seconds(pid) - cpu_before)
            / (cluster.fleet.counts().heartbeats - heartbeats_before)
        )
    table.add("CPU time at rest, for each heartbeat", costs, "µs", 1)


def measure_http(
    table: MeasurementTable, cluster: FleetCluster, size: ClusterSize, repeats: int
) -> None:
    browser = Browser(cluster.run_json("console")["link"], cluster.token)
    names = [f"e{n}" for n in range(size.workers - 1)]
    # The first request to each replica opens a connection.
    for name in names:
        browser.predict(name)
    table.add("predict, at each endpoint in turn", list(map(browser.predict, names)), "ms", 1)
    for path, work_growth in PAGE_WORK_GROWTH.items():
        table.add(
            f"console: `{path}`", [browser.load(path) for _ in range(repeats)], "ms", work_growth
        )


@contextmanager
def open_consoles(cluster: FleetCluster, count: int) -> Iterator[dict[str, list[float]]]:
    """Refreshes `count` pages during the block. Yields the seconds of each path's updates."""
    link = cluster.run_json("console")["link"]
    stop_event = threading.Event()
    updates = {path: list[float]() for path in PAGE_WORK_GROWTH}

    def refresh_console(number: int) -> None:
        browser = Browser(link, cluster.token)
        path = list(PAGE_WORK_GROWTH)[number % len(PAGE_WORK_GROWTH)]
        pause = REFRESH_SECONDS * number / count
        while not stop_event.wait(pause):
            updates[path].append(elapsed := browser.load(path))
            # Back off as `console.js` does.
            pause = min(max(REFRESH_SECONDS, 4 * elapsed), 15)

    with ThreadPoolExecutor(count) as pool:
        consoles = [pool.submit(refresh_console, number) for number in range(count)]
        try:
            yield updates
        finally:
            stop_event.set()
    for console in consoles:
        console.result()


def time_other_calls(cluster: FleetCluster, seconds: float) -> dict[str, float]:
    """Makes a few kinds of call ten times a second, and returns the median seconds of each."""
    browser = Browser(cluster.run_json("console")["link"], cluster.token)
    client = cluster.clients[0]
    newest_jobs: Json = {"kinds": ["job"], "descending": True, "limit": 100}

    def change_tag() -> float:
        # This also gives the consoles a change to show.
        tags = {"time": str(time.time())}
        return client.execute_timed("tag", kind="job", name="sweep7", set=tags, remove=[])[0]

    calls = {
        "a page of the newest jobs": lambda: client.execute_timed("query", **newest_jobs)[0],
        "predict": lambda: browser.predict("e0"),
        "tag a job": change_tag,
    }
    times = {name: list[float]() for name in calls}
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        for name, call in calls.items():
            times[name].append(call())
        time.sleep(0.1)
    return {name: statistics.median(values) for name, values in times.items()}


def measure_consoles(
    table: MeasurementTable, cluster: FleetCluster, size: ClusterSize, args: argparse.Namespace
) -> None:
    """Times other calls without and with the consoles, in turns."""
    usual_rounds = []
    busy_rounds = []
    overview_times = []
    other_page_times = []
    cores = []
    pid = cluster.processes[1].pid
    with cluster.undisturbed("next to the consoles", 0):
        for _ in range(args.rounds):
            usual_rounds.append(time_other_calls(cluster, args.seconds))

            cpu_before = cpu_seconds(pid)
            with open_consoles(cluster, size.consoles) as updates:
                busy_rounds.append(time_other_calls(cluster, args.seconds))
            cores.append((cpu_seconds(pid) - cpu_before) / args.seconds)
            overview_times += updates.pop("/")
            other_page_times += [elapsed for times in updates.values() for elapsed in times]

    table.add(OVERVIEW_WITH_CONSOLES, overview_times, "ms", SCALE_FACTOR)
    table.add("with consoles: an update of another page", other_page_times, "ms", 1)
    table.add("with consoles: CPU time", cores, "cores", SCALE_FACTOR)
    for name in usual_rounds[0]:
        limit = job_history.MAX_PAGE_MS if name.startswith("a page") else None
        table.add(f"{WITHOUT_CONSOLES}{name}", [it[name] for it in usual_rounds], "ms", 1)
        table.add(f"with consoles: {name}", [it[name] for it in busy_rounds], "ms", 1, limit)


def report_consoles(table: MeasurementTable, consoles: int) -> None:
    overview_times = table[OVERVIEW_WITH_CONSOLES].values
    results.figure(
        f"the overview, with {consoles} consoles", overview_times, "ms", at_most=MAX_OVERVIEW_MS
    )

    prefixed_names = (it for it in table if it.startswith(WITHOUT_CONSOLES))
    for name in (it.removeprefix(WITHOUT_CONSOLES) for it in prefixed_names):
        usual_times = table[f"{WITHOUT_CONSOLES}{name}"].values
        busy_times = table[f"with consoles: {name}"].values
        results.figure(
            f"{name}, slowdown by {consoles} consoles",
            [busy / usual for usual, busy in zip(usual_times, busy_times, strict=True)],
            "×",
            at_most=MAX_SLOWDOWN_BY_CONSOLES,
            note=f"usually {results.format_spread(usual_times)} ms",
        )


def measure_leader_recovery(
    table: MeasurementTable, cluster: FleetCluster, description: str, rounds: int
) -> None:
    """Kills the leader. If it is the only coordinator, it is started again at once."""
    first_page_times = []
    reattach_times = []
    is_single_node = len(cluster.addresses) == 1
    with cluster.undisturbed(f"through {description}", rounds * cluster.workers):
        for _ in range(rounds):
            node = cluster.run_json("status")["leader"]
            sessions = cluster.fleet.counts().sessions
            cluster.kill(node)
            started_at = time.perf_counter()
            if is_single_node:
                cluster.start(node)
            cluster.execute("query", kinds=["job"], descending=True, limit=100)
            first_page_times.append(time.perf_counter() - started_at)
            cluster.attached(sessions)
            reattach_times.append(time.perf_counter() - started_at)
            if not is_single_node:
                cluster.start(node)
            time.sleep(3)

    # The work grows because Raft holds ten times as many records.
    table.add(f"{description}, until the first page", first_page_times, "s", SCALE_FACTOR)
    table.add(f"{description}, until all workers are back", reattach_times, "s", SCALE_FACTOR)


@contextmanager
def new_cluster(program: Path, home: Path, nodes: int) -> Iterator[FleetCluster]:
    """Yields a cluster whose coordinators are not started yet."""
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(dir=home))
        yield FleetCluster(program, Path(folder) / "cluster", nodes, stack)


def start_with_history(cluster: FleetCluster, samples: Json, jobs: int) -> float:
    """Starts a single coordinator, and returns the seconds in which it built its index."""
    command = [*cluster.base_command, "--dir", str(cluster.folder / "n1")]
    job_history.fill_archive(command, samples, job_history.generate_history(jobs))
    print("  the history is generated", flush=True)

    cluster.start(1)
    log = cluster.folder / "output.log"
    return job_history.wait_for_logged_number(log, job_history.INDEX_BUILT_PATTERN)


def measure_operations(
    args: argparse.Namespace, home: Path, size: ClusterSize, samples: Json
) -> MeasurementTable:
    print(
        f"\n{size.jobs:,} ended jobs, {size.workers:,} workers and endpoints, {size.consoles} consoles"
    )
    table = MeasurementTable()
    job = samples["job"]
    with new_cluster(args.cluster, home, 1) as cluster:
        index_seconds = start_with_history(cluster, samples, size.jobs)
        table.add("building the index", [index_seconds], "s", SCALE_FACTOR)
        index_files = job_history.index_files(cluster.folder / "n1")
        index_bytes = sum(file.stat().st_size for file in index_files)
        table.add("size of the index", [index_bytes / 2**20], "MiB", SCALE_FACTOR)

        cluster.populate(size.workers, job)
        measure_heartbeats(table, cluster, args.rounds)
        measure_lists(table, cluster.clients[0], size.jobs, args.repeats)
        measure_commands(table, cluster, size, job, args.repeats)
        measure_http(table, cluster, size, args.repeats)
        measure_consoles(table, cluster, size, args)
        table.add(
            "peak memory", [job_history.peak_mib(cluster.processes[1].pid)], "MiB", SCALE_FACTOR
        )
        measure_leader_recovery(table, cluster, "a restart", args.rounds)

    with new_cluster(args.cluster, home, 3) as cluster:
        for node in 1, 2, 3:
            cluster.start(node)
        cluster.populate(size.workers, job)
        measure_leader_recovery(table, cluster, "a new leader", args.rounds)
    return table


def measure_only_consoles(
    args: argparse.Namespace, home: Path, size: ClusterSize, samples: Json
) -> MeasurementTable:
    table = MeasurementTable()
    with new_cluster(args.cluster, home, 1) as cluster:
        start_with_history(cluster, samples, size.jobs)
        cluster.populate(size.workers, samples["job"])
        measure_consoles(table, cluster, size, args)
    return table


def compare_creation(
    args: argparse.Namespace,
    home: Path,
    name: str,
    count: int,
    create: Callable[[FleetCluster, int], float],
) -> None:
    """Times `create` with a tenth of `count` and with all of it, in turns."""

    def time_on_new_cluster(size: int) -> float:
        with new_cluster(args.cluster, home, 1) as cluster:
            cluster.start(1)
            # This waits for the election.
            cluster.execute("workers")
            return create(cluster, size)

    small_count = count // SCALE_FACTOR
    rounds = [
        (time_on_new_cluster(small_count), time_on_new_cluster(count)) for _ in range(args.rounds)
    ]
    small_times, large_times = map(results.format_spread, zip(*rounds, strict=True))
    results.figure(
        f"{name}, {count:,} against {small_count:,}",
        [large / small for small, large in rounds],
        "×",
        at_most=MAX_CREATION_GROWTH,
        note=f"{large_times} against {small_times} s",
    )


def compare(baseline: MeasurementTable, full: MeasurementTable) -> None:
    print("\nThe growth of each median, from the usual size to the full one:")
    relative_growth = {}
    for name, after in full.items():
        medians = [statistics.median(measurement.values) for measurement in (baseline[name], after)]
        note = f"{' to '.join(map(results.format_number, medians))} {after.unit}; its work grows {after.work}×"
        relative_growth[name] = medians[1] / medians[0] / after.work
        results.figure(
            name, medians[1] / medians[0], "×", at_most=GROWTH_TOLERANCE * after.work, note=note
        )

    pages = {name: it for name, it in full.items() if it.at_most}
    slowest = max(pages, key=lambda name: statistics.median(pages[name].values))
    results.figure(
        "the slowest page",
        pages[slowest].values,
        "ms",
        at_most=pages[slowest].at_most,
        note=slowest,
    )
    print(
        "Beside its work, this grows most:",
        max(relative_growth, key=lambda name: relative_growth[name]),
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cluster", type=lambda path: Path(path).resolve(), help="the program")
    parser.add_argument("--jobs", type=int, default=2_000_000, help="at least 10,000")
    parser.add_argument("--workers", type=int, default=1_000, help="at least 20")
    parser.add_argument("--consoles", type=int, default=100, help="at least 20")
    parser.add_argument("--groups", type=int, default=40_000, help="model groups; at least 10")
    parser.add_argument(
        "--only",
        nargs="+",
        choices=["operations", "consoles", "deployment", "groups"],
        default=["operations", "deployment", "groups"],
    )
    parser.add_argument("--repeats", type=int, default=21, help="of each request")
    parser.add_argument("--rounds", type=int, default=3, help="of the slow operations")
    parser.add_argument("--seconds", type=float, default=8, help="of each turn with consoles")
    args = parser.parse_args()

    # Exit cleanly on SIGTERM, so that child processes and gigabytes of data are removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    # The workers need three descriptors each.
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))

    full = ClusterSize(args.jobs, args.workers, args.consoles)
    baseline = ClusterSize(
        full.jobs // SCALE_FACTOR, full.workers // SCALE_FACTOR, full.consoles // SCALE_FACTOR
    )
    with tempfile.TemporaryDirectory(prefix="cohort-scale.") as folder:
        home = Path(folder)
        sample_cluster = job_history.HistoryCluster(str(args.cluster), home)
        with sample_cluster.up():
            samples = sample_cluster.samples()

        def deploy(cluster: FleetCluster, count: int) -> float:
            return cluster.populate(count, samples["job"])

        if "operations" in args.only:
            tables = [measure_operations(args, home, size, samples) for size in (baseline, full)]
            compare(*tables)
            report_consoles(tables[1], full.consoles)
        elif "consoles" in args.only:
            report_consoles(measure_only_consoles(args, home, full, samples), full.consoles)

        if "deployment" in args.only:
            compare_creation(args, home, "deploying endpoints", full.workers, deploy)
        if "groups" in args.only:
            create_groups = FleetCluster.create_model_groups
            compare_creation(args, home, "creating model groups", args.groups, create_groups)
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
