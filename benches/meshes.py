#!/usr/bin/env python3
"""Trains a small language model on every mesh of up to RANKS ranks and compares the bits of the weights.

A mesh is data-parallel × pipeline ranks, with each level of parallel.zero and each schedule. With --kills, a
random rank of each mesh is killed (kill -9) at a random step; at most one step may be lost, and there is
no checkpoint to continue from. Prints a Markdown table; exits with 1 if a result differs.
With --tensor T, groups of T ranks divide the matrices, and one such group takes the place of one rank.
Usage: benches/meshes.py CLUSTER [--ranks 8] [--tensor T] [--kills N] [--family gpt2|llama] [--only RANKS,PIPELINE,SCHEDULE,ZERO …]
"""

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

JOB = Path(__file__).parent.parent / "examples/rust-lm/job.toml"
TEXT = Path(__file__).resolve().parent.parent / "LICENSE-APACHE"
SCHEDULES = ["gpipe", "1f1b", "interleaved", "zero-bubble"]


def ranks_below(parent):
    """Process ids of the ranks that a process has started."""
    found = []
    for folder in Path("/proc").iterdir():
        try:
            command = (folder / "cmdline").read_text().split("\0")
            above = int((folder / "stat").read_text().rsplit(")", 1)[1].split()[1])
        except (OSError, IndexError, ValueError):
            continue
        if above == parent and "rank" in command:
            found.append(int(folder.name))
    return found


def train(cluster, settings, kill_at=None):
    """Runs a job. Returns the digest of its weights, and how many steps were computed again."""
    with tempfile.TemporaryDirectory() as folder:
        sets = [part for setting in settings for part in ("--set", setting)]
        command = [cluster, "--dir", folder, "--json", "submit", JOB, "--local", *sets]
        job = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        step = again = 0
        last, kills = {}, int(bool(kill_at))
        for line in job.stdout:
            last = json.loads(line)
            if last.get("event") != "step":
                continue
            again += max(0, step + 1 - last["step"])
            step = last["step"]
            if kill_at and step >= kill_at and (ranks := ranks_below(job.pid)):
                os.kill(random.choice(ranks), signal.SIGKILL)
                kill_at = None
        if job.wait() != 0:
            return f"failed: {last.get('error') or last.get('reason') or job.stderr.read()[-300:]}", again
        if last["restarts"] != kills:
            return f"failed: {last['restarts']} recoveries after {kills} kills", again
        return last["sha256"], again


def meshes(ranks_max, blocks):
    for ranks in range(1, ranks_max + 1):
        for pipeline in (p for p in range(1, ranks + 1) if ranks % p == 0 and p <= blocks):
            schedules = SCHEDULES if pipeline > 1 else ["1f1b"]
            for schedule in schedules:
                if schedule == "interleaved" and 2 * pipeline > blocks:
                    continue
                for zero in range(4) if ranks > pipeline else [0]:
                    yield ranks, pipeline, schedule, zero


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("cluster")
    parser.add_argument("--ranks", type=int, default=8)
    parser.add_argument("--tensor", type=int, default=1, choices=[1, 2])
    parser.add_argument("--kills", type=int, default=0)
    parser.add_argument("--family", default="llama", choices=["gpt2", "llama"])
    parser.add_argument("--only", nargs="+")
    arguments = parser.parse_args()
    steps, layers = (60, 4) if arguments.kills else (20, 4)
    job = [f"stop.max_steps={steps}", "checkpoint.every_steps=0", "batch.global=8", f"hyperparameters.layers={layers}",
           "hyperparameters.width=32", "hyperparameters.heads=2", "hyperparameters.sequence_length=32",
           f"hyperparameters.family={arguments.family}", f"hyperparameters.tied={str(arguments.family == 'llama').lower()}"]
    job += [f"channels.train.uri=file://{TEXT}", "hyperparameters.validation_fraction=0.05"]
    tensor = arguments.tensor
    job.append(f"parallel.tensor={tensor}")
    expected, _ = train(arguments.cluster, [*job, f"resources.ranks={tensor}"])
    if expected.startswith("failed"):
        sys.exit(expected)
    print(f"{tensor} ranks: {expected[:16]}\n\n| ranks | data × pipeline × tensor | schedule | zero | same bits | steps again |\n|---|---|---|---|---|---|")
    tried = wrong = 0
    for ranks, pipeline, schedule, zero in meshes(arguments.ranks // tensor, layers + 2):
        if arguments.only and f"{ranks * tensor},{pipeline},{schedule},{zero}" not in arguments.only:
            continue
        mesh = [f"resources.ranks={ranks * tensor}", f"parallel.pipeline={pipeline}", f"parallel.schedule={schedule}", f"parallel.zero={zero}"]
        for _ in range(max(1, arguments.kills if ranks * tensor > 1 else 0)):
            kill_at = random.randint(5, steps - 20) if arguments.kills and ranks * tensor > 1 else None
            found, again = train(arguments.cluster, job + mesh, kill_at)
            same = found == expected and again <= 1
            tried, wrong = tried + 1, wrong + (not same)
            print(f"| {ranks * tensor} | {ranks // pipeline} × {pipeline} × {tensor} | {schedule} | {zero} | {'yes' if found == expected else found} | {again} |", flush=True)
    print(f"\n{tried} runs, {wrong} with another result or more than one step again")
    sys.exit(wrong > 0)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
