#!/usr/bin/env python3
"""Sends asynchronous inference requests to three coordinators while injecting faults.

The faults take turns: killing a replica, its Python process, a worker or the leader, and pausing the leader so that
two leaders briefly dispatch requests. Fails unless every request gets a notification and exactly one output, which
never changes.

Usage: benches/faults/async_kills.py CLUSTER [KILLS] [REQUESTS]

CLUSTER is the path to the `cluster` binary. Defaults to 20 kills and 10,000 requests. Requires boto3.
"""

import base64
import collections
import http.server
import json
import os
import random
import signal
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from endpoint_kills import children_of
from harness.cluster import wait_until
from harness.replicated import ReplicatedCluster, run_fault_test

REPLICAS = 4
# Each response has a random suffix, so an overwritten output is detectable.
INFERENCE_SCRIPT = """
import os, time
def model_fn(folder): return open({log!r}, "ab", buffering=0)
def transform_fn(log, body, kind, accept):
    log.write(b".")
    time.sleep(0.02)
    return f"{{2 * int(body)}} {{os.urandom(8).hex()}}"
"""
FAULTS = ["replica", "leader", "Python", "worker", "paused leader"]
# Maps a key of `cluster.processes` to the coordinator whose config the worker uses, and to the worker's name.
WORKERS = {0: (1, "w"), -1: (2, "v")}


def start_webhook_server(buckets: Path) -> tuple[str, dict[str, list[str]]]:
    """Starts a webhook server. Returns its URL and a map from output URI to the content at each notification."""
    notified_contents = collections.defaultdict(list)

    class Receiver(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            message = json.loads(self.rfile.read(int(self.headers["content-length"])))
            [uri] = [it for it in message["responseParameters"].values() if it.startswith("s3:")]
            notified_contents[uri].append((buckets / uri.removeprefix("s3://")).read_text())
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    http.server.ThreadingHTTPServer.request_queue_size = 64
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}", notified_contents


def start_worker(cluster: ReplicatedCluster, key: int) -> None:
    node, name = WORKERS[key]
    cluster.start(key, node, "worker", "--name", name, "--slots", "16")


def inject_fault(cluster: ReplicatedCluster, fault: str) -> None:
    if fault == "leader":
        cluster.kill_leader(for_good=False)
        return

    if fault == "paused leader":
        node = wait_until("a leader", cluster.leader)
        # Stop sending requests to the leader, and let those in flight finish before pausing it.
        with cluster.lock:
            cluster.surviving.remove(node)
        wait_until("its open requests", lambda: cluster.open[node] == 0)
        cluster.processes[node].send_signal(signal.SIGSTOP)
        time.sleep(5)
        cluster.processes[node].send_signal(signal.SIGCONT)
        wait_until("its return", cluster.leader)
        with cluster.lock:
            cluster.surviving.add(node)
        return

    def find_targets() -> list[tuple[int, int]]:
        replicas = [
            (key, pid)
            for key in WORKERS
            for pid in children_of(cluster.processes[key].pid, b"replica")
        ]
        if fault == "Python":
            return [(key, child) for key, pid in replicas for child in children_of(pid, b"-c")]
        return replicas

    key, pid = random.choice(wait_until(f"a {fault}", find_targets))
    if fault == "worker":
        cluster.kill(key)
        start_worker(cluster, key)
    else:
        os.kill(pid, signal.SIGKILL)


def measure(cluster: ReplicatedCluster, kills: int) -> None:
    requests = int(sys.argv[3]) if len(sys.argv) > 3 else 10_000
    buckets = cluster.folder / "store/buckets"
    inference_log = cluster.folder / "computed"
    # Start the second worker.
    start_worker(cluster, -1)
    cluster.connect()
    cluster.call("s3", "create_bucket", Bucket="mine")
    (buckets / "mine/in").mkdir()
    (cluster.folder / "inference.py").write_text(INFERENCE_SCRIPT.format(log=str(inference_log)))
    (cluster.folder / "key").write_text(f"whsec_{base64.b64encode(os.urandom(32)).decode()}")

    url, notified_contents = start_webhook_server(buckets)
    copy_command = ["sh", "-c", "cp inference.py $CLUSTER_MODEL_DIR"]
    cluster.run_json("run", "--name", "web", "--shared-folder", "--", *copy_command)
    cluster.run_json(*f"trigger create tell --topic all --webhook {url} --secret KEY=key".split())
    options = "--async-output s3://mine/out --success-topic all --error-topic all"
    cluster.run_json("deploy", "web", "--replicas", str(REPLICAS), *options.split())

    def send_request(number: int) -> str:
        (buckets / f"mine/in/{number}").write_text(str(number))
        request = {"EndpointName": "web", "InputLocation": f"s3://mine/in/{number}"}
        response = cluster.call("sagemaker-runtime", "invoke_endpoint_async", **request)
        return str(response["OutputLocation"])

    started_at = time.monotonic()
    rounds = kills + 1
    futures = []
    with ThreadPoolExecutor(8) as pool:
        for round_index in range(rounds):
            numbers = range(
                round_index * requests // rounds, (round_index + 1) * requests // rounds
            )
            futures += [pool.submit(send_request, number) for number in numbers]
            # Inject the fault mid-round, while requests are arriving, queued and in progress.
            futures[numbers[len(numbers) // 2]].result()
            if round_index < kills:
                fault = FAULTS[round_index % len(FAULTS)]
                notification_count = len(notified_contents)
                seconds = time.monotonic() - started_at
                print(
                    f"{seconds:.0f} s, {notification_count} notifications: {fault}", file=sys.stderr
                )
                inject_fault(cluster, fault)
    outputs = [future.result() for future in futures]

    def is_queue_empty() -> bool:
        queue_status = cluster.run_json("predict", "web", "--backlog", check=False)
        return bool(queue_status.get("backlog") == queue_status.get("notifications") == 0)

    wait_until("an empty queue", is_queue_empty)
    seconds = time.monotonic() - started_at

    contents = {
        f"s3://mine/out/{it.name}": it.read_text() for it in (buckets / "mine/out").iterdir()
    }
    mismatches = [(uri, contents.get(uri)) for uri in set(contents) ^ set(outputs)]
    assert not mismatches, (
        f"{len(mismatches)} outputs are missing or were not asked for: {mismatches[:4]}"
    )
    assert len(contents) == requests, len(contents)
    for number, uri in enumerate(outputs):
        assert contents[uri].split()[0] == str(2 * number), f"a wrong output: {uri}"
        assert set(notified_contents[uri]) == {contents[uri]}, (
            f"{uri} is {contents[uri]}, and was {notified_contents[uri]}"
        )

    faults = collections.Counter(FAULTS[round_index % len(FAULTS)] for round_index in range(kills))
    print(
        f"{requests} requests in {seconds:.0f} s, each with exactly one output; faults: "
        f"{', '.join(f'{count} × {fault}' for fault, count in faults.items())}; "
        f"{inference_log.stat().st_size - requests} computations and "
        f"{sum(map(len, notified_contents.values())) - requests} notifications were repeated"
    )


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    run_fault_test(measure)
