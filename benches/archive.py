#!/usr/bin/env python3
# /// script
# dependencies = ["grpcio"]
# ///
"""Ends many jobs on three coordinators while leaders are killed, and checks that the archive loses nothing.

Usage: uv run benches/archive.py CLUSTER [--jobs 20000] [--kills 20] [--seed 1]

Jobs are submitted and stopped; earlier ones are tagged, resumed and deleted meanwhile. Some killed coordinators also
lose their index. The list of jobs is compared with what was done, and again after all indexes were built anew.
"""

import argparse
import contextlib
import os
import random
import re
import tempfile
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import rpc
from upgrade import ask, configure, running

JOB = 'name = "first"\nalgorithm = "transformer"\nchannels.train.uri = "file://text.txt"\nstop.max_steps = 3\n'
SETTINGS = '[coordinator]\narchive_after = "200ms"\nsnapshot_entries = 200\n'
NODES = ["n1", "n2", "n3"]
CLIENTS = 16


class Cluster:
    def __init__(self, program: Path, home: Path, stack: contextlib.ExitStack):
        self.program, self.home, self.stack = program, home, stack
        configure(program, home)
        for node in NODES:
            path = home / f"{node}.toml"
            path.write_text(path.read_text().replace("[coordinator]\n", SETTINGS))
        self.processes = {node: self.start(node) for node in NODES}
        self.token = (home / "tls/token").read_text().strip()
        files = [home / "tls" / name for name in ["ca.pem", "host.key", "host.pem"]]
        members = tomllib.loads((home / "n1.toml").read_text())["coordinator"]["members"]
        self.clients = [rpc.Client(one["address"], files, self.token) for one in members]

    def start(self, node: str) -> Any:
        words = ["COHORT_LOG=coordinator::archive=info,coordinator::raft_node::driver=debug"]
        words += [str(self.program), "--config", f"{node}.toml", "coordinator"]
        return self.stack.enter_context(running(Path("env"), self.home, *words))

    def restart(self, node: str, loses_index: bool) -> None:
        self.processes[node].kill()
        self.processes[node].wait()
        for file in (self.home / node).glob("raft/*/index.sqlite*") if loses_index else []:
            file.unlink()
        self.processes[node] = self.start(node)

    def leader(self) -> str:
        while True:
            for status in ask(self.program, self.home, "--config", "n1.toml", "status"):
                for node, found in zip(NODES, status["coordinators"], strict=True):
                    if found["state"] == "leader":
                        return node

    def execute(self, command: str, **fields: Any) -> Any:
        return rpc.execute(self.clients, command, **fields)

    def jobs(self) -> dict[str, dict[str, str]]:
        """The tags of all jobs by their ids."""
        found, cursor = {}, None
        while True:
            page = self.execute("query", kinds=["job"], cursor=cursor)
            found.update(
                {one["record"]["id"]: one["record"].get("tags", {}) for one in page["records"]}
            )
            if not (cursor := page["cursor"]):
                return found

    def snapshots(self) -> list[int]:
        log = (self.home / "output.log").read_text()
        return [
            int(size)
            for size in re.findall(r"created a snapshot.*bytes\D*?=\D*?(\d+)$", log, re.MULTILINE)
        ]


def work(cluster: Cluster, spec: Any, count: int, seed: int) -> dict[str, dict[str, str]]:
    """Returns the tags of the jobs that must be left."""
    dice, left, used = random.Random(seed), dict[str, dict[str, str]](), set[str]()
    for number in range(count):
        # Some names are used again.
        name = f"s{seed}n{dice.randrange(count)}"
        made = cluster.execute("submit", spec={**spec, "name": name})["record"]["id"]
        assert made not in used, f"the id {made} was used again"
        used.add(made)
        cluster.execute("stop", kind="job", name=name)
        left[made] = {}
        chosen, action = dice.choice(list(left)), dice.randrange(12)
        if action == 0:
            left[chosen][f"t{number % 9}"] = str(number)
            cluster.execute("tag", kind="job", name=f"@{chosen}", set=left[chosen], remove=[])
        elif action == 1:
            cluster.execute("resume", name=f"@{chosen}")
            cluster.execute("stop", kind="job", name=f"@{chosen}")
        elif action == 2:
            cluster.execute("delete", kind="job", name=f"@{chosen}")
            del left[chosen]
    return left


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path)
    parser.add_argument("--jobs", type=int, default=20_000)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    dice, program = random.Random(args.seed), args.cluster.resolve()
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        home = Path(folder)
        cluster = Cluster(program, home, stack)
        (home / "job.toml").write_text(JOB)
        (home / "text.txt").write_text("to be or not to be\n" * 100)
        cluster.leader()
        assert ask(program, home, "--config", "n1.toml", "submit", "job.toml")
        spec = cluster.execute("stop", kind="job", name="first")["record"]["spec"]
        expected, kills = {"first": dict[str, str]()}, 0
        with ThreadPoolExecutor(CLIENTS) as pool:
            seeds = range(args.seed * CLIENTS, (args.seed + 1) * CLIENTS)
            runs = [pool.submit(work, cluster, spec, args.jobs // CLIENTS, seed) for seed in seeds]
            while kills < args.kills and not all(run.done() for run in runs):
                time.sleep(dice.uniform(2, 20))
                cluster.restart(cluster.leader(), loses_index=dice.random() < 0.3)
                kills += 1
            for run in runs:
                expected.update(run.result())
        assert cluster.jobs() == expected
        print(
            f"{args.jobs} jobs ended and {kills} leaders were killed: all {len(expected)} that are left are there"
        )
        for node in NODES:
            cluster.restart(node, loses_index=True)
        assert cluster.jobs() == expected
        segments = list(home.glob("store/records/*/*.zst"))
        print(
            f"the same with new indexes, from {len(segments)} segments of {sum(one.stat().st_size for one in segments)} bytes"
        )
        sizes = cluster.snapshots()
        print(
            "bytes of the snapshot at each tenth of the run:",
            *sizes[:: len(sizes) // 10 or 1],
            sizes[-1],
        )
        log = (home / "output.log").read_text().splitlines()
        print(*(line for line in log if "cannot" in line and "archive" in line), sep="\n")


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
