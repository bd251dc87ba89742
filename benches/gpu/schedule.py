"""Runs the parts: first those without timing, side by side, and then each timed part alone."""

import argparse
import fcntl
import shutil
from collections.abc import Callable
from concurrent import futures
from dataclasses import dataclass

from gpu import bits, checkpoints, cnn, fp8, lora, main_job, recovery, serving, speed, tools
from gpu.host import Host, prepare_environment
from gpu.inputs import Inputs
from gpu.report import Report
from gpu.tasks import GRACE_SECONDS, BenchError, Task

DEFAULT_BUDGET_SECONDS = 1200
# The mocks compile and run kernels far more slowly than a GPU.
REHEARSAL_LIMIT_FACTOR = 10


@dataclass(frozen=True)
class Part:
    run: Callable[[Task, Inputs], None]
    limit_seconds: float
    is_timed: bool
    summary: str


PARTS = {
    "check": Part(tools.check_gpu, 200, False, "`cluster check gpu`"),
    "bits": Part(bits.measure, 220, False, "equal weights in each layout, and after a kill"),
    "main": Part(main_job.measure, 290, False, "GPT-2 to its end: loss, lost cluster, serving"),
    "fp8": Part(fp8.measure, 300, False, "the loss and the bits in FP8"),
    "speed": Part(speed.measure, 300, True, "speed, memory, start and plan of four jobs"),
    "kernels": Part(tools.run_gpu_bench, 180, True, "checks, times and profiles of `gpu-bench`"),
    "lora": Part(lora.measure, 380, True, "the start and the speed of LoRA on an 8B model"),
    "serving": Part(serving.measure, 200, True, "an 8B model under load"),
    "checkpoints": Part(checkpoints.measure, 240, True, "how long checkpoints stop training"),
    "recovery": Part(recovery.measure, 200, True, "PyTorch programs after a killed rank"),
    "cnn": Part(cnn.measure, 90, True, "the speed of the image classifier"),
}


def run_parts(root: Task, inputs: Inputs, names: list[str]) -> None:
    parts = {name: part for name, part in PARTS.items() if name in names}
    untimed = [
        root.start(name, part.limit_seconds, part.run, inputs)
        for name, part in parts.items()
        if not part.is_timed
    ]
    futures.wait(untimed, root.remaining + 2 * GRACE_SECONDS)
    inputs.peers.wait_until_compiled(root)

    # The import needs no GPU. If it is slow, it continues until a part waits for it.
    if {"lora", "serving"}.intersection(parts) and not inputs.base_model.done():
        root.report.attach("timed parts", "The 8B model was still being imported at their start.")
    for name, part in parts.items():
        if part.is_timed:
            root.attempt(name, part.limit_seconds, part.run, inputs)


def measure(args: argparse.Namespace) -> bool:
    """Returns whether all parts have run and met their targets."""
    prepare_environment(args.rehearse)
    host = Host(args.work, args.rehearse, args.set)
    factor = REHEARSAL_LIMIT_FACTOR if args.rehearse else 1
    budget = args.budget or DEFAULT_BUDGET_SECONDS * factor

    with (host.work / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise BenchError(f"another run uses `{host.work}`: wait, or change --work") from None

        scratch = host.work / "scratch"
        shutil.rmtree(scratch, ignore_errors=True)
        report = Report(args.output.resolve(), host.describe())
        # The budget includes the time that the last task needs to end.
        root = Task("measure", budget - 2 * GRACE_SECONDS, scratch, report, factor)
        try:
            run_parts(root, Inputs(root, host, args.parts, args.text), args.parts)
        except KeyboardInterrupt:
            report.fail("measure", "interrupted")
        finally:
            root.kill()
            shutil.rmtree(scratch, ignore_errors=True)
            report.print_summary()
    return report.has_passed
