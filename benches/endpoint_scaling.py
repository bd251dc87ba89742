#!/usr/bin/env python3
"""Shows when an endpoint grows under load and when it shrinks, and whether a request fails meanwhile.

Usage: benches/endpoint_scaling.py CLUSTER
CLUSTER is the path of the binary `cluster`. The endpoint has `--replicas 1..4` and the default target. It gets 10 requests
a second until it has 4 replicas, and then one every two seconds. This takes about four minutes.
"""

import json
import os
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

from endpoint_kills import INFERENCE

LIMIT_SECONDS = 600


def measure(at: list[str]) -> None:
    def run(*words: str) -> str:
        return subprocess.run([*at, *words], capture_output=True, text=True, check=True).stdout

    run(
        "run",
        "--name",
        "web",
        "--",
        "sh",
        "-c",
        f"cat > $CLUSTER_MODEL_DIR/inference.py <<'END'\n{INFERENCE}\nEND",
    )
    url = json.loads(run("--json", "deploy", "web", "--replicas", "1..4"))["url"]
    answers: list[bool] = []
    pause = 0.1

    def load() -> None:
        while True:
            number = len(answers)
            request = urllib.request.Request(
                url, str(number).encode(), {"content-type": "application/json"}
            )
            try:
                with urllib.request.urlopen(request, timeout=30) as answer:
                    answers.append(int(answer.read()) == 2 * number)
            except OSError:
                answers.append(False)
            time.sleep(pause)

    def follow(what: str, goal: int) -> None:
        begun, last = time.monotonic(), None
        while last != goal:
            seconds = time.monotonic() - begun
            assert seconds < LIMIT_SECONDS, f"it still has {last} replicas"
            ready = len(json.loads(run("--json", "endpoints"))["status"].get("replicas", {}))
            if ready != last:
                print(f"{what} for {seconds:.0f} s: {ready} ready", flush=True)
            last = ready
            time.sleep(1)

    threading.Thread(target=load, daemon=True).start()
    follow("busy", 4)
    pause = 2
    follow("quiet", 1)
    print(f"{answers.count(True)} requests answered, {answers.count(False)} failed or wrong")


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="cohort-endpoint-scaling.") as folder:
        at = [str(Path(sys.argv[1]).resolve()), "--dir", folder]
        with subprocess.Popen(
            [*at, "up", "--port", "0", "--slots", "4"], stdout=subprocess.PIPE
        ) as cluster:
            try:
                assert cluster.stdout and cluster.stdout.readline()
                measure(at)
            finally:
                cluster.terminate()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
