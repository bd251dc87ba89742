#!/usr/bin/env python3
"""Counts the GPU work in a GPT-2 124M training step on 8 x 1,024 tokens, and estimates its time on an H100. Then
does the same for serving an 8B Llama and training a LoRA on it.

No GPU is needed and no time is measured. The binary runs against the mock CUDA libraries in tests/gpu, which count
every launch instead of computing it. For a kernel, they run a sample of its blocks to count bytes and fused
multiply-adds; for a matrix product, both follow from the shapes. Times are calculated from these counts. Prints
Markdown tables, and fails if a count exceeds its limit.
"""

import argparse
import json
import os
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import gpu_llama
from gpu_trace import (
    WorkTotals,
    check_limit,
    dry_run_env,
    run_command,
    sum_work,
    training_step_calls,
    work_by_kernel,
)

PRECISIONS = ["f32", "tf32", "bf16"]
TOKENS = 8 * 1024
JOB = """name = "gpt2"
algorithm = "transformer"
[channels]
train = {{ uri = "file://text.txt" }}
[hyperparameters]
layers = {layers}
width = 768
heads = 12
sequence_length = 1024
vocabulary = 50257
tied = true
[batch]
global = 8
lanes = 1
microbatch = 8
[resources]
device = "cuda"
precision = "{precision}"
ranks = 1
[checkpoint]
every_steps = 0
[stop]
max_steps = 3
"""

# github.com/KellerJordan/modded-nanogpt, records/track_1_short/2024-10-13_llmc: 8 H100 took 140 ms
# for a step of 2^19 tokens.
LLM_C_SECONDS = 0.140 * 8 * TOKENS / 2**19


@dataclass
class StepProfile:
    """The counts from the mock CUDA libraries, and the estimates from `cluster plan`."""

    kernels: dict[str, WorkTotals]
    total: WorkTotals
    waits: int
    peak_bytes: int
    planned_seconds: float
    planned_bytes: float


def count(cluster: str, layers: int, precision: str) -> StepProfile:
    with tempfile.TemporaryDirectory(prefix="cohort-bench-") as temp_dir:
        folder = Path(temp_dir)
        job = folder / "job.toml"
        job.write_text(JOB.format(layers=layers, precision=precision))
        (folder / "text.txt").write_text("Any text will do.\n" * 4000)

        base_command = [cluster, "--json", "--dir", str(folder / "cluster")]
        run_command(["env", *dry_run_env(folder), *base_command, "submit", str(job), "--local"])
        plan = json.loads(run_command([*base_command, "plan", str(job), "--gpus", "1"]))["given"]
        calls = training_step_calls(folder) or sys.exit("no process has made three steps")

    waits = sum(call.kind == "wait" for call in calls)
    peak_bytes = max(call.live_bytes for call in calls)
    estimates = sum(plan["time"].values()), sum(plan["memory"].values())
    return StepProfile(work_by_kernel(calls), sum_work(calls), waits, peak_bytes, *estimates)


def report_gpt2(cluster: str, layers: int, precisions: list[str]) -> list[str]:
    """Prints the GPT-2 tables and returns a message for each exceeded limit."""
    steps = {precision: count(cluster, layers, precision) for precision in precisions}
    for precision, step in steps.items():
        print(f"| kernel, {precision} | launches | GB | GFLOP | estimated ms |")
        print("|---" * 5 + "|")
        for label, work in sorted(step.kernels.items(), key=lambda item: -item[1].seconds):
            print(f"| {label} | {work.cells()} |")
        print()

    print(
        "| precision | launches | GB | GFLOP | estimated ms | by `cluster plan` | to llm.c "
        "| waits | memory, GiB | by `cluster plan` |"
    )
    print("|---" * 10 + "|")
    for precision, step in steps.items():
        ratio = f"{step.total.seconds / LLM_C_SECONDS:.2f}" if layers == 12 else ""
        print(
            f"| {precision} | {step.total.cells()} | {step.planned_seconds * 1e3:.1f} | {ratio} "
            f"| {step.waits} | {step.peak_bytes / 2**30:.1f} | {step.planned_bytes / 2**30:.1f} |"
        )
    print(f"\nllm.c was measured at {LLM_C_SECONDS * 1e3:.1f} ms for as many tokens.\n")

    if "bf16" not in steps:
        return []
    return check_limit(
        "the ratio to llm.c in bf16", steps["bf16"].total.seconds / LLM_C_SECONDS, 1.4
    )


def main() -> None:
    parts = [*PRECISIONS, *gpu_llama.MEMORY_LIMITS_GB]
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.abspath, help="the program")
    parser.add_argument("--layers", type=int, help="fewer, for a quick try")
    parser.add_argument("--only", nargs="+", default=parts, choices=parts)
    args = parser.parse_args()
    violations = []

    if precisions := [part for part in args.only if part in PRECISIONS]:
        violations += report_gpt2(args.cluster, args.layers or 12, precisions)
    if llama_parts := [part for part in args.only if part in gpu_llama.MEMORY_LIMITS_GB]:
        violations += gpu_llama.count(args.cluster, args.layers or gpu_llama.LAYERS, llama_parts)
    print("\nAll times are estimates.")
    sys.exit("\n".join(violations) or 0)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
