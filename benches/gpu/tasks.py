"""Runs pieces of a measurement, each with its own time limit, folder and processes."""

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any, TypeVar

from gpu.report import Report

# After its time limit, a task has this long to collect logs before its processes are killed.
GRACE_SECONDS = 5

T = TypeVar("T")
Command = Sequence[str | Path]
Process = subprocess.Popen[str]

_folder_numbers = itertools.count(1)


class BenchError(Exception):
    """A failure whose message says enough without a traceback."""


def tail(text: str, lines: int = 15) -> str:
    return "\n".join(line[:400] for line in text.strip().splitlines()[-lines:])


def descendants(pid: int) -> list[int]:
    children: dict[int, list[int]] = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError):
            status = Path("/proc", name, "stat").read_text(errors="replace")
            children.setdefault(int(status.rpartition(")")[2].split()[1]), []).append(int(name))

    found = [pid]
    for parent in found:
        found += children.get(parent, [])
    return found[1:]


def has_other_threads(pid: int) -> bool:
    try:
        return len(os.listdir(f"/proc/{pid}/task")) > 1
    except OSError:
        return False


def kill_tree(process: Process) -> None:
    """Kills a process and its descendants, and waits until they have freed their GPU memory."""
    if process.poll() is not None:
        return
    pids = [process.pid, *descendants(process.pid)]
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)

    # An orphan may stay a zombie, which keeps one thread and no resources.
    deadline = time.monotonic() + 20
    while any(map(has_other_threads, pids)) and time.monotonic() < deadline:
        time.sleep(0.02)
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(5)


class Task:
    """When a task ends or runs out of time, its processes and subtasks are killed."""

    def __init__(
        self, name: str, seconds: float, scratch: Path, report: Report, limit_factor: float
    ) -> None:
        """`limit_factor` multiplies the time limits of all subtasks."""
        self.name = name
        self.report = report
        self.folder = scratch / str(next(_folder_numbers))
        self.folder.mkdir(parents=True)
        self._deadline = time.monotonic() + seconds
        self._limit_factor = limit_factor
        self._processes: list[Process] = []
        self._subtasks: list[Task] = []

    @property
    def remaining(self) -> float:
        return max(0.0, self._deadline - time.monotonic())

    def attempt(self, name: str, seconds: float, work: Callable[..., T], *args: Any) -> T | None:
        """Runs `work(subtask, *args)`. If it fails, reports the cause and returns `None`."""
        seconds = min(seconds * self._limit_factor, self.remaining)
        if seconds < 1:
            self.report.fail(name, "no time was left")
            return None

        subtask = Task(name, seconds, self.folder.parent, self.report, self._limit_factor)
        self._subtasks.append(subtask)
        watchdog = threading.Timer(seconds + GRACE_SECONDS, subtask.kill)
        watchdog.daemon = True
        watchdog.start()
        started = time.monotonic()
        try:
            return work(subtask, *args)
        except Exception as error:  # noqa: BLE001 - the other tasks must continue
            cause = str(error)
            if not isinstance(error, BenchError):
                cause = f"{error!r}\n{traceback.format_exc()}"
            self.report.fail(name, cause if subtask.remaining else f"out of time: {cause}")
            return None
        finally:
            watchdog.cancel()
            subtask.close()
            self.report.progress(f"{name} took {time.monotonic() - started:.0f} s")

    def start(
        self, name: str, seconds: float, work: Callable[..., T], *args: Any
    ) -> Future[T | None]:
        """Like `attempt`, but in the background."""
        future: Future[T | None] = Future()

        def run() -> None:
            try:
                future.set_result(self.attempt(name, seconds, work, *args))
            except OSError as error:
                future.set_exception(error)

        threading.Thread(target=run, daemon=True).start()
        return future

    def result(self, future: Future[T | None], description: str) -> T:
        """Waits for another task, without which this one cannot continue."""
        try:
            value = future.result(self.remaining)
        except TimeoutError:
            value = None
        if value is None:
            raise BenchError(f"needs {description}")
        return value

    def spawn(
        self, command: Command, env: Mapping[str, str] | None = None, **streams: Any
    ) -> Process:
        if not self.remaining:
            raise BenchError(f"`{Path(command[0]).name}` was not started")
        options: dict[str, Any] = {
            "stdin": subprocess.DEVNULL,
            "stdout": subprocess.PIPE,
            **streams,
        }
        variables = {**os.environ, **(env or {})}
        process = subprocess.Popen(
            command, cwd=self.folder, env=variables, text=True, errors="replace", **options
        )
        self._processes.append(process)
        return process

    def try_run(self, command: Command) -> subprocess.CompletedProcess[str]:
        """Runs a command that may fail. One that runs out of time is killed, and keeps its output."""
        process = self.spawn(command, stderr=subprocess.PIPE)
        try:
            output, errors = process.communicate(timeout=self.remaining)
        except subprocess.TimeoutExpired:
            kill_tree(process)
            output, errors = process.communicate(timeout=GRACE_SECONDS)
        return subprocess.CompletedProcess(command, process.returncode, output, errors)

    def run(self, command: Command) -> str:
        result = self.try_run(command)
        if result.returncode:
            words = " ".join(Path(word).name for word in command)
            output = tail(result.stdout + result.stderr)
            raise BenchError(f"`{words}` ended with code {result.returncode}\n{output}")
        return result.stdout

    @contextlib.contextmanager
    def borrow(self, process: Process) -> Iterator[None]:
        """Kills another task's process if this task runs out of time during the block."""
        self._processes.append(process)
        try:
            yield
        finally:
            self._processes.remove(process)

    def kill(self) -> None:
        self._deadline = 0
        for subtask in list(self._subtasks):
            subtask.kill()
        for process in list(self._processes):
            kill_tree(process)

    def close(self) -> None:
        self.kill()
        shutil.rmtree(self.folder, ignore_errors=True)
