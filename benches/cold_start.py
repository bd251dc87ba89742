#!/usr/bin/env python3
"""Measures the first answer of a serverless endpoint that has no replica: for the digits model, and for a random forest of
scikit-learn. The latter is compared with a Python that imports the same packages, in turns.

Exits with 1 if a median misses its goal. It takes about 7 seconds for each round, after the installation of scikit-learn.
"""

import argparse
import json
import os
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

import results
from serving import BODY, TRAIN

DIGITS_SECONDS, PYTHON_RATIO = 0.3, 0.67
IMPORTS = "import joblib, sklearn.ensemble"


def timed(action: Callable[[], object]) -> float:
    begun = time.perf_counter()
    action()
    return time.perf_counter() - begun


def measure(at: list[str], rounds: int) -> None:
    def run(*words: str) -> str:
        return subprocess.run([*at, *words], stdout=subprocess.PIPE, text=True, check=True).stdout

    def deploy(name: str, body: bytes, content_type: str) -> Callable[[], float]:
        """Returns a function that waits until the endpoint has no replica, and then times one request."""
        url = json.loads(run("--json", "deploy", name, "--serverless", "--idle", "1s"))["url"]
        request = urllib.request.Request(url, body, {"content-type": content_type})

        def first_answer() -> float:
            while any(
                json.loads(line)["status"]["gang"]
                for line in run("--json", "endpoints").splitlines()
            ):
                time.sleep(0.3)
            return timed(lambda: urllib.request.urlopen(request, timeout=60).read())

        return first_answer

    run("example", "digits")
    run("submit", "digits/job.toml", "--follow", "--set", "stop.max_steps=20")
    digits = deploy("digits", Path("digits/sample.json").read_bytes(), "application/json")
    seconds = [digits() for _ in range(rounds)]
    results.figure("serverless digits, first answer", seconds, "s", at_most=DIGITS_SECONDS)

    Path("forest").mkdir()
    os.chdir("forest")
    Path("requirements.txt").write_text("scikit-learn\n")
    Path("train.py").write_text(f"{TRAIN}\nimport sys\nprint('python:', sys.executable)\n")
    python = (
        run(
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
    forest = deploy("forest", BODY.encode(), "text/csv")
    turns = [
        (forest(), timed(lambda: subprocess.run([python, "-c", IMPORTS], check=True)))
        for _ in range(rounds)
    ]
    ours, theirs = zip(*turns, strict=True)
    name = "serverless forest, first answer"
    results.ratio(name, ours, theirs, "s", peer="only its imports", target=PYTHON_RATIO)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=os.path.abspath, help="the path of the program")
    parser.add_argument("--rounds", type=int, default=9)
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="cohort-cold-start.") as folder:
        os.chdir(folder)
        at = [args.cluster, "--dir", f"{folder}/cluster"]
        with subprocess.Popen(
            [*at, "up", "--port", "0", "--slots", "2"], stdout=subprocess.PIPE
        ) as cluster:
            try:
                assert cluster.stdout and cluster.stdout.readline()
                measure(at, args.rounds)
            finally:
                cluster.terminate()
    results.finish()


if __name__ == "__main__":
    main()
