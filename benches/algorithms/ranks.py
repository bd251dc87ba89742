"""Trains each learner's example on 1, 2 and 3 ranks and with a kill, and compares the weights.

Usage: benches/algorithms/ranks.py CLUSTER [JOB.toml]... [--set KEY=VALUE]...
`examples/algorithms/fetch.py` writes the data of the examples. Exits with 1 if weights differ, or if
a job had ended before the kill.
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
# The examples of the learners, with the hyperparameters that make a run take a few seconds.
LEARNERS: dict[str, list[str]] = {
    "linear-learner": [],
    "factorization-machines": ["epochs=10"],
    "kmeans": [],
    "pca": [],
    "knn": ["sample_size=10000"],
    "randomcutforest": [],
    "blazingtext": [],
    "forecasting-deepar": ["epochs=3", "num_eval_samples=10"],
}


def ranks_below(parent: int) -> list[int]:
    found = []
    for task in Path(f"/proc/{parent}/task").iterdir():
        for child in map(int, (task / "children").read_text().split()):
            if b"rank" in Path(f"/proc/{child}/cmdline").read_bytes().split(b"\0"):
                found.append(child)
    return found


def train(program: str, job: str, sets: list[str], kills: bool = False) -> dict[str, Any]:
    """The job's result. With `kills`, a rank is killed as soon as training runs."""
    with tempfile.TemporaryDirectory() as folder:
        line = [program, "--dir", folder, "--json", "submit", job, "--local"]
        line += [f"--set={it}" for it in sets]
        with subprocess.Popen(line, stdout=subprocess.PIPE, text=True) as process:
            event: dict[str, Any] = {}
            for text in process.stdout or []:
                event = json.loads(text)
                if kills and event.get("event") in ("step", "checkpoint"):
                    os.kill(ranks_below(process.pid)[-1], signal.SIGKILL)
                    kills = False
    if process.returncode:
        sys.exit(f"{job}: {event.get('reason', event)}")
    return event


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster")
    parser.add_argument("jobs", nargs="*", default=[f"{EXAMPLES / it}.toml" for it in LEARNERS])
    parser.add_argument("--set", action="append", default=[])
    args = parser.parse_args()
    is_met = True
    for job in args.jobs:
        name, started = Path(job).stem, time.monotonic()
        shorter = [f"hyperparameters.{it}" for it in LEARNERS.get(name, [])]
        sets = [[*shorter, *args.set, f"resources.ranks={ranks}"] for ranks in (1, 2, 3)]
        results = [train(args.cluster, job, it) for it in sets]
        results.append(train(args.cluster, job, sets[1], kills=True))
        are_same = len({it["sha256"] for it in results}) == 1
        restarts = results[-1]["restarts"]
        is_met &= are_same and restarts > 0
        verdict = "the same bits" if are_same else "DIFFERENT bits"
        seconds = time.monotonic() - started
        print(f"{name}: {verdict}; restarts: {restarts}; {seconds:.0f} s", flush=True)
    sys.exit(not is_met)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
