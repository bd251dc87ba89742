#!/usr/bin/env python3
"""Measures the cold-start latency of serverless endpoints, for the digits model and a scikit-learn random forest.

The forest is compared, in alternating runs, with a Python process that only imports the same packages. Exits with 1
if a median misses its target. Each round takes about 7 seconds once scikit-learn is installed.
"""

import argparse
import os
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from harness.cluster import Cluster
from serving import BODY, TRAIN

MAX_DIGITS_SECONDS = 0.3
# The lowest allowed ratio of the import time to the cold-start time.
MIN_IMPORT_RATIO = 0.67
IMPORTS = "import joblib, sklearn.ensemble"


def time_call(action: Callable[[], object]) -> float:
    started_at = time.perf_counter()
    action()
    return time.perf_counter() - started_at


def measure(cluster: Cluster, rounds: int) -> None:
    def deploy(name: str, body: bytes, content_type: str) -> Callable[[], float]:
        """Returns a function that waits until the endpoint has no replica, and then times one request."""
        url = cluster.run_json("deploy", name, "--serverless", "--idle", "1s")["url"]
        request = urllib.request.Request(url, body, {"content-type": content_type})

        def time_cold_request() -> float:
            # `gang` is set while the endpoint has replica processes.
            while any(
                endpoint["status"]["gang"] for endpoint in cluster.run_json_lines("endpoints")
            ):
                time.sleep(0.3)
            return time_call(lambda: urllib.request.urlopen(request, timeout=60).read())

        return time_cold_request

    cluster.run("example", "digits")
    cluster.run("submit", "digits/job.toml", "--follow", "--set", "stop.max_steps=20")
    time_digits = deploy("digits", Path("digits/sample.json").read_bytes(), "application/json")
    seconds = [time_digits() for _ in range(rounds)]
    results.figure("serverless digits, first answer", seconds, "s", at_most=MAX_DIGITS_SECONDS)

    Path("forest").mkdir()
    os.chdir("forest")
    Path("requirements.txt").write_text("scikit-learn\n")
    Path("train.py").write_text(f"{TRAIN}\nimport sys\nprint('python:', sys.executable)\n")
    run_args = ["run", "--name", "forest", "--requirements", "requirements.txt"]
    output = cluster.run(*run_args, "--", "python", "train.py", cwd=Path.cwd())
    python = output.rsplit("python: ", 1)[1].splitlines()[0]

    time_forest = deploy("forest", BODY.encode(), "text/csv")
    timings = [
        (time_forest(), time_call(lambda: subprocess.run([python, "-c", IMPORTS], check=True)))
        for _ in range(rounds)
    ]
    cold_start_seconds, import_seconds = zip(*timings, strict=True)
    name = "serverless forest, first answer"
    results.ratio(
        name,
        cold_start_seconds,
        import_seconds,
        "s",
        peer="only its imports",
        target=MIN_IMPORT_RATIO,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.abspath, help="the path of the program")
    parser.add_argument("--rounds", type=int, default=9)
    args = parser.parse_args()

    with tempfile.TemporaryDirectory(prefix="cohort-cold-start.") as folder:
        os.chdir(folder)
        cluster = Cluster(args.cluster, Path(folder), "--dir", f"{folder}/cluster")
        with cluster.up("--slots=2"):
            measure(cluster, args.rounds)
    results.finish()


if __name__ == "__main__":
    main()
