"""The part `checkpoints`: how long a checkpoint stops training, and what default checkpoints cost."""

import itertools
import statistics
from typing import Any

from gpu.inputs import Inputs
from gpu.jobs import Cluster, Job
from gpu.tasks import Task

# A rank pins memory for its checkpoints during the first steps, and must have time to finish.
STALL_INTERVAL = 40
REHEARSAL_STALL_INTERVAL = 6
# A copy that runs beside training may delay the following steps too.
STALL_STEPS = 4
FIRST_TIMED_STEP = 5
# The timed steps with default checkpoints, which are whole intervals of 100, and without any.
TIMED_STEPS = {"gpt2-short": (400, 150), "gpt2": (200, 40)}
REHEARSAL_STEPS = (6, 3)


def stall_seconds(job: Job, step: int) -> float:
    """Returns by how much the steps from `step` on were later than usual steps."""
    pairs = itertools.pairwise(job.events("step"))
    usual: float = statistics.median(later["at"] - earlier["at"] for earlier, later in pairs)
    return (job.seconds_per_step(step - 1, step - 1 + STALL_STEPS) - usual) * STALL_STEPS


def measure_stall(task: Task, inputs: Inputs) -> None:
    interval = REHEARSAL_STALL_INTERVAL if inputs.host.is_rehearsal else STALL_INTERVAL
    # Skipping lets the second checkpoint follow as soon as the first is written, without a wait.
    settings = inputs.short_job(task, "llama1b") | {
        "checkpoint.every_steps": interval,
        "checkpoint.when_behind": "skip",
        "checkpoint.keep": 1,
    }
    job = Cluster(task, inputs.host).submit("stall", settings)
    job.wait_for_step(interval + STALL_STEPS)
    staged = job.wait_for_step(interval)
    note = f"Cohort reports {staged['time']['checkpoint']:.3f} s"
    first_stall = stall_seconds(job, interval)
    task.report.figure(
        "llama1b: first checkpoint's stall", first_stall, "s", at_most=0.1, note=note
    )

    written = job.wait_for_checkpoint()
    next_due = (job.last_step // interval + 1) * interval
    job.wait_for_step(next_due + STALL_STEPS)
    # The second checkpoint is at one of the last two steps at which one was due.
    candidates = {max(2 * interval, next_due - interval), next_due}
    second_stall = max(stall_seconds(job, step) for step in candidates)
    note = f"{written['bytes'] / 1e9:.1f} GB were written in {written['at'] - staged['at']:.1f} s"
    task.report.figure(
        "llama1b: second checkpoint's stall", second_stall, "s", at_most=0.1, note=note
    )
    job.describe()


def time_steps(
    task: Task, inputs: Inputs, settings: dict[str, Any], steps: int
) -> tuple[float, int]:
    """Returns the mean wall time of a step, and the number of checkpoints that were started."""
    job = Cluster(task, inputs.host).submit("saves", settings)
    seconds = job.seconds_per_step(FIRST_TIMED_STEP, FIRST_TIMED_STEP + steps)
    job.describe()
    return seconds, sum(step["time"]["checkpoint"] > 0 for step in job.events("step"))


def measure_cost(task: Task, inputs: Inputs, name: str) -> None:
    label = f"gpt2 {inputs.host.workload(name).batch_label}"
    settings = inputs.short_job(task, name)
    steps, plain_steps = REHEARSAL_STEPS if inputs.host.is_rehearsal else TIMED_STEPS[name]
    saving = task.attempt(f"{label} with checkpoints", 60, time_steps, inputs, settings, steps)
    settings["checkpoint.every_steps"] = 0
    plain = task.attempt(f"{label} without", 30, time_steps, inputs, settings, plain_steps)
    if saving and plain:
        (seconds, count), (plain_seconds, _) = saving, plain
        note = f"{seconds * 1e3:.1f} and {plain_seconds * 1e3:.1f} ms; {count} in {steps} steps"
        ratio = seconds / plain_seconds
        task.report.figure(f"{label}: default checkpoints / none", ratio, at_most=1.02, note=note)


def measure(task: Task, inputs: Inputs) -> None:
    task.attempt("llama1b with checkpoints", 100, measure_stall, inputs)
    for name in TIMED_STEPS:
        measure_cost(task, inputs, name)
