"""Starts a cluster on loopback, submits jobs to it, and records when their events arrive."""

import contextlib
import json
import os
import statistics
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from gpu.host import Host
from gpu.tasks import GRACE_SECONDS, BenchError, Task, descendants, kill_tree, tail

# The step limit of a job that is killed once it has been measured.
ENDLESS = 100_000

T = TypeVar("T")
Event = dict[str, Any]
Settings = Mapping[str, Any]


def write_toml(path: Path, settings: Settings) -> Path:
    path.write_text("".join(f"{key} = {json.dumps(value)}\n" for key, value in settings.items()))
    return path


def parse_json_lines(text: str) -> list[Any]:
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


class Cluster:
    """`cluster up` with one worker. It runs until its task ends."""

    def __init__(
        self,
        task: Task,
        host: Host,
        config: Settings | None = None,
        *,
        env: Mapping[str, str] | None = None,
        folder: Path | None = None,
    ) -> None:
        self.task = task
        self.host = host
        self.text_command = [
            host.file("cluster"),
            f"--dir={folder or task.folder / 'cluster'}",
        ]
        self.base_command = [*self.text_command, "--json"]
        self._log = task.folder / "cluster.log"

        # Ranks are paused during PyTorch's turns.
        config = {"worker.stopped_rank_timeout": "0s", **(config or {})}
        config_file = write_toml(task.folder / "config.toml", config)
        command = [*self.base_command, "up", "--port=0", "--slots=4", f"--config={config_file}"]
        with self._log.open("w") as log:
            self.process = task.spawn(command, env, stderr=log)

        output = ""
        for line in self.process.stdout or ():
            output += line
            if line.startswith("{") and json.loads(line).get("event") == "up":
                self.url = str(json.loads(line)["http"])
                break
        else:
            raise BenchError(f"the cluster has not started\n{output}{self.log_tail()}")

        # The worker's first test of its GPUs is no part of a job's start.
        while (worker := self.run("workers")).get("state", "checking") == "checking":
            time.sleep(0.2)
        if worker["state"] == "unhealthy":
            raise BenchError(f"the worker is unhealthy: {worker.get('reason')}")

    def run(self, *args: str) -> Event:
        """Runs a command, and returns its last JSON document."""
        documents = parse_json_lines(self.task.run([*self.base_command, *args]))
        return dict(documents[-1]) if documents else {}

    def log_tail(self) -> str:
        return tail(self._log.read_text(errors="replace"), 8)

    def read_logs(self, name: str) -> list[str]:
        """Returns a workload's log. This also works just after the task's time limit."""
        try:
            output = subprocess.run(
                [*self.base_command, "logs", name],
                cwd=self.task.folder,
                capture_output=True,
                text=True,
                timeout=GRACE_SECONDS - 1,
                check=False,
            ).stdout
        except subprocess.TimeoutExpired:
            return []
        return [line["text"] for line in parse_json_lines(output) if "text" in line]

    def write_job(self, name: str, settings: Settings) -> list[str]:
        """Writes a job file, and returns the arguments that name it."""
        job = {"name": name, "algorithm": "transformer", "stop.max_steps": ENDLESS, **settings}
        path = write_toml(self.task.folder / f"{name}.toml", job)
        return [str(path), *(f"--set={setting}" for setting in self.host.overrides)]

    def submit(self, name: str, settings: Settings) -> "Job":
        job = Job(self, name, ["submit", *self.write_job(name, settings)])
        if "resources.device" in settings:
            return job

        # On the CPU, the job would only use up its time limit.
        job.wait_for_submission()
        if (device := self.run("job", name)["spec"]["resources"].get("device")) != "cuda":
            raise job.error(f"has the device `{device}`, expected `cuda`,")
        return job

    def rank_pids(self) -> list[int]:
        pids = []
        for pid in descendants(self.process.pid):
            with contextlib.suppress(OSError):
                if Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")[1:2] == [b"rank"]:
                    pids.append(pid)
        if not pids:
            raise BenchError("the cluster has no rank process")
        return sorted(pids)

    def signal_ranks(self, number: int) -> None:
        for pid in self.rank_pids():
            os.kill(pid, number)

    def kill(self) -> None:
        kill_tree(self.process)


class Job:
    """Follows a job. Each event gets the field `at`: the seconds since the command was started."""

    def __init__(self, cluster: Cluster, name: str, arguments: list[str]) -> None:
        self.cluster = cluster
        self.name = name
        self.has_ended = False
        self._events: list[Event] = []
        self._changed = threading.Condition()
        self._errors = cluster.task.folder / f"{name}.log"
        self._started = time.monotonic()
        with self._errors.open("w") as errors:
            command = [*cluster.base_command, *arguments, "--follow"]
            self._process = cluster.task.spawn(command, stderr=errors)
        threading.Thread(target=self._read_events, daemon=True).start()

    def _read_events(self) -> None:
        for line in self._process.stdout or ():
            arrival = time.monotonic() - self._started
            with self._changed, contextlib.suppress(json.JSONDecodeError):
                self._events.append(json.loads(line) | {"at": arrival})
                self._changed.notify_all()
        with self._changed:
            self.has_ended = True
            self._changed.notify_all()

    def events(self, kind: str) -> list[Event]:
        with self._changed:
            return [event for event in self._events if event.get("event") == kind]

    @property
    def last_step(self) -> int:
        return max((int(event["step"]) for event in self.events("step")), default=0)

    def _wait(self, description: str, find: Callable[[], T | None]) -> T:
        with self._changed:
            self._changed.wait_for(lambda: find() or self.has_ended, self.cluster.task.remaining)
        if found := find():
            return found
        raise self.error(f"has not reached {description}")

    def wait_for_submission(self) -> None:
        self._wait("the queue", lambda: self.events("status") or self.events("step"))

    def wait_for_step(self, number: int) -> Event:
        def find() -> Event | None:
            return next((event for event in self.events("step") if event["step"] >= number), None)

        return self._wait(f"step {number}", find)

    def wait_for_checkpoint(self) -> Event:
        return self._wait("a checkpoint", lambda: self.events("checkpoint"))[0]

    def wait_for_end(self) -> None:
        self._wait("its end", lambda: self.has_ended)

    def finish(self) -> Event:
        """Waits until the job has succeeded, and returns its status."""
        self.wait_for_end()
        if self._process.wait():
            raise self.error("has failed")
        return dict(self.describe()["status"])

    def seconds_per_step(self, first: int, last: int) -> float:
        """Waits for both steps, and returns the mean wall time of those between them."""
        start, end = self.wait_for_step(first), self.wait_for_step(last)
        return float((end["at"] - start["at"]) / (end["step"] - start["step"]))

    def reported_seconds_per_step(self) -> float:
        return float(statistics.median(step["time"]["total"] for step in self.events("step")[1:]))

    def describe(self) -> Event:
        """Returns the output of `cluster job`, and adds it to the report with the log and the steps."""
        document = self.cluster.run("job", self.name)
        task = self.cluster.task
        task.report.record(f"{task.name}: job", document)
        task.report.record(f"{task.name}: steps", self.events("step"))
        log = self.cluster.read_logs(self.name)
        task.report.attach(f"{task.name}: log", self._read_errors() + "\n".join(log[:60]))
        return document

    def describe_start(self) -> str:
        """Returns the line in which the rank says where the time before its first step went."""
        lines = self.cluster.read_logs(self.name)
        return next((line for line in lines if line.startswith("start:")), "")

    def _read_errors(self) -> str:
        return self._errors.read_text(errors="replace")

    def error(self, problem: str) -> BenchError:
        with self._changed:
            reasons = [it.get("error") or it.get("reason") or it.get("text") for it in self._events]
        progress = f"after {time.monotonic() - self._started:.0f} s and {self.last_step} steps"
        sections = [
            f"the job {problem} {progress}: {next(filter(None, reversed(reasons)), '')}",
            tail("\n".join(self.cluster.read_logs(self.name))),
            tail(self._read_errors(), 5),
            self.cluster.log_tail(),
        ]
        return BenchError("\n".join(filter(None, sections)))
