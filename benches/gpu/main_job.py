"""The part `main`: GPT-2 trains to its end with default settings, as well as PyTorch does.

A second run loses its whole cluster. A new cluster resumes it from the store, and serves the model.
"""

import json
import math
import sys
import urllib.error
import urllib.request
from concurrent import futures
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from harness.llm_servers import OPENER

from gpu.inputs import Inputs
from gpu.jobs import Cluster, Event, Job, parse_json_lines
from gpu.tasks import GRACE_SECONDS, BenchError, Task

NAME = "main"
ENDPOINT = "served"
STEPS = 300
REHEARSAL_SETTINGS = {"stop.max_steps": 24, "checkpoint.every_steps": 4}
# Only the time limit of the whole part applies.
NO_LIMIT = math.inf
# Rounding has had little effect after so few steps, so their losses show whether the recipes match.
EARLY_STEPS = 10
TOP_LOGPROBS = 3
LOGPROB_TOLERANCE = 0.02


def job_settings(task: Task, inputs: Inputs) -> dict[str, Any]:
    settings = inputs.host.workload("gpt2").settings() | {"stop.max_steps": STEPS}
    settings |= inputs.corpus.settings(inputs.pack(task, "train"))
    settings["channels.validation.uri"] = str(inputs.pack(task, "validation"))
    return settings | (REHEARSAL_SETTINGS if inputs.host.is_rehearsal else {})


def export(cluster: Cluster, name: str, folder: Path) -> Path:
    cluster.run("export", name, "--format=safetensors", f"--output={folder}")
    return folder


def export_initial_weights(task: Task, inputs: Inputs, folder: Path) -> Path:
    """The initial weights depend only on the seed, and one step at a rate of 1e-17 keeps them."""
    settings = inputs.short_job(task, "gpt2") | {"batch.global": 8, "stop.max_steps": 1}
    settings |= {"hyperparameters.learning_rate": 1e-8, "hyperparameters.warmup_steps": 10**9}
    cluster = Cluster(task, inputs.host)
    cluster.submit("initial", settings).finish()
    return export(cluster, "initial", folder)


def train_until_checkpoint(task: Task, inputs: Inputs, config: dict[str, Any]) -> int:
    """Returns the last step. The end of the task kills the cluster and deletes its folder."""
    job = Cluster(task, inputs.host, config).submit(NAME, job_settings(task, inputs))
    steps = job.wait_for_step(1)["last_step"]
    job.wait_for_checkpoint()
    job.cluster.kill()
    if job.last_step >= steps:
        raise BenchError("the job has made all its steps before its first checkpoint")
    return job.last_step


def train_undisturbed(task: Task, inputs: Inputs, spec: Future[Event | None]) -> Event:
    job = Cluster(task, inputs.host).submit(NAME, job_settings(task, inputs))
    job.wait_for_step(1)
    spec.set_result(job.describe()["spec"])
    status = job.finish()
    return {
        "sha256": status["model"]["sha256"],
        "losses": {step["step"]: step["loss"] for step in job.events("step")},
        "validation_loss": status["model"]["metrics"]["validation:loss"],
    }


def train_pytorch(
    task: Task, inputs: Inputs, spec: Future[Event | None], weights: Future[Path | None]
) -> Any:
    arguments = {
        "spec": task.result(spec, "the settings of the undisturbed job"),
        "weights": str(task.result(weights, "the initial weights")),
        **{split: str(inputs.pack(task, split)) for split in ("train", "validation")},
    }
    # The GPU's memory would not suffice for the compilations and three trainings.
    inputs.peers.wait_until_compiled(task)
    result = inputs.peers.get("gpt2").call(task, "train", **arguments)
    task.report.record(task.name, result)
    return result


def call_endpoint(cluster: Cluster, route: str, body: Any = None) -> Any:
    request = urllib.request.Request(
        f"{cluster.url.rstrip('/')}/endpoints/{ENDPOINT}/{route}",
        None if body is None else json.dumps(body).encode(),
        {"Content-Type": "application/json"},
    )
    try:
        with OPENER.open(request, timeout=max(1, cluster.task.remaining)) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        log = "\n".join(cluster.read_logs(ENDPOINT)[-10:])
        raise BenchError(
            f"`{route}` returns {error.code}: {error.read().decode()}\n{log}"
        ) from None


def score_export(task: Task, inputs: Inputs, cluster: Cluster) -> Any:
    folder = export(cluster, NAME, task.folder / "export")
    # With -P, the modules beside the script cannot hide those that `transformers` imports.
    command = [sys.executable, "-P", str(Path(__file__).with_name("score_export.py")), str(folder)]
    return parse_json_lines(task.run([*command, inputs.corpus.sample, str(TOP_LOGPROBS)]))[-1]


def serve(task: Task, inputs: Inputs, cluster: Cluster) -> None:
    scoring = task.start("main: export", NO_LIMIT, score_export, inputs, cluster)
    cluster.run("deploy", NAME, f"--name={ENDPOINT}", "--gpus=1", "--listen=127.0.0.1:0")
    health = call_endpoint(cluster, "ping")
    task.report.check("main: it is served on the GPU", health.get("device") == "cuda", str(health))

    expected = task.result(scoring, "the scores of `transformers`")
    request = {"model": "default", "prompt": expected["tokens"], "max_tokens": 0, "echo": True}
    response = call_endpoint(cluster, "v1/completions", request | {"logprobs": TOP_LOGPROBS})
    served = response["choices"][0]["logprobs"]
    pairs = list(zip(served["token_logprobs"][1:], expected["token_logprobs"], strict=True))
    for ours, theirs in zip(served["top_logprobs"][1:], expected["top_logprobs"], strict=True):
        pairs += zip(sorted(ours.values(), reverse=True), theirs, strict=False)
    task.report.figure(
        "main: served log-probabilities against `transformers`",
        max(abs(ours - theirs) for ours, theirs in pairs),
        at_most=LOGPROB_TOLERANCE,
        note=f"the largest of {len(pairs)} differences",
    )


def resume(
    task: Task, inputs: Inputs, config: dict[str, Any], undisturbed: Future[Event | None]
) -> None:
    cluster = Cluster(task, inputs.host, config)
    job = Job(cluster, NAME, ["resume", NAME])
    digest = job.finish()["model"]["sha256"]
    first_step = job.wait_for_step(1)["step"]
    task.report.record("main: resumed SHA-256", digest)
    task.attempt("main: serving", NO_LIMIT, serve, inputs, cluster)

    expected = task.result(undisturbed, "the undisturbed run")["sha256"]
    note = f"{digest[:12]} and {expected[:12]}; resumed with step {first_step}"
    holds = digest == expected and first_step > 1
    task.report.check("main: a new cluster reaches the same SHA-256", holds, note)


def compare_losses(task: Task, ours: Event, theirs: Event) -> None:
    loss, peer_loss = ours["validation_loss"], theirs["validation_loss"]
    early = [
        abs(ours["losses"][step] - theirs["losses"][step - 1])
        for step in ours["losses"]
        if step <= EARLY_STEPS
    ]
    note = (
        f"{loss:.4f} and {peer_loss:.4f}; the losses of the first {EARLY_STEPS} steps differ by "
        f"at most {max(early, default=math.nan):.4f}"
    )
    label = "main: validation loss, against PyTorch's"
    task.report.figure(label, 100 * (loss / peer_loss - 1), "%", at_least=-1, at_most=1, note=note)


def measure(task: Task, inputs: Inputs) -> None:
    folder = task.folder / "initial"
    weights = task.start("main: initial weights", NO_LIMIT, export_initial_weights, inputs, folder)
    config = {"store.uri": f"file://{task.folder / 'store'}", "serve.cache_size": "256MiB"}
    # The new cluster waits 30 s for signs of life from the lost one. The other runs use that time.
    killed_at = task.attempt("main: lost cluster", 170, train_until_checkpoint, inputs, config)

    spec: Future[Event | None] = Future()
    undisturbed = task.start("main: undisturbed", NO_LIMIT, train_undisturbed, inputs, spec)
    undisturbed.add_done_callback(lambda _: None if spec.done() else spec.set_result(None))
    pytorch = task.start("main: PyTorch", NO_LIMIT, train_pytorch, inputs, spec, weights)
    runs = [undisturbed, pytorch]
    if killed_at:
        runs.append(task.start("main: new cluster", NO_LIMIT, resume, inputs, config, undisturbed))
    try:
        ours = task.result(undisturbed, "the undisturbed run")
        compare_losses(task, ours, task.result(pytorch, "PyTorch's run"))
    finally:
        futures.wait(runs, task.remaining + GRACE_SECONDS)
