#!/usr/bin/env python3
"""Compares the loss curves of the examples between two versions, for example after a change of the arithmetic.

Usage: benches/losses.py CLUSTER OTHER_CLUSTER
As a control, CLUSTER also runs with 4 lanes instead of 8. That changes only the order of sums.
"""

import json
import os
import pathlib
import subprocess
import sys
import tempfile

os.environ.setdefault("COHORT_OFFLINE", "1")

STEPS = [1, 10, 30, 100]


def losses(binary, job, *options):
    with tempfile.TemporaryDirectory() as folder:
        command = [binary, "--dir", folder, "--json", "submit", "--local", job, "--set", f"stop.max_steps={STEPS[-1]}"]
        events = map(json.loads, subprocess.check_output([*command, *options], text=True).splitlines())
        return {event["step"]: event["loss"] for event in events if event.get("event") == "step"}


if len(sys.argv) != 3:
    sys.exit(__doc__)
print("| example |", " | ".join(f"up to step {step}" for step in STEPS), "| last losses |")
print("|---" * (len(STEPS) + 2) + "|")
for name in ("digits", "fashion-mnist", "rust-lm"):
    job = pathlib.Path(__file__).parents[1] / "examples" / name / "job.toml"
    one = losses(sys.argv[1], job)
    for row, other in [(name, losses(sys.argv[2], job)), (f"{name}, control", losses(sys.argv[1], job, "--set", "batch.lanes=4"))]:
        both = one.keys() & other.keys()
        largest = [max(abs(one[step] - other[step]) for step in both if step <= last) for last in STEPS]
        print(f"| {row} |", " | ".join(f"{value:.0e}" for value in largest), f"| {one[max(both)]:.4f}, {other[max(both)]:.4f} |")
