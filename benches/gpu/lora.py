"""The part `lora`: how soon LoRA on an imported 8B model finishes its first step."""

import contextlib
import time

from gpu.inputs import BASE_MODEL, REUSABLE_MARKER, Inputs
from gpu.jobs import Cluster
from gpu.tasks import BenchError, Task


def measure(task: Task, inputs: Inputs) -> None:
    folder = task.result(inputs.base_model, "the imported 8B model")
    settings = inputs.host.workload("llama8b").batch_settings() | {
        "model.from": BASE_MODEL,
        "hyperparameters.lora_rank": 16,
        "channels.train.uri": str(inputs.corpus.sample),
    }
    cluster = Cluster(task, inputs.host, folder=folder)
    (folder / REUSABLE_MARKER).unlink()
    job = cluster.submit(f"lora-{int(time.time())}", settings)
    try:
        start_seconds = job.wait_for_step(1)["at"]
        step_seconds = job.seconds_per_step(3, 7)
        note = job.describe_start()
        task.report.figure(
            "llama8b, LoRA: time to step 1", start_seconds, "s", at_most=20, note=note
        )
        task.report.figure("llama8b, LoRA: a step", step_seconds * 1e3, "ms")
        job.describe()
    finally:
        # An unfinished job would restart in the next run that uses this cluster's folder.
        with contextlib.suppress(BenchError):
            if not job.has_ended:
                cluster.run("stop", job.name)
                job.wait_for_end()
            (folder / REUSABLE_MARKER).touch()
