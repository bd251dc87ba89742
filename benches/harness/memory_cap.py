"""Runs processes under a memory limit that the kernel enforces, with cgroup v1 or v2.

Each cap is a new cgroup below this process's own, so outer limits still apply. Under cgroup v2, a
group with processes cannot have such children: set MEMORY_CAP_PARENT to a writable cgroup folder
with `memory` in its `cgroup.subtree_control`.
"""

import os
import subprocess
import tempfile
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

CGROUP_ROOT = Path("/sys/fs/cgroup")
SAMPLE_SECONDS = 0.01


@dataclass(frozen=True)
class Usage:
    """What a command used. The peak includes mapped files, but not the rest of the page cache."""

    seconds: float
    peak_bytes: int


def find_parent_cgroup() -> Path:
    if parent := os.environ.get("MEMORY_CAP_PARENT"):
        return Path(parent)

    groups = {}
    for line in Path("/proc/self/cgroup").read_text().splitlines():
        _, controller, path = line.split(":", 2)
        groups[controller] = path.lstrip("/")

    if "memory" in groups:
        return CGROUP_ROOT / "memory" / groups["memory"]
    return CGROUP_ROOT / groups[""]


def peak_resident_bytes(pid: int) -> int:
    """Returns the largest resident set that a process has had, or 0 if it has exited."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except OSError:
        return 0
    return sum(int(line.split()[1]) << 10 for line in lines if line.startswith("VmHWM:"))


class MemoryCap:
    """A cgroup whose processes share `limit_bytes`, including their page cache, and do not swap.

    Leaving a `with` block removes the group. Its processes must have exited by then.
    """

    def __init__(self, limit_bytes: int) -> None:
        parent = find_parent_cgroup()
        problem = f"cannot limit memory below {parent}: run as root, or set MEMORY_CAP_PARENT"
        try:
            self.folder = Path(tempfile.mkdtemp(prefix="cohort-bench-", dir=parent))
        except OSError as error:
            raise SystemExit(problem) from error

        self.is_v2 = (self.folder / "cgroup.controllers").exists()
        limit_file = self.folder / ("memory.max" if self.is_v2 else "memory.limit_in_bytes")
        if not limit_file.exists():
            self.folder.rmdir()
            raise SystemExit(problem)
        limit_file.write_text(str(limit_bytes))

        swap_file = self.folder / ("memory.swap.max" if self.is_v2 else "memory.swappiness")
        if swap_file.exists():
            swap_file.write_text("0")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.folder.rmdir()

    def wrap(self, command: Sequence[str]) -> list[str]:
        """Returns a command line that joins the group, and then executes `command`."""
        script = 'echo $$ > "$0" && exec "$@"'
        return ["sh", "-c", script, str(self.folder / "cgroup.procs"), *command]

    def oom_kills(self) -> int:
        """Returns how many processes the kernel has killed for exceeding the limit."""
        events_file = self.folder / ("memory.events" if self.is_v2 else "memory.oom_control")
        events = dict(line.split() for line in events_file.read_text().splitlines())
        return int(events["oom_kill"])

    def run(self, command: Sequence[str], **popen_options: Any) -> Usage:
        """Runs a command that must succeed, and measures its main process."""
        started_at = time.monotonic()
        peak_bytes = 0
        with subprocess.Popen(self.wrap(command), **popen_options) as process:
            # `ru_maxrss` would include the memory of this Python process before the `exec`.
            while process.poll() is None:
                peak_bytes = max(peak_bytes, peak_resident_bytes(process.pid))
                time.sleep(SAMPLE_SECONDS)

        assert self.oom_kills() == 0, f"{command} exceeded the memory cap"
        assert process.returncode == 0, f"{command} exited with {process.returncode}"
        return Usage(time.monotonic() - started_at, peak_bytes)
