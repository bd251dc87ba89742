"""Step time of each way to divide a job among two ranks, beside PyTorch's FSDP2.

Usage: benches/plans.py CLUSTER_BINARY PYTORCH_VENV [--rounds N] [--steps N] [--only PLAN …]
Trains the GPT of benches/train.py. The programs run in turns.
"""

import argparse
import os
import statistics
import tempfile

import results
from train import DEFAULT_LANES, PEER_SETTINGS, fastest_setting, gpt_job, ours, text_file, theirs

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
    runs = {name: [] for name in args.only}
    peer_runs = {setting: [] for setting in PEER_SETTINGS}
    for _ in range(args.rounds):
        for name, own in runs.items():
            if name in PLANS:
                own.append(ours(args.binary, job, 2, 1, BATCH, DEFAULT_LANES, args.steps, *PLANS[name]))
            else:
                own.append(theirs(args.venv, "gpt", text, 2, 1, BATCH, args.steps))
        for setting, own in peer_runs.items():
            own.append(theirs(args.venv, "gpt", text, 2, 1, BATCH, args.steps, "--shard", *PEER_SETTINGS[setting]))
    fastest = fastest_setting(peer_runs, "tokens_per_second")
    peer = peer_runs[fastest]
    speeds = lambda runs: [run["tokens_per_second"] for run in runs]
    megabytes = lambda runs: statistics.median(run["memory_bytes"] for run in runs) / 1e6
    for name, own in runs.items():
        results.ratio(f"gpt, 2 × 1, {name}", speeds(own), speeds(peer), "tokens/s", peer=f"{fastest} FSDP2",
                      note=f"{megabytes(own):.0f}/{megabytes(peer_runs['eager']):.0f} MB")
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
