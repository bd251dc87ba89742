#!/usr/bin/env python3
"""Trains a tiny model on many rank processes, loses a worker, saves, and resumes on half the ranks.

Usage: benches/speed/many_ranks.py CLUSTER [RANKS ...]

RANKS defaults to 16, 64 and 256. Each worker has eight ranks and counts as a host of its own. The
final model must have the same bits as on one rank. Prints a Markdown table. Memory is the
proportional set size (PSS). Recovery lasts from the kill until the remaining ranks train again.
If the machine runs low on memory, the benchmark stops and reports what took it.
"""

import argparse
import contextlib
import os
import re
import secrets
import signal
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import TIMEOUT_SECONDS, Cluster, free_ports, wait_until

RANKS_PER_WORKER = 8
STEPS_PER_PHASE = 3
MIN_AVAILABLE_MIB = 2048
TEXT = Path(__file__).resolve().parents[2] / "LICENSE-APACHE"
# Hundreds of ranks on a few cores delay the heartbeats, hence the long lease.
CONFIG = """
cluster = {{ dir = "{folder}/{name}", token_file = "{folder}/token", offline = true }}
coordinator.members = [{{ node = 1, address = "127.0.0.1:{port}" }}]
coordinator.worker_lease = "20s"
store.uri = "file://{folder}/store"
http.listen = "127.0.0.1:0"
"""
# The learning rate is constant, so that the last step can be chosen after the job has stopped.
JOB = """
name = "many"
algorithm = "transformer"
channels.train.uri = "file://{text}"
batch = {{ global = {ranks}, lanes = {ranks} }}
resources.ranks = {{ min = {half}, max = {ranks} }}
checkpoint.every_steps = 0
recovery.hang_min = "5m"
stop.max_steps = 1000000

[hyperparameters]
layers = 1
width = 16
heads = 1
sequence_length = 8
schedule = "constant"
warmup_steps = 0
"""

JobStatus = dict[str, Any]


@dataclass
class ProcessUsage:
    is_rank: bool
    sockets: int
    threads: int
    memory_mib: float


def read_field(path: Path, name: str) -> int:
    """Reads a number from a /proc file with lines such as `Pss: 12 kB`."""
    for line in path.read_text().splitlines():
        if line.startswith(f"{name}:"):
            return int(line.split()[1])
    return 0


def with_descendants(pids: list[int]) -> list[int]:
    children: dict[int, list[int]] = {}
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            parent = read_field(folder / "status", "PPid")
            children.setdefault(parent, []).append(int(folder.name))

    found = []
    pending = list(pids)
    while pending:
        pid = pending.pop()
        found.append(pid)
        pending += children.get(pid, [])
    return found


def measure_process(pid: int) -> ProcessUsage:
    folder = Path(f"/proc/{pid}")
    sockets = 0
    for descriptor in (folder / "fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            sockets += str(descriptor.readlink()).startswith("socket:")

    return ProcessUsage(
        is_rank="rank" in (folder / "cmdline").read_text().split("\0"),
        sockets=sockets,
        threads=read_field(folder / "status", "Threads"),
        memory_mib=read_field(folder / "smaps_rollup", "Pss") / 1024,
    )


class MultiHostCluster(Cluster):
    """One coordinator, and workers whose ranks share memory only within each worker."""

    def __init__(self, program: str, folder: Path) -> None:
        super().__init__(program, folder, "--config", "coordinator.toml")
        self.port = free_ports(1)[0]
        (folder / "token").touch(0o600)
        (folder / "token").write_text(secrets.token_hex(32))

    def start(self, worker_count: int) -> None:
        self.start_host("coordinator", "coordinator")
        wait_until("a leader", lambda: self.run_json("status", check=False).get("leader"))

        for index in range(worker_count):
            name = f"worker-{index}"
            self.start_host(name, "worker", "--name", name, "--slots", str(RANKS_PER_WORKER))
        wait_until("the workers", lambda: len(self.run_json_lines("workers")) == worker_count)

    def start_host(self, name: str, *args: str) -> None:
        config = self.folder / f"{name}.toml"
        config.write_text(CONFIG.format(folder=self.folder, name=name, port=self.port))
        command = [self.program, "--config", str(config), *args]
        self.spawn(name, command, f"{name}.log", env=self.env | {"COHORT_HOST_LABEL": name})

    def kill_hosts(self, names: list[str]) -> float:
        """Kills these processes with all their descendants, and returns the time of the kill."""
        pids = self.list_pids(names)
        killed_at = time.time()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for name in names:
            self.processes[name].wait()
        return killed_at

    def close(self) -> None:
        # A graceful stop would save a checkpoint, for which there may be no memory.
        self.kill_hosts(list(self.processes))

    def list_pids(self, names: list[str]) -> list[int]:
        processes = [self.processes[name] for name in names]
        return with_descendants([process.pid for process in processes if process.poll() is None])

    def measure_processes(self) -> list[ProcessUsage]:
        usages = []
        for pid in self.list_pids(list(self.processes)):
            with contextlib.suppress(OSError):
                usages.append(measure_process(pid))
        return usages

    def exit_if_memory_is_low(self, goal: str) -> None:
        if read_field(Path("/proc/meminfo"), "MemAvailable") / 1024 >= MIN_AVAILABLE_MIB:
            return

        usages = self.measure_processes()
        rank_memory = [usage.memory_mib for usage in usages if usage.is_rank]
        other_memory = sum(usage.memory_mib for usage in usages if not usage.is_rank)
        sys.exit(
            f"memory ran low before {goal}: {len(rank_memory)} ranks held "
            f"{sum(rank_memory):.0f} MiB, the workers and the coordinator {other_memory:.0f} MiB"
        )

    def wait_for_job(
        self, goal: str, is_reached: Callable[[JobStatus], bool], name: str = "many"
    ) -> JobStatus:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            self.exit_if_memory_is_low(goal)
            status: JobStatus = self.run_json("job", name)["status"]
            if is_reached(status):
                return status

            assert status["phase"] != "failed" and time.monotonic() < deadline, (goal, status)
            time.sleep(0.25)

    def wait_for_training(self, ranks: int) -> JobStatus:
        """Waits until the job has trained for a few steps on this number of ranks."""

        def is_running(status: JobStatus) -> bool:
            return status["phase"] == "running" and len(status["gang"]) == ranks

        self.wait_for_job(f"the start of {ranks} ranks", is_running)
        target_step = self.latest_step() + STEPS_PER_PHASE
        return self.wait_for_job(
            f"step {target_step} on {ranks} ranks",
            lambda status: is_running(status) and self.latest_step() >= target_step,
        )

    def latest_step(self) -> int:
        steps = re.findall(r'"step":(\d+)', (self.folder / "progress.jsonl").read_text())
        return max(map(int, steps), default=0)


def has_succeeded(status: JobStatus) -> bool:
    return bool(status["phase"] == "succeeded")


def resume_and_compare(cluster: MultiHostCluster, ranks: int) -> None:
    """Saves the job, finishes it on `ranks` ranks, and compares its model with a single rank's."""
    cluster.run("stop", "many")
    stopped = cluster.wait_for_job("the checkpoint", lambda status: status["phase"] == "stopped")
    step_limit = f"--set=stop.max_steps={stopped['checkpoint']['step'] + STEPS_PER_PHASE}"

    cluster.run("resume", "many", step_limit, f"--set=resources.ranks={ranks}")
    resumed = cluster.wait_for_job(f"the last step on {ranks} ranks", has_succeeded)
    _, last_ranks = resumed["timeline"]["last_gang"]
    assert len(last_ranks) == ranks, resumed["history"]

    cluster.run("submit", "job.toml", step_limit, "--set=resources.ranks=1", '--set=name="one"')
    reference = cluster.wait_for_job("the reference model", has_succeeded, "one")
    assert resumed["model"]["sha256"] == reference["model"]["sha256"], "the bits differ"


def measure(cluster: MultiHostCluster, ranks: int) -> dict[str, str]:
    """Returns one row of the table, keyed by column."""
    cluster.start(ranks // RANKS_PER_WORKER)
    (cluster.folder / "job.toml").write_text(JOB.format(text=TEXT, ranks=ranks, half=ranks // 2))
    submit = [*cluster.base_command, "--json", "submit", "job.toml", "--follow"]
    cluster.spawn("submit", submit, "progress.jsonl")
    wait_until("the job", lambda: cluster.run_json_lines("jobs"))

    started = cluster.wait_for_training(ranks)
    usages = cluster.measure_processes()
    rank_usages = [usage for usage in usages if usage.is_rank]
    assert len(rank_usages) == ranks, f"{len(rank_usages)} rank processes, expected {ranks}"

    killed_at = cluster.kill_hosts(["worker-1"])
    recovered = cluster.wait_for_training(ranks - RANKS_PER_WORKER)
    resume_and_compare(cluster, ranks // 2)

    return {
        "ranks": str(ranks),
        "most sockets per rank": str(max(usage.sockets for usage in rank_usages)),
        "most threads per rank": str(max(usage.threads for usage in rank_usages)),
        "MiB per rank": f"{sum(usage.memory_mib for usage in rank_usages) / ranks:.1f}",
        "MiB in total": f"{sum(usage.memory_mib for usage in usages):.0f}",
        "start, s": f"{(started['running_since_ms'] - started['submitted_ms']) / 1000:.1f}",
        "recovery, s": f"{recovered['running_since_ms'] / 1000 - killed_at:.1f}",
        "restarts": str(recovered["restarts"]),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster")
    parser.add_argument("ranks", type=int, nargs="*", default=[16, 64, 256])
    args = parser.parse_args()
    if any(ranks % RANKS_PER_WORKER or ranks <= RANKS_PER_WORKER for ranks in args.ranks):
        parser.error(f"RANKS must fill two or more workers of {RANKS_PER_WORKER} ranks each")

    for index, ranks in enumerate(args.ranks):
        with (
            tempfile.TemporaryDirectory(prefix="cohort-many-ranks.") as folder,
            MultiHostCluster(args.cluster, Path(folder)) as cluster,
        ):
            row = measure(cluster, ranks)

        if index == 0:
            print("|", " | ".join(row), "|")
            print("|" + "---|" * len(row))
        print("|", " | ".join(row.values()), "|", flush=True)

    print("\nEvery model has the same bits as on one rank.")


if __name__ == "__main__":
    main()
