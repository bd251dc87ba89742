#!/usr/bin/env python3
"""Measures the cold-start latency of serverless endpoints, for the digits model and a scikit-learn random forest.

The forest is compared, in alternating runs, with a Python process that only imports the same packages. Exits with 1
if a median misses its target. Each round takes about 7 seconds once scikit-learn is installed.
"""

import argparse
import json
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
from serving import BODY, TRAIN

MAX_DIGITS_SECONDS = 0.3
# The lowest allowed ratio of the import time to the cold-start time.
MIN_IMPORT_RATIO = 0.67
IMPORTS = "import joblib, sklearn.ensemble"


def time_call(action: Callable[[], object]) -> float:
    started_at = time.perf_counter()
    action()
    return time.perf_counter() - started_at


def measure(base_command: list[str], rounds: int) -> None:
    def run_cli(*cli_args: str) -> str:
        return subprocess.run(
            [*base_command, *cli_args], stdout=subprocess.PIPE, text=True, check=True
        ).stdout

    def deploy(name: str, body: bytes, content_type: str) -> Callable[[], float]:
        """Returns a function that waits until the endpoint has no replica, and then times one request."""
        url = json.loads(run_cli("--json", "deploy", name, "--serverless", "--idle", "1s"))["url"]
        request = urllib.request.Request(url, body, {"content-type": content_type})

        def time_cold_request() -> float:
            # `gang` is set while the endpoint has replica processes.
            while any(
                json.loads(line)["status"]["gang"]
                for line in run_cli("--json", "endpoints").splitlines()
            ):
                time.sleep(0.3)
            return time_call(lambda: urllib.request.urlopen(request, timeout=60).read())

        return time_cold_request

    run_cli("example", "digits")
    run_cli("submit", "digits/job.toml", "--follow", "--set", "stop.max_steps=20")
    time_digits = deploy("digits", Path("digits/sample.json").read_bytes(), "application/json")
    seconds = [time_digits() for _ in range(rounds)]
    results.figure("serverless digits, first answer", seconds, "s", at_most=MAX_DIGITS_SECONDS)

    Path("forest").mkdir()
    os.chdir("forest")
    Path("requirements.txt").write_text("scikit-learn\n")
    Path("train.py").write_text(f"{TRAIN}\nimport sys\nprint('python:', sys.executable)\n")
    python = (
        run_cli(
            "run",
            "--name",
            "forest",
            "--requirements",
            "requirements.txt",
            "--",
            "python",
            "train.py",
        )
        .rsplit("python: ", 1)[1]
        .splitlines()[0]
    )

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
        base_command = [args.cluster, "--dir", f"{folder}/cluster"]
        with subprocess.Popen(
            [*base_command, "up", "--port", "0", "--slots", "2"], stdout=subprocess.PIPE
        ) as cluster:
            try:
                assert cluster.stdout and cluster.stdout.readline()
                measure(base_command, args.rounds)
            finally:
                cluster.terminate()
    results.finish()


if __name__ == "__main__":
    main()
