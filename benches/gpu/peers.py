"""Keeps a PyTorch process for each workload, which compiles long before it is measured."""

import contextlib
import json
import subprocess
import sys
import threading
from concurrent import futures
from pathlib import Path
from typing import Any

from gpu.host import Host
from gpu.tasks import BenchError, Task, kill_tree, tail

COMPILE_SECONDS = 200


class Peer:
    """The client of a `pytorch_process.py`."""

    def __init__(self, owner: Task, host: Host, name: str) -> None:
        self._log = owner.folder / f"pytorch-{name}.log"
        self._lock = threading.Lock()
        script = str(Path(__file__).with_name("pytorch_process.py"))
        command = [sys.executable, script, name, "cpu" if host.is_rehearsal else "cuda"]
        env = {"TORCHINDUCTOR_CACHE_DIR": str(host.work / "inductor"), "OMP_NUM_THREADS": "1"}
        env["TORCHINDUCTOR_COMPILE_THREADS"] = "1" if host.is_rehearsal else "3"
        with self._log.open("w") as log:
            self.process = owner.spawn(command, env, stdin=subprocess.PIPE, stderr=log)

    def call(self, task: Task, method: str, **arguments: Any) -> Any:
        assert self.process.stdin and self.process.stdout
        with self._lock, task.borrow(self.process), contextlib.suppress(BrokenPipeError):
            print(json.dumps({"method": method, **arguments}), file=self.process.stdin, flush=True)
            if response := self.process.stdout.readline():
                return json.loads(response)
        log = self._log.read_text(errors="replace")
        raise BenchError(f"PyTorch has ended in `{method}`: {tail(log, 1)}\n{tail(log, 25)}")

    def kill(self) -> None:
        kill_tree(self.process)


class Peers:
    def __init__(self, owner: Task, host: Host, names: list[str]) -> None:
        self._owner = owner
        self._host = host
        self._peers = {name: Peer(owner, host, name) for name in names}
        self._compilations = [
            owner.start(f"compiling {name}", COMPILE_SECONDS, self._compile, name) for name in names
        ]

    def _compile(self, task: Task, name: str) -> None:
        task.report.record(f"{task.name}, seconds", self._peers[name].call(task, "compile"))

    def wait_until_compiled(self, task: Task) -> None:
        """Waits until no compilation uses the GPU."""
        futures.wait(self._compilations, task.remaining)

    def get(self, name: str) -> Peer:
        """Returns the workload's process, or a new one if that has ended."""
        if self._peers[name].process.poll() is not None:
            self._peers[name] = Peer(self._owner, self._host, name)
        return self._peers[name]
