"""The part `fp8`: GPT-2 learns as well in FP8 as in bf16, with the same bits on any ranks."""

from concurrent import futures

from gpu import bits
from gpu.inputs import Inputs
from gpu.jobs import Cluster
from gpu.tasks import Task
from gpu.workloads import FP8_SETTINGS

STEPS = 2000
REHEARSAL_STEPS = 12


def validation_loss(task: Task, inputs: Inputs, precision: str) -> float:
    settings = inputs.host.workload("gpt2-short").settings()
    settings |= inputs.corpus.settings(inputs.pack(task, "train"))
    settings |= {
        "channels.validation.uri": str(inputs.pack(task, "validation")),
        "stop.max_steps": REHEARSAL_STEPS if inputs.host.is_rehearsal else STEPS,
        "checkpoint.every_steps": 0,
        "resources.device": "cuda",
        "resources.precision": precision,
    }
    status = Cluster(task, inputs.host).submit(precision, settings).finish()
    return float(status["model"]["metrics"]["validation:loss"])


def measure(task: Task, inputs: Inputs) -> None:
    runs = [task.start(f"gpt2 in {it}", 300, validation_loss, inputs, it) for it in ("fp8", "bf16")]
    layouts = {
        "1 rank in FP8": bits.Layout(1, FP8_SETTINGS),
        "2 ranks in FP8, one killed": bits.Layout(2, FP8_SETTINGS, kills_rank=True),
    }
    bits.compare_layouts(task, inputs, bits.choose_gpus(task, inputs), layouts)

    futures.wait(runs, task.remaining)
    fp8, bf16 = (task.result(run, "both validation losses") for run in runs)
    label, note = "fp8: validation loss, against bf16", f"{fp8:.4f} and {bf16:.4f}"
    task.report.figure(label, 100 * (fp8 / bf16 - 1), "%", at_least=-0.5, at_most=0.5, note=note)
