#!/usr/bin/env python3
"""Tunes examples/digits with random search and with Hyperband, with the same seeds and so the same
trials. Prints the best validation accuracy of each, and the training steps that were computed.
Fails unless Hyperband has at least the same median accuracy with at most half the steps.

Usage: benches/hyperband.py CLUSTER [--trials 16] [--seeds 3] [--steps 270]
CLUSTER is the path of the program `cluster`.
"""

import argparse
import json
import os
import statistics
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

JOB = Path(__file__).resolve().parent.parent / "examples/digits/job.toml"
PARAMETERS = [
    "learning_rate=log:1e-5..0.3",
    "weight_decay=log:1e-4..1",
    "width=4,8,16",
]
# So the rungs are at a ninth and a third of the steps. The first must come after the warm-up.
VALIDATIONS = 9


def ask(program: str, folder: str, *words: str) -> list[Any]:
    line = [program, "--json", "--dir", folder, *words]
    done = subprocess.run(line, capture_output=True, check=False)
    assert done.returncode == 0, done
    return [json.loads(one) for one in done.stdout.splitlines()]


def search(args: argparse.Namespace, strategy: str, seed: int) -> tuple[float, int]:
    """The best accuracy, and the steps of all trials up to the moment at which they ended."""
    settings = [
        "resources.ranks=1",
        "batch.lanes=1",
        "checkpoint.every_steps=0",
        f"stop.max_steps={args.steps}",
        f"evaluate.every_steps={args.steps // VALIDATIONS}",
    ]
    words = [f"--set={one}" for one in settings] + [f"--param={one}" for one in PARAMETERS]
    words += [f"--strategy={strategy}", f"--trials={args.trials}", f"--seed={seed}"]
    words += [f"--parallel={args.parallel}", "--maximize=validation:accuracy"]
    with tempfile.TemporaryDirectory() as folder:
        started = time.monotonic()
        result = ask(args.program, folder, "tune", "--local", str(JOB), *words)[-1]
        seconds = time.monotonic() - started
        states = [job["status"] for job in ask(args.program, folder, "jobs")]
    assert len(states) == args.trials and not result["best"]["cut_short"], result
    saved = [(one.get("checkpoint") or {"step": 0})["step"] for one in states]
    steps = sum(max(one["goodput"]["steps"], last) for one, last in zip(states, saved, strict=True))
    best = float(result["best"]["value"])
    print(f"seed {seed}, {strategy:9}: accuracy {best:.4f}, {steps:5} steps, {seconds:.0f} s")
    return best, steps


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program")
    parser.add_argument("--trials", type=int, default=16)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=270)
    parser.add_argument("--parallel", type=int, default=2)
    args = parser.parse_args()
    totals = []
    for strategy in ("random", "hyperband"):
        found = [search(args, strategy, seed) for seed in range(1, args.seeds + 1)]
        totals.append((statistics.median(one[0] for one in found), sum(one[1] for one in found)))
    (accuracy, steps), (halved_accuracy, halved_steps) = totals
    print(
        f"median accuracy: random {accuracy:.4f}, Hyperband {halved_accuracy:.4f}, "
        f"with {halved_steps / steps:.0%} of the steps"
    )
    assert halved_accuracy >= accuracy and 2 * halved_steps <= steps


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
