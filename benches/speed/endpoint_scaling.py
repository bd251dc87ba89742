#!/usr/bin/env python3
"""Shows when an endpoint scales out under load and back in, and whether any request fails meanwhile.

Usage: benches/speed/endpoint_scaling.py CLUSTER

CLUSTER is the path to the `cluster` binary. The endpoint uses `--replicas 1..4` and the default scaling target. It
receives 10 requests per second until it has 4 replicas, then one every two seconds. Takes about four minutes.
"""

import os
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from endpoint_kills import INFERENCE
from harness.cluster import Cluster

TIMEOUT_SECONDS = 600


def measure(cluster: Cluster) -> None:
    write_handler = f"cat > $CLUSTER_MODEL_DIR/inference.py <<'END'\n{INFERENCE}\nEND"
    cluster.run("run", "--name", "web", "--", "sh", "-c", write_handler)
    url = cluster.run_json("deploy", "web", "--replicas", "1..4")["url"]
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
            ready_count = len(cluster.run_json("endpoints")["status"].get("replicas", {}))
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
        cluster = Cluster(sys.argv[1], Path(folder), "--dir", "cluster")
        with cluster.up("--slots=4"):
            measure(cluster)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
