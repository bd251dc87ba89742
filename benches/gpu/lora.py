"""The part `lora`: LoRA on an imported 8B model: its start, and its speed beside PEFT."""

import contextlib
import signal
import time

from gpu import speed
from gpu.inputs import BASE_MODEL, REUSABLE_MARKER, Inputs
from gpu.jobs import Cluster
from gpu.tasks import BenchError, Task

NAME = "llama8b"
SPEED_TARGET = 1.1


def measure(task: Task, inputs: Inputs) -> None:
    host = inputs.host
    folder = task.result(inputs.base_model, "the imported 8B model")
    workload = host.workload(NAME)
    settings = workload.batch_settings() | speed.TIMING_SETTINGS
    settings |= {"model.from": BASE_MODEL, "hyperparameters.lora_rank": workload.lora_rank}
    # The generated weights repeat or are mostly zeros, so the end token can look untrained.
    settings["hyperparameters.unlearnable_data"] = "allow"
    settings["channels.train.uri"] = str(inputs.corpus.sample)
    cluster = Cluster(task, host, folder=folder)
    (folder / REUSABLE_MARKER).unlink()
    idle_gib = host.used_gib()
    job = cluster.submit(f"lora-{int(time.time())}", settings)
    try:
        start_seconds = job.wait_for_step(1)["at"]
        note = job.describe_start()
        task.report.figure(f"{NAME}: LoRA's step 1", start_seconds, "s", at_most=20, note=note)
        job.wait_for_step(speed.WARM_UP_STEPS)
        task.attempt("cluster profile", 20, speed.record_profile, job)
        ours = speed.Usage(gib=host.used_gib() - idle_gib)
        cluster.signal_ranks(signal.SIGSTOP)
        task.attempt("LoRA beside PEFT", 90, speed.alternate, inputs, NAME, job, ours, SPEED_TARGET)
        cluster.signal_ranks(signal.SIGCONT)
        job.describe()
    finally:
        # An unfinished job would restart in the next run that uses this cluster's folder.
        with contextlib.suppress(BenchError):
            if not job.has_ended:
                cluster.run("stop", job.name)
                job.wait_for_end()
            (folder / REUSABLE_MARKER).touch()
