#!/usr/bin/env python3
# /// script
# dependencies = ["grpcio"]
# ///
"""Gives a cluster a long history, and measures lists, curves, the snapshot, memory and the rebuilding of the index.

Usage: uv run benches/history.py CLUSTER [--jobs 200000] [--rounds 3]

The records are copies of one real job and one real command with other names, times, states, hyperparameters and metrics.
One in twenty is a command with 20 metrics; these are in the middle of the history, so that no list finds them at its
beginning. Fifty of them have 1,000 points in each metric. A page has 100 records, and is timed from the gRPC request to the
last byte of the answer. Each page is compared with a plain filter and sort.
"""

import argparse
import base64
import json
import operator
import os
import random
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import results
import rpc

Json = dict[str, Any]
Conditions = list[tuple[str, str, Any]]

JOB = """
name = "sample"
algorithm = "transformer"
channels.train.uri = "file://text.txt"
hyperparameters = { layers = 1, width = 16, heads = 1, sequence_length = 16 }
batch = { global = 4, lanes = 1 }
stop.max_steps = 3
"""
PROGRAM = """
import json, os
with open(os.environ["CLUSTER_METRICS_FILE"], "a") as file:
    for step in range(1000):
        print(json.dumps({"step": step, **{f"m{n}": (n + 1) / (step + 1) for n in range(20)}}), file=file)
"""
BEGIN_MS = 1_750_000_000_000
INDEX_SECONDS_MAX, INDEX_JOBS = 30, 200_000
PAGE_MS_MAX = 50
BUILT = r"the index has all archived records.*seconds=([\d.]+)"
# A title, the conditions and the order.
LISTS: list[tuple[str, Conditions, str]] = [
    ("newest", [], "-created"),
    ("by name", [], "name"),
    ("by state", [], "state"),
    ("failed, newest", [("state", "equal", "failed")], "-created"),
    ("by a metric of all jobs", [], "metrics.train:loss"),
    ("by a metric of few", [], "-metrics.m3"),
    (
        "metric > 0.9 and lr < 0.01, by metric",
        [("metrics.m3", "greater", 0.9), ("hyperparameters.lr", "less", 0.01)],
        "-metrics.m3",
    ),
    (
        "metric > 0.9 and lr < 0.01, newest",
        [("metrics.m3", "greater", 0.9), ("hyperparameters.lr", "less", 0.01)],
        "-created",
    ),
    ("metric > 0.1, by another metric", [("metrics.m3", "greater", 0.1)], "metrics.m7"),
    ("metric > 0.1, newest", [("metrics.m3", "greater", 0.1)], "-created"),
    (
        "tag and state, by loss",
        [("tags.team", "equal", "team7"), ("state", "equal", "succeeded")],
        "metrics.train:loss",
    ),
    (
        "user and two rates, by end",
        [("user", "equal", "user3"), ("hyperparameters.learning_rate", "in", [0.1, 0.01])],
        "-ended",
    ),
    ("one name", [("name", "equal", "sweep777")], "-created"),
    ("a rare text, newest", [("text", "contains", "SWEEP777")], "-created"),
    ("a text that none has", [("text", "contains", "777sweep")], "-created"),
    ("a text that most have, by loss", [("text", "contains", "sweep")], "metrics.train:loss"),
    ("loss > 0.1, by accuracy", [("metrics.train:loss", "greater", 0.1)], "metrics.train:accuracy"),
    (
        "all states excluded",
        [("state", "not-in", ["succeeded", "failed", "stopped"])],
        "-created",
    ),
]
OPERATORS: dict[str, Callable[[Any, Any], bool]] = {
    "equal": operator.eq,
    "greater": operator.gt,
    "less": operator.lt,
    "in": lambda own, values: own in values,
    "not-in": lambda own, values: own not in values,
    "contains": lambda own, part: part.lower() in own,
}
JOB_METRICS = ["metrics.train:accuracy", "metrics.train:loss"]
RUN_METRICS = [f"metrics.m{number}" for number in range(20)]


def facts(count: int) -> Iterator[Json]:
    """The fields in which the records differ."""
    draw = random.Random(1).random
    for number in range(count):
        is_run = count // 2 <= number < count // 2 + count // 20
        name, created = f"{'run' if is_run else 'sweep'}{number}", BEGIN_MS + number * 60_000
        luck, rate = draw(), (0.1, 0.03, 0.01, 0.003, 0.001)[int(draw() * 5)]
        fact = {
            "kind": "command" if is_run else "job",
            "name": name,
            "text": name,
            "number": number,
            "user": f"user{int(draw() * 20)}",
            "tags.team": f"team{int(draw() * 10)}",
            "state": "succeeded" if luck < 0.9 else "failed" if luck < 0.97 else "stopped",
            "created": created,
            "ended": created + int(draw() * 3_600_000),
            "hyperparameters.lr" if is_run else "hyperparameters.learning_rate": rate,
            "width": 64 << int(draw() * 4),
        }
        for metric in RUN_METRICS if is_run else JOB_METRICS:
            fact[metric] = draw()
        yield fact


def template(kind: str, record: Json) -> str:
    """The lines of `cluster bench archive` for a record and its name, to be filled with a fact by `%`."""
    record = json.loads(json.dumps(record))
    spec, status = record["spec"], record["status"]
    record.update(id="<name>", name="<name>", owner="<user>", tags={"team": "<tags.team>"})
    spec["name"] = "<name>"
    status.update(phase="<state>", submitted_ms="#<created>", ended_ms="#<ended>")
    if kind == "command":
        spec["argv"] = ["python", "train.py", "--lr", "<hyperparameters.lr>", "--seed", "<number>"]
        status["metrics"] = {name[8:]: f"#<{name}>" for name in RUN_METRICS}
    else:
        rate = "#<hyperparameters.learning_rate>"
        spec["hyperparameters"].update(learning_rate=rate, width="#<width>")
        status["model"]["metrics"] = {name[8:]: f"#<{name}>" for name in JOB_METRICS}
    name = {"newest": "<name>", "versions": 1}
    lines = [
        {"kind": kind, "id": "<name>", "version": 1, "record": record},
        {"kind": "name", "id": f"{kind}/<name>", "version": 1, "record": name},
    ]
    text = "".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines)
    text = re.sub(r'"#(<[\w.:]+>)"', r"\1", text.replace("%", "%%"))
    return re.sub(r"<([\w.:]+)>", r"%(\1)s", text)


def fill(command: list[str], samples: Json, facts: Iterable[Json]) -> None:
    """Archives copies of the `samples` in a stopped cluster. `command`: the program with its global flags."""
    templates = {kind: template(kind, record) for kind, record in samples.items()}
    words = [*command, "bench", "archive"]
    with subprocess.Popen(words, stdin=subprocess.PIPE, bufsize=1 << 20, pipesize=1 << 20) as child:
        assert child.stdin
        child.stdin.writelines((templates[fact["kind"]] % fact).encode() for fact in facts)
    assert child.returncode == 0


def queries(client: rpc.Client, count: int, conditions: Conditions, order: str) -> list[Json]:
    """Those of the first page, and of a page far into the list if it has several."""

    def query(conditions: Conditions, limit: int) -> Json:
        names = ["field", "operator", "value"]
        return {
            "kinds": ["job", "command"],
            "filter": [dict(zip(names, one, strict=True)) for one in conditions],
            "order": order.lstrip("-"),
            "descending": order.startswith("-"),
            "limit": limit,
        }

    first = query(conditions, 100)
    if not (own := rpc.execute([client], "query", **first)["cursor"]):
        return [first]
    # Reading all pages up to there would take minutes. So a cursor gets the place of a record in the middle of the history.
    middle = [f"sweep{count // 2 - 1}", f"run{count // 2}"]
    other = rpc.execute([client], "query", **query([("name", "in", middle)], 1))["cursor"]
    cursor = json.dumps(parts(own)[:1] + parts(other)[1:]).encode()
    return [first, {**first, "cursor": base64.urlsafe_b64encode(cursor).decode().rstrip("=")}]


def parts(cursor: str) -> list[Any]:
    """The list of a cursor, and its record's value, time, id and kind."""
    return list(json.loads(base64.urlsafe_b64decode(cursor + "==")))


def expected(history: list[Json], conditions: Conditions, order: str, query: Json) -> list[str]:
    field, is_descending = order.lstrip("-"), order.startswith("-")

    def place(fact: Json) -> tuple[Any, ...]:
        value = (fact["name"][0], fact["number"]) if field == "name" else fact.get(field, 0)
        return (field in fact) == is_descending, value, fact["created"]

    found = history
    if "cursor" in query:
        after = place(history[(parts(query["cursor"])[2] - BEGIN_MS) // 60_000])
        is_behind = operator.lt if is_descending else operator.gt
        found = [fact for fact in found if is_behind(place(fact), after)]
    for name, test, value in conditions:
        found = [fact for fact in found if name in fact and OPERATORS[test](fact[name], value)]
    return [fact["name"] for fact in sorted(found, key=place, reverse=is_descending)[:100]]


def logged(log: Path, pattern: str, seconds: float = 600) -> float:
    """Waits for a line in a log, and returns the number in the last such line."""
    deadline = time.monotonic() + seconds
    while not (found := re.findall(pattern, log.read_text())):
        assert time.monotonic() < deadline, f"no `{pattern}` in:\n{log.read_text()[-2000:]}"
        time.sleep(0.2)
    return float(found[-1])


class Cluster:
    def __init__(self, binary: str, folder: Path):
        self.folder, self.dir, self.log = folder, folder / "cluster", folder / "log"
        self.command = [binary, "--dir", str(self.dir)]
        (folder / "cluster.toml").write_text("[coordinator]\nsnapshot_entries = 8\n")
        self.config = ["--config", str(folder / "cluster.toml")]

    def ask(self, *words: str) -> str:
        done = subprocess.run(
            [*self.command, *words], cwd=self.folder, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    @contextmanager
    def up(self) -> Iterator[int]:
        """Runs the cluster, and yields the id of its process."""
        variables = dict(
            os.environ,
            NO_COLOR="1",
            COHORT_LOG="coordinator=info,coordinator::raft_node::driver=debug",
        )
        with self.log.open("w") as log:
            words = [*self.command, *self.config, "up", "--port=0", "--slots=1"]
            process = subprocess.Popen(words, stdout=subprocess.PIPE, stderr=log, env=variables)
        try:
            assert process.stdout and process.stdout.readline(), self.log.read_text()
            access = json.loads((self.dir / "client.json").read_text())
            token = Path(access["token_file"]).read_text().strip()
            files = [Path(access["tls"][name]) for name in ["ca", "key", "certificate"]]
            self.client = rpc.Client(access["coordinators"][0], files, token)
            yield process.pid
        finally:
            process.send_signal(signal.SIGINT)
            process.wait()

    def samples(self) -> Json:
        """Runs the job `sample` and the command `curve`, and returns their records by kind."""
        (self.folder / "text.txt").write_text("to be or not to be, that is the question\n" * 50)
        (self.folder / "job.toml").write_text(JOB)
        self.ask("submit", "job.toml", "--follow")
        self.ask("run", "--name", "curve", "--", sys.executable, "-c", PROGRAM)
        names = {"job": "sample", "command": "curve"}
        found = {kind: json.loads(self.ask("get", kind, names[kind], "--json")) for kind in names}
        for record in found.values():
            del record["kind"], record["state"]
        return found

    def snapshot_bytes(self) -> int:
        for number in range(10):
            self.ask("tag", "sample", f"round={number}")
        return int(logged(self.log, r"created a snapshot.*bytes=(\d+)"))


def timed(work: Callable[[], object]) -> float:
    begun = time.perf_counter()
    work()
    return time.perf_counter() - begun


def peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


def index_files(folder: Path) -> list[Path]:
    return list(folder.glob("raft/*/index.sqlite*"))


def measure_lists(client: rpc.Client, history: list[Json], repeats: int) -> None:
    times, wrong = dict[str, list[float]](), list[str]()
    for title, conditions, order in LISTS:
        both = queries(client, len(history), conditions, order)
        for depth, query in zip(["first page", "later page"], both, strict=False):
            pages, name = (
                [client.timed("query", **query) for _ in range(repeats)],
                f"{title}, {depth}",
            )
            times[name] = [seconds * 1e3 for seconds, _ in pages]
            print(f"  {name}: {results.spread(times[name])} ms", flush=True)
            ids = [one["record"]["id"] for one in pages[0][1]["records"]]
            if ids != expected(history, conditions, order, query):
                wrong.append(name)
    results.check("; ".join(["all pages have the right records", *wrong]), not wrong)
    slowest = max(times, key=lambda name: statistics.median(times[name]))
    results.figure("a page of the newest jobs", times["newest, first page"], "ms")
    results.figure("a search for a rare text", times["a rare text, newest, first page"], "ms")
    name = f"the slowest page of {len(LISTS)} filters and orders"
    results.figure(name, times[slowest], "ms", at_most=PAGE_MS_MAX, note=slowest)


def measure(binary: str, folder: Path, count: int, rounds: int, repeats: int) -> None:
    cluster, history = Cluster(binary, folder), list(facts(count))
    with cluster.up() as pid:
        samples = cluster.samples()
        bare_snapshot, bare_peak = cluster.snapshot_bytes(), peak_mib(pid)
    fill([*cluster.command, *cluster.config], samples, history)
    runs = [fact["name"] for fact in history if fact["kind"] == "command"]
    some, jobs = random.Random(2).sample(runs, 50), cluster.dir / "store" / "jobs"
    for run in some:
        shutil.copytree(jobs / "curve" / "metrics", jobs / run / "metrics", copy_function=os.link)

    builds, peaks, restarts = [], [], []
    for _ in range(rounds):
        for file in index_files(cluster.dir):
            file.unlink()
        with cluster.up() as pid:
            builds.append(logged(cluster.log, BUILT))
            peaks.append(peak_mib(pid))
        begun = time.perf_counter()
        with cluster.up():
            rpc.execute([cluster.client], "query", kinds=["job", "command"], limit=100)
            restarts.append(time.perf_counter() - begun)
    target = INDEX_SECONDS_MAX if count == INDEX_JOBS else None
    results.figure(f"rebuilding the index of {count:,} jobs", builds, "s", at_most=target)
    results.figure("peak memory meanwhile", peaks, "MiB", note=f"{bare_peak} MiB without a history")
    size = sum(file.stat().st_size for file in index_files(cluster.dir))
    results.figure("size of the index", size // count, "bytes a job")
    results.figure("from a restart to the first page", restarts, "s")

    with cluster.up():
        note = f"{bare_snapshot:,} bytes without a history"
        results.figure("Raft snapshot", cluster.snapshot_bytes(), "bytes", note=note)
        # Lists then have only the generated records.
        cluster.ask("delete", "sample", "curve")
        measure_lists(cluster.client, history, repeats)
        curves = ["metrics", *some, "--json"]
        for name, words in [
            ("`cluster status`", ["status"]),
            ("`cluster metrics`: 1 metric of 50 runs", [*curves, "-m", "m0", "--points", "200"]),
            ("the same, with all 1,000 points", [*curves, "-m", "m0", "--points", "all"]),
            ("all 20 metrics, with 200 points", [*curves, "--points", "200"]),
        ]:
            times = [timed(partial(cluster.ask, *words)) * 1e3 for _ in range(repeats)]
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
