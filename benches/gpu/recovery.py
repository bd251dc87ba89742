"""The part `recovery`: how soon PyTorch programs train again after a rank is killed.

The programs start side by side, and wait before the step of the kill. Each then recovers alone.
"""

import contextlib
import os
import re
import sys
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from pathlib import Path

from results import Row

from gpu import recovery_steps as steps
from gpu.host import Host
from gpu.inputs import Inputs
from gpu.jobs import Cluster, Event, parse_json_lines
from gpu.tasks import BenchError, Task, descendants, kill_tree, tail

RANKS = 2
COMMAND_NAME = "recovery"
SPEED_TARGET = 10
LIMIT_SECONDS = 190
# The longest waits for a warm server, for an event, and for the other programs' starts.
WARM_SECONDS = 30
EVENT_SECONDS = 70
START_SECONDS = 60
LLAMA, TRAINER = (str(Path(__file__).with_name(f"recovery_{it}.py")) for it in ("llama", "trainer"))
TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--max-restarts=1"]
TORCHRUN += ["--local-addr=127.0.0.1", f"--nproc-per-node={RANKS}"]
# Ranks that share a GPU exchange everything over loopback, and take turns on the GPU.
SHARING_VARIABLES = {
    "NCCL_NET": "Socket",
    "NCCL_NVLS_ENABLE": "0",
    "NCCL_MAX_CTAS": "2",
    "NCCL_BUFFSIZE": str(32 << 20),
    "NCCL_SOCKET_NTHREADS": "2",
    "NCCL_NSOCKS_PERTHREAD": "2",
}


@dataclass(frozen=True)
class Program:
    script: str
    # The options of `cluster run`, or `None` for torchrun.
    options: list[str] | None
    is_killed: bool = True
    spares: int = 0


@dataclass(frozen=True)
class Outcome:
    checksums: set[int]
    # The times from the kill to the next step, and of the step after that.
    seconds: float
    step_seconds: float
    log: str


PROGRAMS = {
    "Run with a spare": Program(LLAMA, [], spares=1),
    "torchrun with DCP": Program(LLAMA, None),
    "--recover": Program(TRAINER, ["--recover"]),
    "an undisturbed Trainer": Program(TRAINER, None, is_killed=False),
}


def shares_gpu(host: Host) -> bool:
    return host.gpu_count <= RANKS


def patience(host: Host) -> int:
    """A rehearsal may run on a host with few cores."""
    return 10 if host.is_rehearsal else 1


class RunningProgram:
    def __init__(self, task: Task, host: Host, program: Program) -> None:
        self.task = task
        self.program = program
        self.patience = patience(host)
        self.cluster: Cluster | None = None
        (task.folder / steps.EVENTS).touch()
        (task.folder / steps.VICTIM).write_text("1" if program.is_killed else "-1")

        env = {"NCCL_SOCKET_IFNAME": "lo", "GLOO_SOCKET_IFNAME": "lo", "NCCL_DEBUG": "WARN"}
        env |= {"NCCL_RAS_ENABLE": "0", "OMP_NUM_THREADS": "1", "PYTHONUNBUFFERED": "1"}
        # The Trainer would import the torchao of the other parts, which uses the GPU and so cannot be preloaded.
        env["PYTHONPATH"] = ""
        if shares_gpu(host):
            gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0]
            env |= SHARING_VARIABLES | {steps.SHARED_GPU_VARIABLE: "" if host.is_rehearsal else gpu}

        if program.options is None:
            # Otherwise the restarted ranks find the addresses of the dead ones in torchrun's store.
            env["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
            command = [*TORCHRUN, program.script, str(task.folder), "torchrun"]
        else:
            gpus = [f"{host.gpu_name}:{host.gpu_mib}MiB"] * (RANKS + 1)
            config = {"worker.gpus": gpus} if shares_gpu(host) else {}
            self.cluster = Cluster(task, host, config, env=env | {"COHORT_SKIP_GPU_TEST": "1"})
            command = [*self.cluster.text_command, "run", f"--ranks={RANKS}", "--gpus=1"]
            command += [f"--name={COMMAND_NAME}", "--shared-folder", f"--spares={program.spares}"]
            command += [f"--env={name}={env[name]}" for name in env.keys() - {"PYTHONPATH"}]
            command += [*program.options, "--", sys.executable, program.script]
            command += [str(task.folder), "cohort"]
        with (task.folder / "program.log").open("w") as log:
            self.process = task.spawn(command, env, stdout=log, stderr=log)

    def read_log(self) -> str:
        """Returns the cluster's log of all processes, including spares, or else the launcher's output."""
        stored = "\n".join(self.cluster.read_logs(COMMAND_NAME)) if self.cluster else ""
        return stored or self.read_output()

    def read_output(self) -> str:
        return (self.task.folder / "program.log").read_text(errors="replace")

    def events(self, kind: str | None = None, step: int | None = None) -> list[Event]:
        # The last line may be incomplete.
        text = (self.task.folder / steps.EVENTS).read_text().rpartition("\n")[0]
        events = parse_json_lines(text)
        return [it for it in events if not kind or (it["event"], it.get("step")) == (kind, step)]

    def is_true_within(self, seconds: float, condition: Callable[[], object]) -> bool:
        deadline = time.monotonic() + min(seconds * self.patience, self.task.remaining)
        while not condition() and self.process.poll() is None and time.monotonic() < deadline:
            time.sleep(0.1)
        return bool(condition())

    def wait_for(self, kind: str, step: int | None = None, count: int = RANKS) -> list[Event]:
        if not self.is_true_within(EVENT_SECONDS, lambda: len(self.events(kind, step)) >= count):
            problem = f"no event `{kind}` of step {step}; the exit code is {self.process.poll()}"
            raise BenchError(f"{problem}\n{tail(self.read_output(), 25)}")
        return self.events(kind, step)

    def has_warm_server(self) -> bool:
        assert self.cluster
        for pid in descendants(self.cluster.process.pid):
            with contextlib.suppress(OSError):
                if Path(f"/proc/{pid}/cmdline").read_bytes().startswith(b"cohort-warm\0ready"):
                    return True
        return False

    def wait_until_ready(self) -> None:
        self.wait_for("gate")
        self.wait_for("spare", count=self.program.spares)
        if self.cluster:
            # Without a server, the log will say why the restart is cold.
            self.is_true_within(WARM_SECONDS, self.has_warm_server)

    def close(self) -> None:
        kill_tree(self.process)
        if self.cluster:
            self.cluster.kill()

    def recover(self) -> Outcome:
        (self.task.folder / steps.GATE).touch()
        compared = self.wait_for("step", steps.COMPARED_STEP)
        resumed_at = self.wait_for("step", steps.KILL_STEP)[-1]["time"]
        killed_at = next((it["time"] for it in self.events("kill")), resumed_at)
        if self.cluster:
            # With a spare, the process that starts anew is the next spare.
            self.is_true_within(10, lambda: find_start_lines(self.read_log()))
        checksums = {it["checksum"] for it in compared}
        step_seconds = compared[-1]["time"] - resumed_at
        return Outcome(checksums, resumed_at - killed_at, step_seconds, self.read_log())

    def attach_details(self) -> None:
        events = self.events()[:60]
        start = next((it["time"] for it in events if it["event"] == "kill"), time.time())
        lines = [f"{it.pop('time') - start:8.2f} s {it}" for it in events]
        cluster_log = self.cluster.log_tail() if self.cluster else ""
        self.task.report.attach(
            self.task.name, "\n".join([*lines, tail(self.read_output(), 150), cluster_log])
        )


def find_start_lines(log: str) -> list[str]:
    return re.findall(r"cluster: ((?:warm start|cold start|restarting cold).*)", log)


def run_program(
    task: Task,
    host: Host,
    program: Program,
    started: threading.Barrier,
    turn: AbstractContextManager[bool],
) -> Outcome:
    running = None
    try:
        try:
            running = RunningProgram(task, host, program)
            running.wait_until_ready()
        finally:
            with contextlib.suppress(threading.BrokenBarrierError):
                started.wait(START_SECONDS * patience(host))
        with turn, contextlib.closing(running):
            return running.recover()
    finally:
        if running:
            running.attach_details()


def check_recovery(task: Task, name: str, outcome: Outcome, reference: Outcome | None) -> None:
    lines = find_start_lines(outcome.log)
    is_warm = all(it.startswith("warm start") and "cold" not in it for it in lines)
    task.report.check(
        f"{name}: new processes start warm", bool(lines) and is_warm, "; ".join(lines)
    )
    if reference:
        checksums = outcome.checksums | reference.checksums
        task.report.check(f"{name}: equal bits", len(checksums) == 1, str(checksums))


def measure(task: Task, inputs: Inputs) -> None:
    host = inputs.host
    started, turn = threading.Barrier(len(PROGRAMS)), threading.Lock()
    futures = [
        task.start(name, LIMIT_SECONDS, run_program, host, program, started, turn)
        for name, program in PROGRAMS.items()
    ]
    spare, torchrun, recovered, undisturbed = (future.result() for future in futures)

    if spare:
        name = "llama1b: from a kill to the next step"
        note = f"a step without a failure takes {spare.step_seconds:.2f} s; "
        note += "".join(re.findall(r"connected in.*", spare.log)[:1])
        note += "; the ranks share one GPU, over sockets" * shares_gpu(host)
        if torchrun:
            times = ("s", [spare.seconds], "torchrun with DCP", [torchrun.seconds])
            task.report.add(Row(name, *times, at_least=SPEED_TARGET, note=note))
        else:
            task.report.figure(name, spare.seconds, "s", note=note)
        check_recovery(task, "Run with a spare", spare, torchrun)
    if recovered:
        task.report.figure("--recover: from a kill to the next step", recovered.seconds, "s")
        is_lossless = f"continues after step {steps.KILL_STEP - 1}" in recovered.log
        lines = re.findall(r"--recover.*(?:save|continues).*", recovered.log)
        task.report.check("--recover: no step is lost", is_lossless, "; ".join(lines))
        check_recovery(task, "--recover", recovered, undisturbed)
