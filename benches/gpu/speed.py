"""The part `speed`: jobs with default settings and PyTorch, in turns on the same GPU."""

import json
import signal
import statistics
from dataclasses import dataclass, field
from typing import Any

from results import Row

from gpu.inputs import Inputs
from gpu.jobs import Cluster, Job
from gpu.tasks import BenchError, Task
from gpu.workloads import SPEED_TARGETS

ROUNDS = 3
TURN_SECONDS = 1.2
WARM_UP_STEPS = 4
START_TARGET_SECONDS = {"llama1b": 8}
PLANNED_GPUS = ("h200", "h100", "a100")
# A paused rank would count as hung.
TIMING_SETTINGS = {"checkpoint.every_steps": 0, "recovery.hang_min": "0s"}


@dataclass
class Usage:
    """A program's seconds per step in each of its turns, and its peak GPU memory."""

    seconds: list[float] = field(default_factory=list)
    gib: float = 0.0

    @property
    def milliseconds(self) -> list[float]:
        return [seconds * 1e3 for seconds in self.seconds]


def steps_per_turn(job: Job) -> int:
    return max(4, round(TURN_SECONDS / job.reported_seconds_per_step()))


def take_turn(job: Job) -> float:
    """Lets a job run, and pauses it. Returns the wall time of a step."""
    # The step that was paused, and the one whose event may be on its way, do not count.
    first = job.last_step + 2
    job.cluster.signal_ranks(signal.SIGCONT)
    seconds = job.seconds_per_step(first, first + steps_per_turn(job))
    job.cluster.signal_ranks(signal.SIGSTOP)
    return seconds


def alternate(task: Task, inputs: Inputs, name: str, job: Job, ours: Usage, target: float) -> Usage:
    """Times PyTorch and the paused job in turns. Adds the job's times to `ours`."""
    peer = inputs.peers.get(name)
    theirs = Usage()
    try:
        with inputs.host.sample_memory(task) as memory:
            allocated_gib = peer.call(task, "load", pack=str(inputs.pack(task, "validation")))
        for _ in range(ROUNDS):
            theirs.seconds.append(peer.call(task, "time_steps", count=steps_per_turn(job)))
            ours.seconds.append(take_turn(job))
    finally:
        peer.kill()
    theirs.gib = max(memory) - inputs.host.used_gib()

    note = f"Cohort reports {job.reported_seconds_per_step() * 1e3:.1f} ms"
    if tflops := job.events("step")[-1].get("gpu", {}).get("tflops"):
        note += f" and {tflops:.0f} TFLOP/s"
    times = ("ms a step", ours.milliseconds, "PyTorch", theirs.milliseconds)
    task.report.add(Row(f"{name}: speed", *times, at_least=target, note=note))
    if not inputs.host.is_rehearsal:
        note = f"{ours.gib:.1f} and {theirs.gib:.1f} GiB; PyTorch has allocated {allocated_gib:.1f}"
        ratio = ours.gib / theirs.gib
        task.report.figure(f"{name}: memory / PyTorch's", ratio, at_most=0.9, note=note)
    return theirs


def record_profile(task: Task, job: Job) -> None:
    trace = task.report.folder / f"{job.name}-trace.json"
    trace.unlink(missing_ok=True)
    command = job.cluster.text_command
    task.report.attach("cluster job", task.run([*command, "job", job.name]))
    task.report.attach(
        "cluster profile", task.run([*command, "profile", job.name, f"--output={trace}"])
    )
    document = json.loads(trace.read_bytes())
    events = document["traceEvents"] if isinstance(document, dict) else document
    task.report.check("`cluster profile` writes a trace", bool(events), f"{len(events)} events")


def compare_with_plan(
    task: Task, inputs: Inputs, name: str, plan: dict[str, Any], ours: Usage
) -> None:
    seconds, gib = sum(plan["time"].values()), sum(plan["memory"].values()) / 2**30
    rows = [("time", seconds / statistics.median(ours.seconds), f"{seconds * 1e3:.1f} ms")]
    if not inputs.host.is_rehearsal:
        rows.append(("memory", gib / ours.gib, f"{gib:.1f} GiB"))
    for quantity, ratio, note in rows:
        label = f"{name}: planned {quantity} / measured"
        task.report.figure(label, ratio, at_least=0.9, at_most=1.1, note=note)


def measure_workload(task: Task, inputs: Inputs, name: str) -> tuple[Usage, Usage | None]:
    """Returns our usage, and PyTorch's if it has run."""
    host = inputs.host
    settings = inputs.short_job(task, name) | TIMING_SETTINGS
    cluster = Cluster(task, host)
    idle_gib = host.used_gib()
    job = cluster.submit(name, settings)
    start_seconds = job.wait_for_step(1)["at"]
    with host.sample_memory(task) as memory:
        job.wait_for_step(WARM_UP_STEPS)
    cluster.signal_ranks(signal.SIGSTOP)

    spec = job.describe()["spec"]
    task.report.figure(
        f"{name}: time to step 1",
        start_seconds,
        "s",
        at_most=START_TARGET_SECONDS.get(name),
        note=job.describe_start(),
    )
    task.report.attach(f"{name}: settings", json.dumps([spec["batch"], spec["resources"]]))

    ours = Usage(gib=max(memory) - idle_gib)
    target = SPEED_TARGETS[name]
    theirs = task.attempt(f"{name} beside PyTorch", 70, alternate, inputs, name, job, ours, target)
    if not theirs:
        ours.seconds = [take_turn(job) for _ in range(ROUNDS)]
        task.report.figure(
            f"{name}: alone", ours.milliseconds, "ms a step", note=f"{ours.gib:.1f} GiB"
        )
    task.report.record(f"{name}: steps in turns", job.events("step"))
    if name == "gpt2":
        cluster.signal_ranks(signal.SIGCONT)
        task.attempt("cluster profile", 20, record_profile, job)
        cluster.signal_ranks(signal.SIGSTOP)

    gpu = next((kind for kind in PLANNED_GPUS if kind in host.gpu_name.lower()), "h100")
    plans = cluster.run("plan", *cluster.write_job(name, settings), "--gpus=1", f"--gpu={gpu}")
    task.report.record(f"{name}: plan", plans.get("given"))
    if not plans.get("given"):
        raise BenchError("`cluster plan` has no estimate for the job as it is given")
    compare_with_plan(task, inputs, name, plans["given"], ours)
    return ours, theirs


def time_lanes(task: Task, inputs: Inputs, lanes: int) -> Usage:
    settings = inputs.short_job(task, "gpt2") | TIMING_SETTINGS | {"batch.lanes": lanes}
    job = Cluster(task, inputs.host).submit("lanes", settings)
    job.wait_for_step(WARM_UP_STEPS)
    usage = Usage([take_turn(job) for _ in range(ROUNDS)])
    job.describe()
    return usage


def measure(task: Task, inputs: Inputs) -> None:
    usages = {it: task.attempt(it, 100, measure_workload, inputs, it) for it in SPEED_TARGETS}
    fp8, bf16 = usages["llama8b-8-fp8"], usages["llama8b-8"]
    if fp8 and bf16 and bf16[1]:
        times = ("ms a step", fp8[0].milliseconds, "PyTorch in bf16", bf16[1].milliseconds)
        task.report.add(Row("llama8b-8-fp8: against bf16", *times, at_least=1.3))

    one, eight = (task.attempt(f"gpt2, lanes = {n}", 40, time_lanes, inputs, n) for n in (1, 8))
    if one and eight:
        ratios = [b / a for a, b in zip(one.seconds, eight.seconds, strict=True)]
        note = " and ".join(f"{statistics.median(it.milliseconds):.1f} ms" for it in (eight, one))
        task.report.figure("gpt2: time of 8 lanes / 1 lane", ratios, at_most=1.02, note=note)
