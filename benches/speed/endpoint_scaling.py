#!/usr/bin/env python3
"""Shows when an endpoint scales out under load and back in, and whether any request fails meanwhile.

Usage: benches/speed/endpoint_scaling.py CLUSTER

CLUSTER is the path to the `cluster` binary. The endpoint uses `--replicas 1..4` and the default scaling target. It
receives 10 requests per second until it has 4 replicas, then one every two seconds. Takes about four minutes.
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

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from endpoint_kills import INFERENCE

TIMEOUT_SECONDS = 600


def measure(base_command: list[str]) -> None:
    def run_cli(*args: str) -> str:
        return subprocess.run(
            [*base_command, *args], capture_output=True, text=True, check=True
        ).stdout

    run_cli(
        "run",
        "--name",
        "web",
        "--",
        "sh",
        "-c",
        f"cat > $CLUSTER_MODEL_DIR/inference.py <<'END'\n{INFERENCE}\nEND",
    )
    url = json.loads(run_cli("--json", "deploy", "web", "--replicas", "1..4"))["url"]
    outcomes: list[bool] = []
    interval_seconds = 0.1

    def send_requests() -> None:
        while True:
            number = len(outcomes)
            request = urllib.request.Request(
                url, str(number).encode(), {"content-type": "application/json"}
            )
            try:
                with urllib.request.urlopen(request, timeout=30) as response:
                    outcomes.append(int(response.read()) == 2 * number)
            except OSError:
                outcomes.append(False)
            time.sleep(interval_seconds)

    def wait_for_replicas(phase: str, target_count: int) -> None:
        started_at = time.monotonic()
        previous_count = None
        while previous_count != target_count:
            seconds = time.monotonic() - started_at
            assert seconds < TIMEOUT_SECONDS, f"it still has {previous_count} replicas"
            ready_count = len(
                json.loads(run_cli("--json", "endpoints"))["status"].get("replicas", {})
            )
            if ready_count != previous_count:
                print(f"{phase} for {seconds:.0f} s: {ready_count} ready", flush=True)
            previous_count = ready_count
            time.sleep(1)

    threading.Thread(target=send_requests, daemon=True).start()
    wait_for_replicas("busy", 4)
    interval_seconds = 2
    wait_for_replicas("quiet", 1)
    print(f"{outcomes.count(True)} requests answered, {outcomes.count(False)} failed or wrong")


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="cohort-endpoint-scaling.") as folder:
        base_command = [str(Path(sys.argv[1]).resolve()), "--dir", folder]
        with subprocess.Popen(
            [*base_command, "up", "--port", "0", "--slots", "4"], stdout=subprocess.PIPE
        ) as cluster:
            try:
                assert cluster.stdout and cluster.stdout.readline()
                measure(base_command)
            finally:
                cluster.terminate()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
