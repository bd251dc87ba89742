#!/usr/bin/env python3
"""Runs pipelines of many steps twice: a chain in which each step reads the output of the one
before, and a wide one in which no step waits. The programs do almost nothing, so the time of the
first run is overhead. The second run must be all cached. Fails if a step is lost or runs twice.

Usage: benches/pipeline.py CLUSTER [STEPS]
CLUSTER is the path of the program `cluster`. By default 500 steps.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import results

PROGRAM = 'echo "$1" >> "$2"; echo "$1" > "$CLUSTER_OUTPUT_DIR/number"\n'


def write(folder: Path, steps: int, is_chain: bool) -> None:
    folder.mkdir()
    (folder / "step.sh").write_text(PROGRAM)
    lines = []
    for step in range(steps):
        lines += [f"[steps.s{step}.run]", f'command = "sh step.sh {step} {folder}.log"']
        if is_chain and step > 0:
            lines.append(f'data = {{ before = "{{steps.s{step - 1}.output}}" }}')
    (folder / "pipeline.toml").write_text("\n".join(lines))


def timed(cluster: list[str], folder: Path, steps: int, state: str) -> float:
    began = time.monotonic()
    line = [*cluster, "pipeline", "run", str(folder / "pipeline.toml")]
    done = subprocess.run(line, stdout=subprocess.PIPE, check=True)
    seconds = time.monotonic() - began
    found = json.loads(done.stdout.splitlines()[-1])["steps"]
    assert [step["state"] for step in found] == [state] * steps
    started = folder.with_suffix(".log").read_text().split()
    assert sorted(map(int, started)) == list(range(steps))
    return seconds


def main(program: str, count: str = "500") -> None:
    steps = int(count)
    with tempfile.TemporaryDirectory() as root:
        cluster = [str(Path(program).resolve()), "--json", "--dir", f"{root}/cluster"]
        up = [*cluster, "up", "--port", "0", "--slots", "4"]
        with subprocess.Popen(up, stdout=subprocess.PIPE) as running:
            try:
                assert running.stdout is not None and running.stdout.readline()
                for shape in ("chain", "wide"):
                    folder = Path(root, shape)
                    write(folder, steps, shape == "chain")
                    first = timed(cluster, folder, steps, "succeeded")
                    second = timed(cluster, folder, steps, "cached")
                    name = f"a step of {steps}, " + (
                        "in a chain" if shape == "chain" else "on 4 slots"
                    )
                    results.figure(
                        name, 1e3 * first / steps, "ms", note=f"all cached: {second:.1f} s"
                    )
            finally:
                running.terminate()
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main(*sys.argv[1:])
