"""The part `lora`: on an imported 8B model, QLoRA's memory, and LoRA's speed beside PEFT."""

import contextlib
import json
import random
import signal
import statistics
import time
from collections.abc import Iterator
from pathlib import Path

from results import Row

from gpu import speed
from gpu.inputs import BASE_MODEL, REUSABLE_MARKER, Inputs
from gpu.jobs import Cluster, Job, Settings
from gpu.tasks import BenchError, Task

NAME = "llama8b"
SPEED_TARGET = 1.1
QLORA_TARGET_GIB = 10
CHATS_TARGET = 2
# The lengths are log-normal. Eight chats, the Trainer's default batch, of the longest must fit with PEFT.
MEDIAN_CHAT_TOKENS = 300
MAX_CHAT_TOKENS = 1024
PEFT_BATCH = 8
CHAT_STEPS = 10
QLORA_SETTINGS = {
    "hyperparameters.frozen_weights": "int4",
    "parallel.recompute": "full",
    "batch.global": 1,
}


@contextlib.contextmanager
def running_job(cluster: Cluster, folder: Path, name: str, settings: Settings) -> Iterator[Job]:
    # An unfinished job would restart in the next run that uses this cluster's folder.
    marker = folder / REUSABLE_MARKER
    was_reusable = marker.exists()
    marker.unlink(missing_ok=True)
    job = cluster.submit(f"{name}-{int(time.time())}", settings)
    try:
        yield job
        job.describe()
    finally:
        with contextlib.suppress(BenchError):
            if not job.has_ended:
                cluster.run("stop", job.name)
                job.wait_for_end()
            if was_reusable:
                marker.touch()


def measure_qlora(task: Task, cluster: Cluster, folder: Path, settings: Settings) -> None:
    host = cluster.host
    idle_gib = host.used_gib()
    with running_job(cluster, folder, "qlora", {**settings, **QLORA_SETTINGS}) as job:
        with host.sample_memory(task) as memory:
            start_seconds = job.wait_for_step(1)["at"]
            job.wait_for_step(speed.WARM_UP_STEPS)
        seconds = job.seconds_per_step(speed.WARM_UP_STEPS + 1, 2 * speed.WARM_UP_STEPS + 1)

        report = task.report
        report.figure(f"{NAME}: QLoRA's step 1", start_seconds, "s", note=job.describe_start())
        report.figure(f"{NAME}: QLoRA's step of one sequence", seconds * 1e3, "ms")
        if not host.is_rehearsal:
            gib = max(memory) - idle_gib
            report.figure(f"{NAME}: QLoRA's memory", gib, "GiB", at_most=QLORA_TARGET_GIB)


def write_chats(path: Path, text: str, max_length: int) -> list[int]:
    """Writes prompts with responses, and returns their lengths. The base model has a token for each byte."""
    generator = random.Random(0)
    median = MEDIAN_CHAT_TOKENS * max_length / MAX_CHAT_TOKENS
    draws = (round(median * generator.lognormvariate(0, 0.7)) for _ in range(600))
    lengths = [min(max(draw, 4), max_length) for draw in draws]
    text = "".join(filter(str.isascii, text))
    with path.open("w") as file:
        for length in lengths:
            # The job adds an end token.
            chat = text[generator.randrange(len(text) - length) :][: length - 1]
            row = {"prompt": chat[: length // 3], "completion": chat[length // 3 :]}
            print(json.dumps(row), file=file)
    return lengths


def measure_chats(
    task: Task, inputs: Inputs, cluster: Cluster, folder: Path, settings: Settings
) -> None:
    # A new process imports PyTorch while the job runs. Both would not fit the GPU at once.
    peer = inputs.peers.get(NAME)
    path = task.folder / "chats.jsonl"
    max_length = min(MAX_CHAT_TOKENS, inputs.host.workload(NAME).length)
    lengths = write_chats(path, inputs.corpus.sample.read_text(encoding="utf-8"), max_length)
    with running_job(
        cluster, folder, "chats", {**settings, "channels.train.uri": str(path)}
    ) as job:
        first, last = speed.WARM_UP_STEPS, speed.WARM_UP_STEPS + CHAT_STEPS
        seconds = job.seconds_per_step(first, last)
        timed = [step for step in job.events("step") if first < step["step"] <= last]
        tokens = statistics.mean(it["tokens_per_second"] * it["time"]["total"] for it in timed)
    task.report.record(f"{task.name}: Cohort's tokens/s", tokens / seconds)

    batches = [lengths[step * PEFT_BATCH :][:PEFT_BATCH] for step in range(CHAT_STEPS)]
    try:
        theirs = peer.call(task, "time_chats", batches=batches)
    finally:
        peer.kill()
    padding = 1 - sum(map(sum, batches)) / (PEFT_BATCH * sum(map(max, batches)))
    note = f"{min(lengths)} to {max(lengths)} tokens a chat; Cohort's steps have {tokens:.0f}; "
    note += f"{padding:.0%} of PEFT's batches of {PEFT_BATCH} are padding"
    rates = ("tokens/s", [tokens / seconds], "PEFT's defaults", [theirs])
    name = f"{NAME}: LoRA on chats of mixed lengths"
    task.report.add(Row(name, *rates, at_least=CHATS_TARGET, note=note))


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
    idle_gib = host.used_gib()
    # QLoRA comes first, so that PyTorch has no memory on the GPU yet.
    task.attempt("QLoRA", 90, measure_qlora, cluster, folder, settings)

    with running_job(cluster, folder, "lora", settings) as job:
        start_seconds = job.wait_for_step(1)["at"]
        note = job.describe_start()
        task.report.figure(f"{NAME}: LoRA's step 1", start_seconds, "s", at_most=20, note=note)
        job.wait_for_step(speed.WARM_UP_STEPS)
        task.attempt("cluster profile", 20, speed.record_profile, job)
        ours = speed.Usage(gib=host.used_gib() - idle_gib)
        cluster.signal_ranks(signal.SIGSTOP)
        task.attempt("LoRA beside PEFT", 90, speed.alternate, inputs, NAME, job, ours, SPEED_TARGET)
        cluster.signal_ranks(signal.SIGCONT)
    task.attempt("LoRA on chats", 90, measure_chats, inputs, cluster, folder, settings)
