#!/usr/bin/env python3
"""Measures what a trial costs beyond its program. A search runs a program that only prints its
result, one trial at a time, so the time from one start to the next is all overhead: the proposal,
the commits, the process, its logs and its metrics. Fails if a trial is lost or runs twice.

Usage: benches/trials.py CLUSTER [TRIALS] [STRATEGY]
CLUSTER is the path of the program `cluster`. By default 1,000 trials of the strategy random.
"""

import itertools
import json
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path

import results

PROGRAM = "echo $(date +%s.%N) {x} {y} {z} >> starts; echo loss {x}"


def main(program: str, trials: str = "1000", strategy: str = "random") -> None:
    words = ["--param=x=0..1", "--param=y=log:1e-5..1", "--param=z=a,b,c", "--minimize=loss"]
    words += [r"--metric=loss=loss (\S+)", f"--trials={trials}", f"--strategy={strategy}"]
    line = [str(Path(program).resolve()), "--json", "tune", "--local", *words]
    with tempfile.TemporaryDirectory() as folder:
        done = subprocess.run(
            [*line, "--", "sh", "-c", PROGRAM], cwd=folder, stdout=subprocess.PIPE, check=True
        )
        starts = [one.split() for one in Path(folder, "starts").read_text().splitlines()]
    found = json.loads(done.stdout.splitlines()[-1])["trials"]
    assert len(found) == int(trials)
    assert [one[1:] for one in starts] == [list(one["parameters"].values()) for one in found]
    assert all(one["value"] == float(one["parameters"]["x"]) for one in found)
    gaps = [float(after[0]) - float(before[0]) for before, after in itertools.pairwise(starts)]
    tenth = max(len(gaps) // 10, 1)
    note = f"last tenth: {1e3 * statistics.median(gaps[-tenth:]):.0f} ms"
    results.figure(f"a trial of {trials}, {strategy}", [1e3 * gap for gap in gaps], "ms", note=note)
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main(*sys.argv[1:])
