"""Step time of each way to divide a job among two ranks, beside data parallelism and PyTorch's FSDP2.

Usage: benches/plans.py CLUSTER_BINARY PYTORCH_VENV [--rounds N] [--steps N] [--only PLAN …]
Trains the GPT of benches/train.py. Prints a Markdown table of medians; the programs run in turns.
"""

import argparse
import os
import statistics
import tempfile

from train import gpt_job, ours, text_file, theirs

BATCH = 8
PLANS = {
    "data-parallel": [],
    "zero 1": ["parallel.zero=1"],
    "zero 2": ["parallel.zero=2"],
    "zero 3": ["parallel.zero=3"],
    "zero 3 without copies": ["parallel.zero=3", "parallel.copies=false"],
    "pipeline 2": ["parallel.pipeline=2", "batch.microbatch=2"],
    "pipeline 2, zero-bubble": ["parallel.pipeline=2", "batch.microbatch=2", "parallel.schedule=zero-bubble"],
    "tensor 2": ["parallel.tensor=2"],
}


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("binary")
    parser.add_argument("venv")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=8)
    parser.add_argument("--only", nargs="+", default=[*PLANS, "DDP"], choices=[*PLANS, "DDP"])
    args = parser.parse_args()
    folder = tempfile.mkdtemp(prefix="cohort-bench-")
    text = text_file(folder)
    job = gpt_job(folder, text)
    runs = {name: [] for name in ["data-parallel", *args.only, "FSDP2"]}
    for _ in range(args.rounds):
        for name, own in runs.items():
            if name in PLANS:
                own.append(ours(args.binary, job, 2, 1, BATCH, 2, args.steps, *PLANS[name]))
            else:
                own.append(theirs(args.venv, "gpt", text, 2, 1, BATCH, args.steps, *(["--shard"] if name == "FSDP2" else [])))
    print("| plan | tokens/s | ratio to data-parallel (spread) | ratio to FSDP2 (spread) | memory MB |")
    print("|---|---|---|---|---|")
    for name, own in runs.items():
        def ratio(other):
            found = [a["tokens_per_second"] / b["tokens_per_second"] for a, b in zip(own, runs[other])]
            return f"{statistics.median(found):.2f} ({min(found):.2f}–{max(found):.2f})"
        middle = lambda key: statistics.median(run[key] for run in own)
        print(f"| {name} | {middle('tokens_per_second'):.0f} | {ratio('data-parallel')} | {ratio('FSDP2')} "
              f"| {middle('memory_bytes') / 1e6:.0f} |", flush=True)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
