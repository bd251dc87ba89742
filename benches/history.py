#!/usr/bin/env python3
# /// script
# dependencies = ["grpcio"]
# ///
"""Gives a cluster a long history, and measures lists, curves, the snapshot, memory and the rebuilding of the index.

Usage: uv run benches/history.py CLUSTER [--jobs 20000 200000]

The records are copies of one real job and one real command with other names, times, states, hyperparameters and metrics.
One in twenty is a command with 20 metrics of 1,000 points; these are in the middle of the history, so that no list finds
them at its beginning. A page has 100 records, and is timed from the gRPC request to the last byte of the answer.
"""

import argparse
import json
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
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import grpc

Json = dict[str, Any]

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
# A title, the conditions and the order.
LISTS: list[tuple[str, list[tuple[str, str, Any]], str]] = [
    ("newest", [], "-created"),
    ("by name", [], "name"),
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
]


def records(count: int, job: Json, command: Json) -> Iterator[Json]:
    """The lines of `cluster bench archive`. Each one is only valid until the next."""
    dice = random.Random(1)
    for number in range(count):
        is_run = count // 2 <= number < count // 2 + count // 20
        kind, record, name = (
            ("command", command, f"run{number}") if is_run else ("job", job, f"sweep{number}")
        )
        spec, status, rate = (
            record["spec"],
            record["status"],
            dice.choice([0.1, 0.03, 0.01, 0.003, 0.001]),
        )
        record.update(
            id=name,
            name=name,
            owner=f"user{dice.randrange(20)}",
            tags={"team": f"team{dice.randrange(10)}"},
        )
        spec["name"], created = name, BEGIN_MS + number * 60_000
        phase = dice.choices(["succeeded", "failed", "stopped"], [90, 7, 3])[0]
        status.update(
            phase=phase, submitted_ms=created, ended_ms=created + dice.randrange(3_600_000)
        )
        if is_run:
            spec["argv"] = ["python", "train.py", "--lr", str(rate), "--seed", str(number)]
            status["metrics"] = {f"m{n}": dice.random() for n in range(20)}
        else:
            spec["hyperparameters"].update(
                learning_rate=rate, width=dice.choice([64, 128, 256, 512])
            )
            status["model"]["metrics"] = {
                metric: dice.random() for metric in status["model"]["metrics"]
            }
        yield {"kind": kind, "id": name, "version": 1, "record": record}
        yield {
            "kind": "name",
            "id": f"{kind}/{name}",
            "version": 1,
            "record": {"newest": name, "versions": 1},
        }


def field(number: int, data: bytes) -> bytes:
    """A field of protobuf with less than 16 KiB."""
    return bytes([number << 3 | 2, len(data) & 127 | 128, len(data) >> 7]) + data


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
            self.token = Path(access["token_file"]).read_text().strip()
            options: list[tuple[str, object]] = [
                ("grpc.enable_http_proxy", 0),
                ("grpc.max_receive_message_length", -1),
            ]
            options.append(("grpc.ssl_target_name_override", "cohort"))
            files = [
                Path(access["tls"][name]).read_bytes() for name in ["ca", "key", "certificate"]
            ]
            with grpc.secure_channel(
                access["coordinators"][0], grpc.ssl_channel_credentials(*files), options
            ) as channel:
                self.execute = channel.unary_unary("/cohort.v1.Cluster/Execute")
                yield process.pid
        finally:
            process.send_signal(signal.SIGINT)
            process.wait()

    def logged(self, pattern: str) -> float:
        """Waits for a line in the log, and returns the number in the last such line."""
        while not (found := re.findall(pattern, self.log.read_text())):
            time.sleep(0.2)
        return float(found[-1])

    def snapshot_bytes(self) -> float:
        for number in range(10):
            self.ask("tag", "sample", f"round={number}")
        return self.logged(r"created a snapshot.*bytes=(\d+)")

    def page(self, query: Json) -> tuple[float, Json]:
        request = field(1, b"bench") + field(
            2, json.dumps({"command": "query", "kinds": ["job", "command"], **query}).encode()
        )
        begun = time.perf_counter()
        reply = self.execute(request, metadata=[("cohort-token", self.token)])
        took = time.perf_counter() - begun
        # The page follows its tag and its length, whose last byte is the first one below 128.
        return took, json.loads(reply[next(at for at in range(1, 9) if reply[at] < 128) + 1 :])


def spread(seconds: list[float]) -> str:
    return f"{statistics.median(seconds) * 1e3:.1f} ({min(seconds) * 1e3:.1f} to {max(seconds) * 1e3:.1f})"


def timed(work: Callable[[], object]) -> float:
    begun = time.perf_counter()
    work()
    return time.perf_counter() - begun


def memory(pid: int) -> str:
    sizes = dict(re.findall(r"(VmRSS|VmHWM):\s+(\d+)", Path(f"/proc/{pid}/status").read_text()))
    return f"{int(sizes['VmRSS']) >> 10} MiB, at most {int(sizes['VmHWM']) >> 10} MiB"


def measure_lists(cluster: Cluster, repeats: int) -> None:
    print(
        "| list | records | first page, ms | page in the middle, ms | last page, ms |\n|---|---|---|---|---|"
    )
    for title, conditions, order in LISTS:
        query: Json = {"order": order.lstrip("-"), "descending": order.startswith("-")}
        query["filter"] = [
            dict(zip(["field", "operator", "value"], one, strict=True)) for one in conditions
        ]
        cursors, ids = [None], []
        while True:
            _, page = cluster.page({**query, "cursor": cursors[-1]})
            ids += [one["record"]["id"] for one in page["records"]]
            if not page["cursor"]:
                break
            cursors.append(page["cursor"])
        assert len(ids) == len(set(ids)) > 0, title
        last = cursors[-1]
        while following := cluster.page({**query, "cursor": last, "limit": 100})[1]["cursor"]:
            last = following
        places = [None, cursors[len(cursors) // 2], last]
        times = [
            [cluster.page({**query, "cursor": at, "limit": 100})[0] for _ in range(repeats)]
            for at in places
        ]
        print(f"| {title} | {len(ids)} | {' | '.join(map(spread, times))} |", flush=True)


def measure(binary: str, folder: Path, count: int, repeats: int) -> None:
    print(f"\n## {count} ended jobs, {count // 20} of them with 20 metrics of 1,000 points\n")
    cluster = Cluster(binary, folder)
    (folder / "text.txt").write_text("to be or not to be, that is the question\n" * 50)
    (folder / "job.toml").write_text(JOB)
    with cluster.up() as pid:
        cluster.ask("submit", "job.toml", "--follow")
        cluster.ask("run", "--name", "curve", "--", sys.executable, "-c", PROGRAM)
        job, command = (
            json.loads(cluster.ask("get", *what, "--json"))
            for what in [("job", "sample"), ("command", "curve")]
        )
        print(
            f"- without a history: snapshot {cluster.snapshot_bytes():.0f} bytes; memory {memory(pid)}"
        )
    for record in job, command:
        del record["kind"], record["state"]
    runs, jobs = [], cluster.dir / "store" / "jobs"
    filling = subprocess.Popen(
        [*cluster.command, *cluster.config, "bench", "archive"], stdin=subprocess.PIPE, text=True
    )
    assert filling.stdin
    for line in records(count, job, command):
        filling.stdin.write(json.dumps(line, separators=(",", ":")) + "\n")
        if line["kind"] == "command":
            runs.append(line["id"])
            shutil.copytree(
                jobs / "curve" / "metrics", jobs / line["id"] / "metrics", copy_function=os.link
            )
    filling.stdin.close()
    assert filling.wait() == 0

    with cluster.up() as pid:
        seconds = cluster.logged(r"the index has all archived records.*seconds=([\d.]+)")
        size = sum(file.stat().st_size for file in cluster.dir.glob("raft/*/index.sqlite*")) >> 20
        busy = sum(map(int, Path(f"/proc/{pid}/stat").read_text().split()[13:15])) / os.sysconf(
            "SC_CLK_TCK"
        )
        print(
            f"- building the index: {seconds:.1f} s, {busy:.1f} s of processor time; its file {size} MiB; memory {memory(pid)}"
        )
        print(f"- snapshot {cluster.snapshot_bytes():.0f} bytes\n", flush=True)
        measure_lists(cluster, repeats)
        print("\n| command | ms, with the start of the program |\n|---|---|")
        some = random.Random(2).sample(runs, min(50, len(runs)))
        for words in [
            ["status"],
            [
                "jobs",
                "--all",
                "--filter",
                "metrics.m3 > 0.9 and hyperparameters.lr < 0.01",
                "--sort=-m3",
                "--limit=20",
            ],
            ["metrics", *some, "--json", "-m", "m0", "--points", "200"],
            ["metrics", *some, "--json", "-m", "m0", "--points", "all"],
            ["metrics", *some, "--json", "--points", "200"],
        ]:
            shown = " ".join(words).replace(" ".join(some), f"({len(some)} runs)")
            times = [timed(partial(cluster.ask, *words)) for _ in range(repeats)]
            print(f"| `cluster {shown}` | {spread(times)} |", flush=True)
        print(f"\n- memory afterwards: {memory(pid)}")
    begun = time.perf_counter()
    with cluster.up() as pid:
        cluster.page({"limit": 100})
        print(
            f"- from a restart to the first page: {time.perf_counter() - begun:.1f} s; memory {memory(pid)}"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("binary")
    parser.add_argument(
        "--jobs", type=int, nargs="+", default=[20_000, 200_000], help="at least 1,000"
    )
    parser.add_argument("--repeats", type=int, default=11)
    parser.add_argument(
        "--keep", type=Path, help="make the clusters in this new folder, and keep them"
    )
    args = parser.parse_args()
    print("Times are medians, with the shortest and the longest.")
    for count in args.jobs:
        with tempfile.TemporaryDirectory(prefix="cohort-history.") as scratch:
            folder = (args.keep or Path(scratch)).resolve() / str(count)
            folder.mkdir(parents=True)
            measure(os.path.abspath(args.binary), folder, count, args.repeats)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
