#!/usr/bin/env python3
# /// script
# dependencies = ["grpcio"]
# ///
"""Finishes many jobs on three coordinators while killing the leader, and checks that the record archive loses
nothing.

Usage: uv run benches/faults/archive.py CLUSTER [--jobs 20000] [--kills 20] [--seed 1]

Jobs are submitted and stopped while earlier ones are tagged, resumed and deleted. Some killed coordinators also
lose their archive index. The final job list is compared with the expected one, and again after all indexes are
rebuilt.
"""

import argparse
import contextlib
import os
import random
import re
import sys
import tempfile
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import rpc
from harness.cluster import Cluster
from harness.tls import write_tls_configs

JOB = 'name = "first"\nalgorithm = "transformer"\nchannels.train.uri = "file://text.txt"\nstop.max_steps = 3\n'
SETTINGS = '[coordinator]\narchive_after = "200ms"\nsnapshot_entries = 200\n'
NODES = ["n1", "n2", "n3"]
CLIENTS = 16
CLI_TIMEOUT_SECONDS = 300


class ArchiveCluster(Cluster):
    def __init__(self, binary: Path, home: Path, stack: contextlib.ExitStack):
        super().__init__(binary, home, "--config", "n1.toml")
        stack.enter_context(self)
        write_tls_configs(binary, home)
        for node in NODES:
            path = home / f"{node}.toml"
            path.write_text(path.read_text().replace("[coordinator]\n", SETTINGS))

        for node in NODES:
            self.start(node)

        self.token = (home / "tls/token").read_text().strip()
        tls_files = [home / "tls" / name for name in ["ca.pem", "host.key", "host.pem"]]
        members = tomllib.loads((home / "n1.toml").read_text())["coordinator"]["members"]
        self.clients = [rpc.Client(member["address"], tls_files, self.token) for member in members]

    def start(self, node: str) -> None:
        log_filter = "coordinator::archive=info,coordinator::raft_node::driver=debug"
        command = [self.program, "--config", f"{node}.toml", "coordinator"]
        self.spawn(node, command, "output.log", env=self.env | {"COHORT_LOG": log_filter})

    def restart(self, node: str, loses_index: bool) -> None:
        self.kill(node)
        for file in (self.folder / node).glob("raft/*/index.sqlite*") if loses_index else []:
            file.unlink()
        self.start(node)

    def leader(self) -> str:
        while True:
            for status in self.run_json_lines("status", check=False, timeout=CLI_TIMEOUT_SECONDS):
                for node, coordinator in zip(NODES, status["coordinators"], strict=True):
                    if coordinator["state"] == "leader":
                        return node

    def execute(self, command: str, **fields: Any) -> Any:
        return rpc.execute(self.clients, command, **fields)

    def jobs(self) -> dict[str, dict[str, str]]:
        """Returns every job's tags, keyed by job ID."""
        tags_by_id = {}
        cursor = None
        while True:
            page = self.execute("query", kinds=["job"], cursor=cursor)
            tags_by_id.update(
                {
                    entry["record"]["id"]: entry["record"].get("tags", {})
                    for entry in page["records"]
                }
            )
            if not (cursor := page["cursor"]):
                return tags_by_id

    def snapshots(self) -> list[int]:
        log = (self.folder / "output.log").read_text()
        return [
            int(size)
            for size in re.findall(r"created a snapshot.*bytes\D*?=\D*?(\d+)$", log, re.MULTILINE)
        ]


def run_client(
    cluster: ArchiveCluster, spec: Any, count: int, seed: int
) -> dict[str, dict[str, str]]:
    """Runs random job operations. Returns the expected tags of the jobs that were not deleted."""
    rng = random.Random(seed)
    expected_jobs = dict[str, dict[str, str]]()
    used_ids = set[str]()
    for number in range(count):
        # Random names make sure that some are reused.
        name = f"s{seed}n{rng.randrange(count)}"
        job_id = cluster.execute("submit", spec={**spec, "name": name})["record"]["id"]
        assert job_id not in used_ids, f"the id {job_id} was used again"
        used_ids.add(job_id)
        cluster.execute("stop", kind="job", name=name)
        expected_jobs[job_id] = {}

        target_id = rng.choice(list(expected_jobs))
        # Tagging, resuming and deleting each have a 1 in 12 chance.
        action = rng.randrange(12)
        if action == 0:
            expected_jobs[target_id][f"t{number % 9}"] = str(number)
            cluster.execute(
                "tag", kind="job", name=f"@{target_id}", set=expected_jobs[target_id], remove=[]
            )
        elif action == 1:
            cluster.execute("resume", name=f"@{target_id}")
            cluster.execute("stop", kind="job", name=f"@{target_id}")
        elif action == 2:
            cluster.execute("delete", kind="job", name=f"@{target_id}")
            del expected_jobs[target_id]
    return expected_jobs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path)
    parser.add_argument("--jobs", type=int, default=20_000)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()

    rng = random.Random(args.seed)
    binary = args.cluster.resolve()
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        home = Path(folder)
        cluster = ArchiveCluster(binary, home, stack)
        (home / "job.toml").write_text(JOB)
        (home / "text.txt").write_text("to be or not to be\n" * 100)
        cluster.leader()
        assert cluster.run_json_lines("submit", "job.toml", timeout=CLI_TIMEOUT_SECONDS)
        spec = cluster.execute("stop", kind="job", name="first")["record"]["spec"]

        expected = {"first": dict[str, str]()}
        kills = 0
        with ThreadPoolExecutor(CLIENTS) as pool:
            seeds = range(args.seed * CLIENTS, (args.seed + 1) * CLIENTS)
            futures = [
                pool.submit(run_client, cluster, spec, args.jobs // CLIENTS, seed) for seed in seeds
            ]
            while kills < args.kills and not all(future.done() for future in futures):
                time.sleep(rng.uniform(2, 20))
                cluster.restart(cluster.leader(), loses_index=rng.random() < 0.3)
                kills += 1
            for future in futures:
                expected.update(future.result())

        assert cluster.jobs() == expected
        print(
            f"{args.jobs} jobs ended and {kills} leaders were killed: all {len(expected)} that are left are there"
        )

        for node in NODES:
            cluster.restart(node, loses_index=True)
        assert cluster.jobs() == expected
        segments = list(home.glob("store/records/*/*.zst"))
        print(
            f"the same with new indexes, from {len(segments)} segments of {sum(segment.stat().st_size for segment in segments)} bytes"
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
