#!/usr/bin/env python3
"""Tests canary deployments while four clients send requests to three coordinators.

First deploys a 10 % canary that fails every request, and prints how many it received and when the last one failed.
Then kills the leader during a healthy canary, which must keep its traffic share, and completes that rollout. No
other request may fail.

Usage: benches/faults/canary.py CLUSTER [ROUNDS]

CLUSTER is the path to the `cluster` binary. ROUNDS is the number of failing canaries, 3 by default. Requires boto3.
"""

import os
import statistics
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from botocore.exceptions import ClientError

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import wait_until
from harness.replicated import ReplicatedCluster, run_fault_test

CLIENT_COUNT = 4
SAVE_MODEL_SCRIPT = """cat > $CLUSTER_MODEL_DIR/inference.py <<END
def model_fn(folder): return ['old']
def transform_fn(model, body, kind, accept): return {}
END"""
# How many requests the canary's count may differ from 10 %. Each of the three coordinators may be off by 3
# requests, and each client may have one in flight.
SHARE_TOLERANCE = 3 * 3 + CLIENT_COUNT

# (arrival time, response body or error code)
TimedResponses = list[tuple[float, str]]


def send_requests(
    cluster: ReplicatedCluster, responses: TimedResponses, stop_event: threading.Event
) -> None:
    request = {"EndpointName": "web", "ContentType": "text/csv", "Body": "1"}
    while not stop_event.is_set():
        try:
            response = cluster.call("sagemaker-runtime", "invoke_endpoint", **request).decode()
        except ClientError as error:
            response = error.response["Error"]["Code"]
        responses.append((time.monotonic(), response))


def response_window(responses: TimedResponses, response: str) -> TimedResponses:
    """Returns the responses from the first occurrence of `response` to the last."""
    indices = [index for index, (_, body) in enumerate(responses) if body == response]
    return responses[indices[0] : indices[-1] + 1]


def count_and_check_share(responses: TimedResponses, response: str) -> int:
    count = sum(body == response for _, body in responses)
    assert abs(count - len(responses) / 10) <= SHARE_TOLERANCE, (
        f"{count} of {len(responses)} were {response}"
    )
    return count


def run_failing_canary(
    cluster: ReplicatedCluster, responses: TimedResponses
) -> tuple[int, int, float]:
    start_index = len(responses)
    result = cluster.run_json("deploy", "web:2", "--canary", "10", "--bake", "10m", check=False)
    assert "is rolling back to `web:1`" in str(result), result

    response_count = len(responses)
    wait_until("more requests", lambda: len(responses) > response_count + 100)
    assert {body for _, body in responses[start_index:]} == {"old", "ModelError"}
    window = response_window(responses[start_index:], "ModelError")
    # (failed requests, all requests in the window, seconds from the first failure to the last)
    return count_and_check_share(window, "ModelError"), len(window), window[-1][0] - window[0][0]


def run_healthy_canary(cluster: ReplicatedCluster, responses: TimedResponses) -> str:
    start_index = len(responses)
    deploy_args = ["deploy", "web:3", "--canary", "10", "--bake"]
    with ThreadPoolExecutor() as pool:
        pool.submit(cluster.run_json, *deploy_args, "10m", check=False)
        wait_until("the canary", lambda: any(body == "new" for _, body in responses[start_index:]))
        cluster.kill_leader(for_good=False)
        response_count = len(responses)
        wait_until("more requests", lambda: len(responses) > response_count + 100)
        window = response_window(responses[start_index:], "new")
        # This rollout replaces the first one and runs to completion.
        assert cluster.run_json(*deploy_args, "2s")["spec"]["model"] == "web:3"

    assert {body for _, body in responses[start_index:]} == {"old", "new"} and responses[-1][
        1
    ] == "new"
    return f"{count_and_check_share(window, 'new')} of {len(window)}"


def measure(cluster: ReplicatedCluster, _: int) -> None:
    rounds = int(sys.argv[2]) if len(sys.argv) > 2 else 3
    cluster.connect()
    # Create `web:1` (old), `web:2` (failing) and `web:3` (new). The failing model pops from a one-item list, so it
    # passes a new replica's test request and fails all later requests.
    for expression in ("'old'", "model.pop()", "'new'"):
        script = SAVE_MODEL_SCRIPT.format(expression)
        cluster.run_json("run", "--name", "web", "--shared-folder", "--", "sh", "-c", script)
    cluster.run_json("deploy", "web:1")

    responses: TimedResponses = []
    stop_event = threading.Event()
    with ThreadPoolExecutor(CLIENT_COUNT) as pool:
        callers = [
            pool.submit(send_requests, cluster, responses, stop_event) for _ in range(CLIENT_COUNT)
        ]
        try:
            failing_outcomes = [run_failing_canary(cluster, responses) for _ in range(rounds)]
            healthy_share = run_healthy_canary(cluster, responses)
        finally:
            stop_event.set()
        for caller in callers:
            caller.result()

    failed_count = sum(outcome[0] for outcome in failing_outcomes)
    sent_count = sum(outcome[1] for outcome in failing_outcomes)
    seconds = [outcome[2] for outcome in failing_outcomes]
    print(
        f"{rounds} bad canaries saw {failed_count} requests: after the first, "
        f"{(failed_count - rounds) / (sent_count - rounds):.1%} of all up to the last, which came "
        f"{statistics.median(seconds):.1f} s later ({min(seconds):.1f} to {max(seconds):.1f}); "
        f"across a kill of the leader, a good one got {healthy_share}, and none failed"
    )


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    run_fault_test(measure)
