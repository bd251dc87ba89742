#!/usr/bin/env python3
"""Deploys a canary of 10 % that fails every request, while four callers send requests to three
coordinators. Prints how many requests it saw and when the last one failed. Then it kills the leader
during a good canary, which must keep its share, and completes it. No other request may fail.

Usage: benches/canary.py CLUSTER [ROUNDS]
CLUSTER is the path of the program `cluster`. 3 bad canaries by default. Needs boto3.
"""

import os
import statistics
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from botocore.exceptions import ClientError
from leader_kills import Cluster, main, until

CALLERS = 4
SAVE = """cat > $CLUSTER_MODEL_DIR/inference.py <<END
def model_fn(folder): return ['old']
def transform_fn(model, body, kind, accept): return {}
END"""
# Each of the three coordinators meets the share to within 3 requests, and some are under way.
MARGIN = 3 * 3 + CALLERS

Answers = list[tuple[float, str]]


def call(cluster: Cluster, answers: Answers, done: threading.Event) -> None:
    request = {"EndpointName": "web", "ContentType": "text/csv", "Body": "1"}
    while not done.is_set():
        try:
            answer = cluster.call("sagemaker-runtime", "invoke_endpoint", **request).decode()
        except ClientError as error:
            answer = error.response["Error"]["Code"]
        answers.append((time.monotonic(), answer))


def stretch(answers: Answers, answer: str) -> Answers:
    """From the first such answer to the last."""
    places = [place for place, (_, one) in enumerate(answers) if one == answer]
    return answers[places[0] : places[-1] + 1]


def share(answers: Answers, answer: str) -> int:
    count = sum(one == answer for _, one in answers)
    assert abs(count - len(answers) / 10) <= MARGIN, f"{count} of {len(answers)} were {answer}"
    return count


def bad_canary(cluster: Cluster, answers: Answers) -> tuple[int, int, float]:
    first = len(answers)
    ended = cluster.ask("deploy", "web:2", "--canary", "10", "--bake", "10m", check=False)
    assert "returns to `web:1`" in str(ended), ended
    last = len(answers)
    until("more requests", lambda: len(answers) > last + 100)
    assert {one for _, one in answers[first:]} == {"old", "ModelError"}
    seen = stretch(answers[first:], "ModelError")
    return share(seen, "ModelError"), len(seen), seen[-1][0] - seen[0][0]


def good_canary(cluster: Cluster, answers: Answers) -> str:
    first = len(answers)
    words = ["deploy", "web:3", "--canary", "10", "--bake"]
    with ThreadPoolExecutor() as pool:
        pool.submit(cluster.ask, *words, "10m", check=False)
        until("the canary", lambda: any(one == "new" for _, one in answers[first:]))
        cluster.kill_leader(for_good=False)
        last = len(answers)
        until("more requests", lambda: len(answers) > last + 100)
        seen = stretch(answers[first:], "new")
        # This one takes the place of the first, and runs to its end.
        assert cluster.ask(*words, "2s")["spec"]["model"] == "web:3"
    assert {one for _, one in answers[first:]} == {"old", "new"} and answers[-1][1] == "new"
    return f"{share(seen, 'new')} of {len(seen)}"


def measure(cluster: Cluster, _: int) -> None:
    rounds = int(sys.argv[2]) if len(sys.argv) > 2 else 3
    cluster.connect()
    # The bad one answers only once: the request with which a new replica is checked.
    for answer in ("'old'", "model.pop()", "'new'"):
        save = SAVE.format(answer)
        cluster.ask("run", "--name", "web", "--shared-folder", "--", "sh", "-c", save)
    cluster.ask("deploy", "web:1")
    answers: Answers = []
    done = threading.Event()
    with ThreadPoolExecutor(CALLERS) as pool:
        callers = [pool.submit(call, cluster, answers, done) for _ in range(CALLERS)]
        try:
            bad = [bad_canary(cluster, answers) for _ in range(rounds)]
            good = good_canary(cluster, answers)
        finally:
            done.set()
        for caller in callers:
            caller.result()
    failed, sent = sum(one[0] for one in bad), sum(one[1] for one in bad)
    seconds = [one[2] for one in bad]
    print(
        f"{rounds} bad canaries saw {failed} requests: after the first, "
        f"{(failed - rounds) / (sent - rounds):.1%} of all up to the last, which came "
        f"{statistics.median(seconds):.1f} s later ({min(seconds):.1f} to {max(seconds):.1f}); "
        f"across a kill of the leader, a good one got {good}, and none failed"
    )


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main(measure)
