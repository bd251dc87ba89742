#!/usr/bin/env python3
"""Compares random search with Hyperband on examples/digits, using the same seeds and therefore the same trials.

Prints each strategy's best validation accuracy and total training steps. Fails unless Hyperband reaches at least
the same median accuracy in at most half the steps.

Usage: benches/speed/hyperband.py CLUSTER [--trials 16] [--seeds 3] [--steps 270]

CLUSTER is the path to the `cluster` binary.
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

JOB = Path(__file__).resolve().parents[2] / "examples/digits/job.toml"
PARAMETERS = [
    "learning_rate=log:1e-5..0.3",
    "weight_decay=log:1e-4..1",
    "width=4,8,16",
]
# With nine validations, Hyperband stops poor trials at 1/9 and 1/3 of the steps. The first of these points must
# come after the warm-up.
VALIDATIONS = 9


def run_cli(program: str, folder: str, *cli_args: str) -> list[Any]:
    command = [program, "--json", "--dir", folder, *cli_args]
    result = subprocess.run(command, capture_output=True, check=False)
    assert result.returncode == 0, result
    return [json.loads(output_line) for output_line in result.stdout.splitlines()]


def run_search(args: argparse.Namespace, strategy: str, seed: int) -> tuple[float, int]:
    """Runs one search. Returns the best accuracy and the total steps run by all trials."""
    settings = [
        "resources.ranks=1",
        "batch.lanes=1",
        "checkpoint.every_steps=0",
        f"stop.max_steps={args.steps}",
        f"evaluate.every_steps={args.steps // VALIDATIONS}",
    ]
    cli_args = [f"--set={value}" for value in settings] + [
        f"--param={value}" for value in PARAMETERS
    ]
    cli_args += [f"--strategy={strategy}", f"--trials={args.trials}", f"--seed={seed}"]
    cli_args += [f"--parallel={args.parallel}", "--maximize=validation:accuracy"]

    with tempfile.TemporaryDirectory() as folder:
        started_at = time.monotonic()
        result = run_cli(args.program, folder, "tune", "--local", str(JOB), *cli_args)[-1]
        seconds = time.monotonic() - started_at
        statuses = [job["status"] for job in run_cli(args.program, folder, "jobs")]

    assert len(statuses) == args.trials and not result["best"]["cut_short"], result
    checkpoint_steps = [(status.get("checkpoint") or {"step": 0})["step"] for status in statuses]
    steps = sum(
        max(status["goodput"]["steps"], checkpoint_step)
        for status, checkpoint_step in zip(statuses, checkpoint_steps, strict=True)
    )
    best_accuracy = float(result["best"]["value"])
    print(
        f"seed {seed}, {strategy:9}: accuracy {best_accuracy:.4f}, {steps:5} steps, {seconds:.0f} s"
    )
    return best_accuracy, steps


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
        outcomes = [run_search(args, strategy, seed) for seed in range(1, args.seeds + 1)]
        totals.append(
            (
                statistics.median(outcome[0] for outcome in outcomes),
                sum(outcome[1] for outcome in outcomes),
            )
        )

    (random_accuracy, random_steps), (hyperband_accuracy, hyperband_steps) = totals
    print(
        f"median accuracy: random {random_accuracy:.4f}, Hyperband {hyperband_accuracy:.4f}, "
        f"with {hyperband_steps / random_steps:.0%} of the steps"
    )
    assert hyperband_accuracy >= random_accuracy and 2 * hyperband_steps <= random_steps


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
