"""Generates a long job history, and the list queries that are measured on it."""

import base64
import json
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from harness import rpc
from harness.cluster import Cluster, Process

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
METRICS_SCRIPT = """
import json, os
with open(os.environ["CLUSTER_METRICS_FILE"], "a") as file:
    for step in range(1000):
        print(json.dumps({"step": step, **{f"m{n}": (n + 1) / (step + 1) for n in range(20)}}), file=file)
"""
BEGIN_MS = 1_750_000_000_000
MAX_PAGE_MS = 50
INDEX_BUILT_PATTERN = r"the index has all archived records.*seconds=([\d.]+)"
# Each query is (title, filter conditions, sort order).
LIST_QUERIES: list[tuple[str, Conditions, str]] = [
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
JOB_METRICS = ["metrics.train:accuracy", "metrics.train:loss"]
RUN_METRICS = [f"metrics.m{number}" for number in range(20)]


def generate_history(count: int) -> Iterator[Json]:
    """Yields the fields that vary between the generated records."""
    uniform = random.Random(1).random
    for number in range(count):
        # 5 % of the records, from the middle on, are commands (`cluster run`). The rest are jobs.
        is_command = count // 2 <= number < count // 2 + count // 20
        name = f"{'run' if is_command else 'sweep'}{number}"
        created_ms = BEGIN_MS + number * 60_000
        state_draw = uniform()
        learning_rate = (0.1, 0.03, 0.01, 0.003, 0.001)[int(uniform() * 5)]
        entry = {
            "kind": "command" if is_command else "job",
            "name": name,
            "text": name,
            "number": number,
            "user": f"user{int(uniform() * 20)}",
            "tags.team": f"team{int(uniform() * 10)}",
            "state": "succeeded"
            if state_draw < 0.9
            else "failed"
            if state_draw < 0.97
            else "stopped",
            "created": created_ms,
            "ended": created_ms + int(uniform() * 3_600_000),
            "hyperparameters.lr" if is_command else "hyperparameters.learning_rate": learning_rate,
            "width": 64 << int(uniform() * 4),
        }
        for metric in RUN_METRICS if is_command else JOB_METRICS:
            entry[metric] = uniform()
        yield entry


def build_template(kind: str, record: Json) -> str:
    """Returns a `%` template for two input lines of `cluster bench archive`: the record, and the entry that maps
    its name to it.
    """
    record = json.loads(json.dumps(record))
    spec = record["spec"]
    status = record["status"]
    # `<field>` is a placeholder for a string, and `#<field>` for a number.
    record.update(id="<name>", name="<name>", owner="<user>", tags={"team": "<tags.team>"})
    spec["name"] = "<name>"
    status.update(phase="<state>", submitted_ms="#<created>", ended_ms="#<ended>")

    if kind == "command":
        spec["argv"] = ["python", "train.py", "--lr", "<hyperparameters.lr>", "--seed", "<number>"]
        # `name[8:]` drops the `metrics.` prefix.
        status["metrics"] = {name[8:]: f"#<{name}>" for name in RUN_METRICS}
    else:
        learning_rate = "#<hyperparameters.learning_rate>"
        spec["hyperparameters"].update(learning_rate=learning_rate, width="#<width>")
        status["model"]["metrics"] = {name[8:]: f"#<{name}>" for name in JOB_METRICS}

    name = {"newest": "<name>", "versions": 1}
    lines = [
        {"kind": kind, "id": "<name>", "version": 1, "record": record},
        {"kind": "name", "id": f"{kind}/<name>", "version": 1, "record": name},
    ]

    text = "".join(json.dumps(line, separators=(",", ":")) + "\n" for line in lines)
    text = re.sub(r'"#(<[\w.:]+>)"', r"\1", text.replace("%", "%%"))
    return re.sub(r"<([\w.:]+)>", r"%(\1)s", text)


def fill_archive(command: list[str], samples: Json, history: Iterable[Json]) -> None:
    """Archives copies of `samples` in a stopped cluster. `command` is the binary with its global flags."""
    templates = {kind: build_template(kind, record) for kind, record in samples.items()}
    cli_args = [*command, "bench", "archive"]
    with subprocess.Popen(
        cli_args, stdin=subprocess.PIPE, bufsize=1 << 20, pipesize=1 << 20
    ) as child:
        assert child.stdin
        child.stdin.writelines((templates[entry["kind"]] % entry).encode() for entry in history)
    assert child.returncode == 0


def build_page_queries(
    client: rpc.Client, count: int, conditions: Conditions, order: str
) -> list[Json]:
    """Returns the query for the first page and, if there are more pages, one for a page deep in the list."""

    def build_query(conditions: Conditions, limit: int) -> Json:
        names = ["field", "operator", "value"]
        return {
            "kinds": ["job", "command"],
            "filter": [dict(zip(names, condition, strict=True)) for condition in conditions],
            "order": order.lstrip("-"),
            "descending": order.startswith("-"),
            "limit": limit,
        }

    first_page = build_query(conditions, 100)
    if not (first_cursor := rpc.execute([client], "query", **first_page)["cursor"]):
        return [first_page]

    # Reaching a deep page by paging would take minutes, so build a cursor that points to the middle of the history.
    middle = [f"sweep{count // 2 - 1}", f"run{count // 2}"]
    middle_cursor = rpc.execute([client], "query", **build_query([("name", "in", middle)], 1))[
        "cursor"
    ]
    cursor = json.dumps(decode_cursor(first_cursor)[:1] + decode_cursor(middle_cursor)[1:]).encode()
    return [
        first_page,
        {**first_page, "cursor": base64.urlsafe_b64encode(cursor).decode().rstrip("=")},
    ]


def decode_cursor(cursor: str) -> list[Any]:
    """Decodes a cursor into its list identifier and its record's sort value, time, ID and kind."""
    return list(json.loads(base64.urlsafe_b64decode(cursor + "==")))


def wait_for_logged_number(log: Path, pattern: str, seconds: float = 600) -> float:
    """Waits for `pattern` to appear in the log, and returns the number captured by its last match."""
    deadline = time.monotonic() + seconds
    while not (matches := re.findall(pattern, log.read_text())):
        assert time.monotonic() < deadline, f"no `{pattern}` in:\n{log.read_text()[-2000:]}"
        time.sleep(0.2)
    return float(matches[-1])


class HistoryCluster(Cluster):
    """A single-process cluster that takes frequent snapshots and logs their sizes."""

    stop_signal = signal.SIGINT

    def __init__(self, binary: str, folder: Path):
        self.dir = folder / "cluster"
        self.log = folder / "up.log"
        super().__init__(binary, folder, "--dir", str(self.dir))
        (folder / "cluster.toml").write_text("[coordinator]\nsnapshot_entries = 8\n")
        self.config = ["--config", str(folder / "cluster.toml")]

    def start_local(self, *args: str, **popen_options: Any) -> Process:
        env = dict(
            os.environ,
            NO_COLOR="1",
            COHORT_LOG="coordinator=info,coordinator::raft_node::driver=debug",
        )
        with self.log.open("w") as log:
            process = super().start_local(
                *self.config, "--slots=1", *args, stderr=log, env=env, **popen_options
            )

        client_config = json.loads((self.dir / "client.json").read_text())
        token = Path(client_config["token_file"]).read_text().strip()
        files = [Path(client_config["tls"][name]) for name in ["ca", "key", "certificate"]]
        self.client = rpc.Client(client_config["coordinators"][0], files, token)
        return process

    def samples(self) -> Json:
        """Runs the job `sample` and the command `curve`, and returns their records by kind."""
        (self.folder / "text.txt").write_text("to be or not to be, that is the question\n" * 50)
        (self.folder / "job.toml").write_text(JOB)
        self.run("submit", "job.toml", "--follow")
        self.run("run", "--name", "curve", "--", sys.executable, "-c", METRICS_SCRIPT)

        names = {"job": "sample", "command": "curve"}
        records = {kind: json.loads(self.run("get", kind, names[kind], "--json")) for kind in names}
        for record in records.values():
            del record["kind"], record["state"]
        return records

    def snapshot_bytes(self) -> int:
        # Write enough Raft entries to trigger a snapshot.
        for number in range(10):
            self.run("tag", "sample", f"round={number}")
        return int(wait_for_logged_number(self.log, r"created a snapshot.*bytes=(\d+)"))


def time_call(work: Callable[[], object]) -> float:
    started_at = time.perf_counter()
    work()
    return time.perf_counter() - started_at


def peak_mib(pid: int) -> int:
    return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())[0]) >> 10


def index_files(folder: Path) -> list[Path]:
    return list(folder.glob("raft/*/index.sqlite*"))
