#!/usr/bin/env python3
"""Trains a model that is larger than the memory limit of each process, and checks its export.

Usage: PYTHON benches/speed/large_training.py CLUSTER [--layers 64] [--memory-limit 768]

Sixteen ranks initialise a Llama and train it. All of them are killed after a checkpoint. The job
then resumes on another mesh, and writes a sharded model. `transformers` must compute the same
log-probabilities from the export as Cohort does from the model. PYTHON needs `transformers`.
"""

import argparse
import contextlib
import json
import os
import re
import signal
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster, free_ports, wait_until
from streaming_cases.common import MIB, peak_memory_mib

RANKS = 16
PROMPT = "Licensed under the Apache"
MAX_DIFFERENCE = 1e-3
JOB = """
name = "large"
algorithm = "transformer"
channels.train.uri = "{text}"
batch = {{ global = 4, lanes = 4 }}
resources = {{ ranks = {ranks}, memory = "{memory_limit}MiB" }}
parallel = {{ pipeline = 4, zero = 3, copies = false }}
checkpoint = {{ every_steps = 2, keep = 1 }}
recovery = {{ max_failures = 0, hang_min = "5m" }}
stop.max_steps = 1000
output.shard_size = "128MiB"

[hyperparameters]
family = "llama"
layers = {layers}
width = 576
heads = 12
sequence_length = 32
schedule = "constant"
warmup_steps = 0
"""


def rank_pids(cluster_pid: int) -> list[int]:
    pids = []
    for folder in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_child = re.search(rf"PPid:\s+{cluster_pid}\n", (folder / "status").read_text())
            if is_child and b"rank" in (folder / "cmdline").read_bytes().split(b"\0"):
                pids.append(int(folder.name))
    return pids


def watch_job(cluster: Cluster, is_done: Callable[[Any], Any]) -> tuple[Any, float]:
    """Waits for a status of the job. Returns it, and the highest peak memory of a rank in MiB."""
    peaks = [0.0]

    def sample(status: Any) -> bool:
        for pid in rank_pids(cluster.processes["up"].pid):
            with contextlib.suppress(OSError):
                peaks.append(peak_memory_mib(pid))
        return bool(is_done(status))

    return cluster.wait_for_status("job", "large", sample), max(peaks)


def export_model(cluster: Cluster) -> float:
    """Exports the model, and returns the peak memory in MiB."""
    command = [*cluster.base_command, "export", "large", "--format=safetensors", "--output=export"]
    _, exit_status, usage = os.wait4(cluster.spawn("export", command, "export.log").pid, 0)
    assert exit_status == 0, "the export has failed"
    return usage.ru_maxrss / 1024


def score_with_cohort(cluster: Cluster) -> list[float]:
    """Returns the log-probability of each token of the prompt after the first."""
    [port] = free_ports(1)
    command = [*cluster.base_command, "serve", "large", f"--listen=127.0.0.1:{port}"]
    cluster.spawn("serve", command, "serve.log")
    body = {"model": "large", "prompt": PROMPT, "echo": True, "logprobs": 0, "max_tokens": 0}
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}/v1/completions",
        json.dumps(body).encode(),
        {"Content-Type": "application/json"},
    )

    def try_request() -> Any:
        with contextlib.suppress(OSError), urllib.request.urlopen(request) as response:
            return json.load(response)
        assert cluster.processes["serve"].poll() is None, "the server has exited"
        return None

    response = wait_until("the server", try_request)
    return list(response["choices"][0]["logprobs"]["token_logprobs"][1:])


def score_with_transformers(folder: Path) -> list[float]:
    # These imports are late, because a child process's peak memory starts at that of its parent.
    import torch
    import transformers

    model = transformers.AutoModelForCausalLM.from_pretrained(folder)
    tokens = torch.tensor(list(PROMPT.encode()))
    with torch.no_grad():
        scores = model(tokens[None]).logits[0, :-1].log_softmax(-1)
    return list(scores.gather(1, tokens[1:, None]).flatten().tolist())


def run(cluster: Cluster, memory_limit: int) -> None:
    started_at = time.monotonic()
    cluster.run("submit", "job.toml")
    _, first_peak = watch_job(cluster, lambda status: status["checkpoint"])
    for pid in rank_pids(cluster.processes["up"].pid):
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, signal.SIGKILL)

    status, _ = watch_job(cluster, lambda now: now["phase"] == "failed")
    print(f"data 4 × pipeline 4, to step {status['checkpoint']['step']}: {first_peak:.0f} MiB")

    step_limit = f"--set=stop.max_steps={status['checkpoint']['step'] + 2}"
    cluster.run("resume", "large", step_limit, "--set=parallel.tensor=2")
    status, second_peak = watch_job(cluster, lambda now: now["phase"] == "succeeded")
    print(f"data 2 × pipeline 4 × tensor 2, with the final save: {second_peak:.0f} MiB")

    export_peak = export_model(cluster)
    model_size = status["model"]["bytes"] / MIB
    print(f"export: {export_peak:.0f} MiB; model: {model_size:.0f} MiB")

    ours = score_with_cohort(cluster)
    theirs = score_with_transformers(cluster.folder / "export")
    difference = max(abs(left - right) for left, right in zip(ours, theirs, strict=True))
    print(f"log-probabilities differ by {difference:.1e}; {time.monotonic() - started_at:.0f} s")

    assert difference < MAX_DIFFERENCE
    assert max(first_peak, second_peak, export_peak) < memory_limit < model_size


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster")
    parser.add_argument("--layers", type=int, default=64)
    parser.add_argument("--memory-limit", type=int, default=768, help="MiB per process")
    args = parser.parse_args()

    text = Path(__file__).resolve().parents[2] / "LICENSE-APACHE"
    job = JOB.format(text=text, ranks=RANKS, memory_limit=args.memory_limit, layers=args.layers)
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "job.toml").write_text(job)
        cluster = Cluster(args.cluster, Path(folder), "--dir", f"{folder}/c")
        with cluster.up("--workers=1", f"--slots={RANKS}"):
            run(cluster, args.memory_limit)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    os.environ.setdefault("HF_HUB_DISABLE_TELEMETRY", "1")
    main()
