#!/usr/bin/env python3
"""Measures pipeline overhead on a chain of dependent steps and on a wide pipeline of independent steps.

Each pipeline runs twice. The steps do almost nothing, so the first run's time is overhead. The second run must be
fully cached. Fails if a step is lost or runs twice.

Usage: benches/speed/pipeline.py CLUSTER [STEPS]
CLUSTER is the path of the `cluster` binary. The default is 500 steps.
"""

import json
import os
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness.cluster import Cluster

STEP_SCRIPT = 'echo "$1" >> "$2"; echo "$1" > "$CLUSTER_OUTPUT_DIR/number"\n'


def write_pipeline(folder: Path, steps: int, is_chain: bool) -> None:
    folder.mkdir()
    (folder / "step.sh").write_text(STEP_SCRIPT)

    lines = []
    for step in range(steps):
        lines += [f"[steps.s{step}.run]", f'command = "sh step.sh {step} {folder}.log"']
        if is_chain and step > 0:
            lines.append(f'data = {{ before = "{{steps.s{step - 1}.output}}" }}')
    (folder / "pipeline.toml").write_text("\n".join(lines))


def time_pipeline_run(cluster: Cluster, folder: Path, steps: int, state: str) -> float:
    started_at = time.monotonic()
    output = cluster.run("--json", "pipeline", "run", str(folder / "pipeline.toml"))
    seconds = time.monotonic() - started_at

    step_statuses = json.loads(output.splitlines()[-1])["steps"]
    assert [step["state"] for step in step_statuses] == [state] * steps
    executed_steps = folder.with_suffix(".log").read_text().split()
    assert sorted(map(int, executed_steps)) == list(range(steps))
    return seconds


def main(binary: str, count: str = "500") -> None:
    steps = int(count)
    with tempfile.TemporaryDirectory() as root:
        cluster = Cluster(binary, Path(root), "--dir", f"{root}/cluster")
        with cluster.up("--slots=4"):
            for shape in ("chain", "wide"):
                folder = Path(root, shape)
                write_pipeline(folder, steps, shape == "chain")
                cold_seconds = time_pipeline_run(cluster, folder, steps, "succeeded")
                cached_seconds = time_pipeline_run(cluster, folder, steps, "cached")

                # Report the mean time per step.
                name = f"a step of {steps}, " + ("in a chain" if shape == "chain" else "on 4 slots")
                results.figure(
                    name,
                    1e3 * cold_seconds / steps,
                    "ms",
                    note=f"all cached: {cached_seconds:.1f} s",
                )
    results.finish()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main(*sys.argv[1:])
