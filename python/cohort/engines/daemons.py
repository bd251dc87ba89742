"""The engine's own processes on one node. Their output goes to files, which are quoted only after a failure."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from .failures import FailureFinder
from .node import EngineError

POLL_SECONDS = 0.05
START_TIMEOUT_SECONDS = 300
QUOTED_LOG_LINES = 40


class DaemonKilled(Exception):
    """An engine process was killed from outside, which counts as the loss of the node."""


@dataclass(frozen=True)
class Daemon:
    name: str
    process: subprocess.Popen[bytes]
    log: Path

    def output(self) -> str:
        return self.log.read_text(errors="replace")


class Daemons:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.running: list[Daemon] = []

    def start(
        self, name: str, argv: Sequence[str], variables: Mapping[str, str] | None = None
    ) -> Daemon:
        log = self.folder / f"{name.replace(' ', '-')}.log"
        with log.open("wb") as stream:
            # With its own session, it outlives the SIGTERM that asks the program to save its work.
            process = subprocess.Popen(
                argv,
                env={**os.environ, **(variables or {})},
                stdout=stream,
                stderr=stream,
                start_new_session=True,
            )

        self.running.append(Daemon(name, process, log))
        return self.running[-1]

    def wait_for_output(self, daemon: Daemon, text: str) -> None:
        deadline = time.monotonic() + START_TIMEOUT_SECONDS
        while text not in daemon.output():
            self.check()
            if time.monotonic() > deadline:
                raise self.failure(daemon, f"did not start within {START_TIMEOUT_SECONDS} s")
            time.sleep(POLL_SECONDS)

    def check(self) -> None:
        """Raises an error if a process has ended."""
        for daemon in self.running:
            code = daemon.process.poll()
            if code == -signal.SIGKILL:
                raise DaemonKilled(daemon.name)
            if code is not None:
                raise self.failure(daemon, f"exited with code {code}")

    def failure(self, daemon: Daemon, event: str) -> EngineError:
        finder = FailureFinder(self.folder)
        for line in daemon.output().splitlines()[-QUOTED_LOG_LINES:]:
            print(line, file=sys.stderr)
            finder.read(line)
        return EngineError(": ".join(filter(None, [f"the {daemon.name} {event}", finder.cause()])))

    def kill(self) -> None:
        for daemon in self.running:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(daemon.process.pid, signal.SIGKILL)
            daemon.process.wait()
