#!/usr/bin/env python3
"""Measures the overhead of a hyperparameter tuning trial.

A search runs one trial at a time, each of which only prints its result. The time from one start to the next is
therefore all overhead: proposing parameters, commits, process startup, logs and metrics. Fails if a trial is lost
or runs twice.

Usage: benches/speed/trials.py CLUSTER [TRIALS] [STRATEGY]
CLUSTER is the path of the `cluster` binary. The default is 1,000 trials with the `random` strategy.
"""

import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results

TRIAL_SCRIPT = "echo $(date +%s.%N) {x} {y} {z} >> starts; echo loss {x}"


def main(binary: str, trials: str = "1000", strategy: str = "random") -> None:
    flags = ["--param=x=0..1", "--param=y=log:1e-5..1", "--param=z=a,b,c", "--minimize=loss"]
    flags += [r"--metric=loss=loss (\S+)", f"--trials={trials}", f"--strategy={strategy}"]
    command = [str(Path(binary).resolve()), "--json", "tune", "--local", *flags]

    with tempfile.TemporaryDirectory() as folder:
        result = subprocess.run(
            [*command, "--", "sh", "-c", TRIAL_SCRIPT],
            cwd=folder,
            stdout=subprocess.PIPE,
            check=True,
        )
        starts = [entry.split() for entry in Path(folder, "starts").read_text().splitlines()]

    reported_trials = json.loads(result.stdout.splitlines()[-1])["trials"]
    assert len(reported_trials) == int(trials)
    assert [entry[1:] for entry in starts] == [
        list(entry["parameters"].values()) for entry in reported_trials
    ]
    assert all(entry["value"] == float(entry["parameters"]["x"]) for entry in reported_trials)

    gaps = [float(after[0]) - float(before[0]) for before, after in itertools.pairwise(starts)]
    tenth = max(len(gaps) // 10, 1)
    note = f"last tenth: {1e3 * statistics.median(gaps[-tenth:]):.0f} ms"
    results.figure(f"a trial of {trials}, {strategy}", [1e3 * gap for gap in gaps], "ms", note=note)
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main(*sys.argv[1:])
