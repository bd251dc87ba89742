"""Checks that each built-in algorithm produces identical weights on 1, 2 and 3 ranks, and after a rank is killed.

Usage: benches/algorithms/ranks.py CLUSTER [JOB.toml]... [--set KEY=VALUE]...

`examples/algorithms/fetch.py` writes the example data. Exits with 1 if the weights differ, or if a job finished
before the kill.
"""

import argparse
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

EXAMPLES = Path(__file__).resolve().parents[2] / "examples/algorithms"
# The example jobs, with hyperparameters that shorten each run to a few seconds.
EXAMPLE_OVERRIDES: dict[str, list[str]] = {
    "linear-learner": [],
    "factorization-machines": ["epochs=10"],
    "kmeans": [],
    "pca": [],
    "knn": ["sample_size=10000"],
    "randomcutforest": [],
    "blazingtext": [],
    "forecasting-deepar": ["epochs=3", "num_eval_samples=10"],
}


def find_rank_pids(parent: int) -> list[int]:
    pids = []
    for task in Path(f"/proc/{parent}/task").iterdir():
        for child in map(int, (task / "children").read_text().split()):
            if b"rank" in Path(f"/proc/{child}/cmdline").read_bytes().split(b"\0"):
                pids.append(child)
    return pids


def train(program: str, job: str, sets: list[str], kills: bool = False) -> dict[str, Any]:
    """Runs the job and returns its final event. Optionally kills a rank as soon as training starts."""
    with tempfile.TemporaryDirectory() as folder:
        command = [program, "--dir", folder, "--json", "submit", job, "--local"]
        command += [f"--set={it}" for it in sets]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            event: dict[str, Any] = {}
            for text in process.stdout or []:
                event = json.loads(text)
                if kills and event.get("event") in ("step", "checkpoint"):
                    os.kill(find_rank_pids(process.pid)[-1], signal.SIGKILL)
                    kills = False

    if process.returncode:
        sys.exit(f"{job}: {event.get('reason', event)}")
    return event


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster")
    parser.add_argument(
        "jobs", nargs="*", default=[f"{EXAMPLES / it}.toml" for it in EXAMPLE_OVERRIDES]
    )
    parser.add_argument("--set", action="append", default=[])
    args = parser.parse_args()

    all_passed = True
    for job in args.jobs:
        name = Path(job).stem
        started_at = time.monotonic()
        short_run_overrides = [f"hyperparameters.{it}" for it in EXAMPLE_OVERRIDES.get(name, [])]
        overrides = [
            [*short_run_overrides, *args.set, f"resources.ranks={ranks}"] for ranks in (1, 2, 3)
        ]
        results = [train(args.cluster, job, it) for it in overrides]
        results.append(train(args.cluster, job, overrides[1], kills=True))

        are_identical = len({it["sha256"] for it in results}) == 1
        restarts = results[-1]["restarts"]
        all_passed &= are_identical and restarts > 0
        verdict = "the same bits" if are_identical else "DIFFERENT bits"
        seconds = time.monotonic() - started_at
        print(f"{name}: {verdict}; restarts: {restarts}; {seconds:.0f} s", flush=True)
    sys.exit(not all_passed)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
