"""A cluster whose workers stand for hosts, which a script can kill or give a spot notice."""

import contextlib
import itertools
import os
import signal
from collections import defaultdict
from pathlib import Path

from harness.cluster import wait_until
from harness.replicated import ReplicatedCluster


def read_process_stat(pid: int) -> list[str]:
    """Returns the fields of /proc/PID/stat that follow the program's name."""
    return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()


def process_tree(*roots: int) -> list[int]:
    """Returns these processes and their descendants, parents first."""
    children = defaultdict(list)
    for entry in Path("/proc").glob("[0-9]*"):
        pid = int(entry.name)
        with contextlib.suppress(OSError):
            parent = int(read_process_stat(pid)[1])
            children[parent].append(pid)

    tree = list(roots)
    for pid in tree:
        tree.extend(children[pid])
    return tree


def cpu_seconds(*roots: int) -> float:
    """Returns the CPU time that these processes and their descendants have used."""
    ticks = 0
    for pid in process_tree(*roots):
        with contextlib.suppress(OSError):
            # These fields are the user and system time of the process, and of its exited children.
            ticks += sum(map(int, read_process_stat(pid)[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


class HostCluster(ReplicatedCluster):
    """Runs one coordinator and `hosts` workers. In `processes`, the workers have negative keys."""

    def __init__(
        self, program: str, folder: Path, hosts: int, slots: int, coordinator_settings: str = ""
    ) -> None:
        super().__init__(
            program,
            folder,
            coordinators=1,
            coordinator_settings=coordinator_settings,
            has_worker=False,
        )
        self.flags = ("--config", f"{folder}/1.toml", "--dir", f"{folder}/client")
        self.slots = slots
        self.host_numbers = itertools.count(1)

        wait_until("a leader", self.leader)
        for _ in range(hosts):
            self.add_host()
        # Otherwise an elastic command would start on the first worker alone.
        wait_until("the workers", lambda: self.count_workers() == hosts)

    def count_workers(self) -> int:
        return len(self.run_json_lines("workers"))

    def add_host(self) -> None:
        """Starts a worker with a new name, so that it inherits nothing from a lost one."""
        number = next(self.host_numbers)
        self.start(-number, 1, "worker", f"--name=w{number}", f"--slots={self.slots}")

    def running_pids(self) -> list[int]:
        return [process.pid for process in self.processes.values() if process.poll() is None]

    def host_processes(self, pid: int) -> list[int]:
        """Returns all processes of the host on which `pid` runs, its worker first."""
        [tree] = [tree for tree in map(process_tree, self.running_pids()) if pid in tree]
        return tree

    def close(self) -> None:
        # A graceful stop would wait for a checkpoint that nobody reads.
        kill_all(process_tree(*self.running_pids()))
        for process in self.processes.values():
            process.wait()


def kill_all(pids: list[int]) -> None:
    # All are suspended first, so that none can react to the death of another.
    for signal_number, pid in itertools.product((signal.SIGSTOP, signal.SIGKILL), pids):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal_number)
