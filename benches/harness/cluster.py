"""Starts, drives and stops a cluster on loopback. Needs only the standard library."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import Any, Self

# The timeout is long because the first start on a host installs JupyterLab or Label Studio.
TIMEOUT_SECONDS = int(os.environ.get("GUARD_SECONDS", "600"))

Process = subprocess.Popen[bytes]


def wait_until(description: str, condition: Callable[[], Any], pause: float = 0.2) -> Any:
    """Polls `condition` for up to five minutes, and returns its first truthy result."""
    deadline = time.monotonic() + 300
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited in vain for {description}"
        time.sleep(pause)
    return result


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        listeners = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [listener.getsockname()[1] for listener in listeners]


class Cluster:
    """A cluster's processes and its CLI, which both run in `folder`. Every CLI command gets `flags`.

    `up` runs a single-process cluster. Other topologies write their configs and `spawn` each process.
    Leaving a `with` block stops all processes, and prints their logs if the block failed.
    """

    stop_signal = signal.SIGTERM

    def __init__(self, program: str | Path, folder: Path, *flags: str) -> None:
        self.program = os.path.abspath(program)
        self.folder = folder
        self.flags = flags
        self.env = dict(os.environ)
        # Keyed by name or node number, in order of first start.
        self.processes: dict[Any, Process] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        try:
            if error_type:
                self.print_logs()
        finally:
            self.close()

    @property
    def base_command(self) -> list[str]:
        return [self.program, *self.flags]

    def spawn(
        self, key: str | int, command: Sequence[str], log_name: str = "", **popen_options: Any
    ) -> Process:
        """Starts `processes[key]`. With `log_name`, its output is appended to that file."""
        options: dict[str, Any] = {"cwd": self.folder, "env": self.env}
        with contextlib.ExitStack() as stack:
            if log_name:
                log = stack.enter_context((self.folder / log_name).open("ab"))
                options |= {"stdout": log, "stderr": log}
            process = subprocess.Popen(command, **(options | popen_options))

        self.processes[key] = process
        return process

    def start_local(self, *args: str, **popen_options: Any) -> Process:
        """Starts `cluster up` on free ports as `processes["up"]`, and waits until it is ready."""
        command = [*self.base_command, "--json", "up", "--port=0", *args]
        process = self.spawn("up", command, stdout=subprocess.PIPE, **popen_options)

        events = (json.loads(line).get("event") for line in process.stdout or ())
        assert "up" in events, "the cluster has not started"
        return process

    @contextlib.contextmanager
    def up(self, *args: str, **popen_options: Any) -> Iterator[int]:
        """Runs `cluster up` during the block, and yields its PID."""
        with self:
            yield self.start_local(*args, **popen_options).pid

    def try_run(self, *args: str, **run_options: Any) -> subprocess.CompletedProcess[str]:
        """Runs a CLI command that may fail."""
        options: dict[str, Any] = {"cwd": self.folder, "env": self.env}
        options |= {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, **run_options}
        return subprocess.run([*self.base_command, *args], text=True, check=False, **options)

    def run(self, *args: str, check: bool = True, **run_options: Any) -> str:
        """Runs a CLI command and returns its standard output."""
        result = self.try_run(*args, **run_options)
        assert result.returncode == 0 or not check, f"{args}: {result.stdout}{result.stderr}"
        return result.stdout

    def run_json(self, *args: str, check: bool = True) -> Any:
        """Runs a CLI command and returns its last JSON line, or `{}` if it prints nothing."""
        lines = self.run("--json", *args, check=check).splitlines()
        return json.loads(lines[-1]) if lines else {}

    def run_json_lines(self, *args: str, check: bool = True, **run_options: Any) -> list[Any]:
        """Runs a CLI command and returns all its JSON lines. If `check` is false, a failure returns an empty list."""
        result = self.try_run("--json", *args, **run_options)
        if result.returncode:
            assert not check, f"{args}: {result.stdout}{result.stderr}"
            return []
        return [json.loads(line) for line in result.stdout.splitlines()]

    def wait_for_status(self, kind: str, name: str, predicate: Callable[[Any], bool]) -> Any:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while not predicate(status := self.run_json("get", kind, name)["status"]):
            assert status["phase"] != "failed" and time.monotonic() < deadline, status
            time.sleep(0.5)
        return status

    def wait_for_phase(self, kind: str, name: str, phase: str) -> Any:
        return self.wait_for_status(kind, name, lambda status: status["phase"] == phase)

    def print_logs(self) -> None:
        for log in sorted(self.folder.glob("*.log")):
            last_lines = log.read_text(errors="replace").splitlines()[-40:]
            print(log.name, *last_lines, sep="\n  ", file=sys.stderr)

    def kill(self, key: str | int) -> None:
        self.processes[key].kill()
        self.processes[key].wait()

    def close(self) -> None:
        # Workers start last. Stop them first, while a leader can still record their tasks' exits.
        for process in reversed(self.processes.values()):
            if process.poll() is None:
                process.send_signal(self.stop_signal)
                process.communicate()
