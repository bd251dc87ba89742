#!/usr/bin/env python3
"""Sends asynchronous requests to three coordinators. Meanwhile it kills replicas, their Python,
a worker and the leader in turn, and pauses the leader, so that two of them send requests for a
moment. Fails unless each request has exactly one output, which never changes, and a notification.

Usage: benches/async_kills.py CLUSTER [KILLS] [REQUESTS]
CLUSTER is the path of the program `cluster`. 20 kills and 10,000 requests by default. Needs boto3.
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

from endpoint_kills import children_of
from leader_kills import Cluster, main, until

REPLICAS = 4
# Each computation has another answer, so an output that is written again shows.
INFERENCE = """
import os, time
def model_fn(folder): return open({log!r}, "ab", buffering=0)
def transform_fn(log, body, kind, accept):
    log.write(b".")
    time.sleep(0.02)
    return f"{{2 * int(body)}} {{os.urandom(8).hex()}}"
"""
FAULTS = ["replica", "leader", "Python", "worker", "paused leader"]
WORKERS = {0: (1, "w"), -1: (2, "v")}


def receive(buckets: Path) -> tuple[str, dict[str, list[str]]]:
    """A webhook. It notes what each output contains when it is announced."""
    seen = collections.defaultdict(list)

    class Receiver(http.server.BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            message = json.loads(self.rfile.read(int(self.headers["content-length"])))
            [uri] = [it for it in message["responseParameters"].values() if it.startswith("s3:")]
            seen[uri].append((buckets / uri.removeprefix("s3://")).read_text())
            self.send_response(204)
            self.end_headers()

        def log_message(self, *_: Any) -> None:
            pass

    http.server.ThreadingHTTPServer.request_queue_size = 64
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    return f"http://127.0.0.1:{server.server_port}", seen


def start_worker(cluster: Cluster, key: int) -> None:
    node, name = WORKERS[key]
    cluster.processes[key] = cluster.start(node, "worker", "--name", name, "--slots", "16")


def strike(cluster: Cluster, fault: str) -> None:
    if fault == "leader":
        cluster.kill_leader(for_good=False)
        return
    if fault == "paused leader":
        node = until("a leader", cluster.leader)
        with cluster.lock:
            cluster.surviving.remove(node)
        until("its open requests", lambda: cluster.open[node] == 0)
        cluster.processes[node].send_signal(signal.SIGSTOP)
        time.sleep(5)
        cluster.processes[node].send_signal(signal.SIGCONT)
        until("its return", cluster.leader)
        with cluster.lock:
            cluster.surviving.add(node)
        return

    def targets() -> list[tuple[int, int]]:
        found = [
            (key, pid)
            for key in WORKERS
            for pid in children_of(cluster.processes[key].pid, b"replica")
        ]
        if fault == "Python":
            return [(key, child) for key, pid in found for child in children_of(pid, b"-c")]
        return found

    key, pid = random.choice(until(f"a {fault}", targets))
    if fault == "worker":
        cluster.processes[key].kill()
        cluster.processes[key].wait()
        start_worker(cluster, key)
    else:
        os.kill(pid, signal.SIGKILL)


def measure(cluster: Cluster, kills: int) -> None:
    requests = int(sys.argv[3]) if len(sys.argv) > 3 else 10_000
    buckets, log = cluster.folder / "store/buckets", cluster.folder / "computed"
    start_worker(cluster, -1)
    cluster.connect()
    cluster.call("s3", "create_bucket", Bucket="mine")
    (buckets / "mine/in").mkdir()
    (cluster.folder / "inference.py").write_text(INFERENCE.format(log=str(log)))
    (cluster.folder / "key").write_text(f"whsec_{base64.b64encode(os.urandom(32)).decode()}")
    url, seen = receive(buckets)
    copy = ["sh", "-c", "cp inference.py $CLUSTER_MODEL_DIR"]
    cluster.ask("run", "--name", "web", "--shared-folder", "--", *copy)
    cluster.ask(*f"trigger create tell --topic all --webhook {url} --secret KEY=key".split())
    options = "--async-output s3://mine/out --success-topic all --error-topic all"
    cluster.ask("deploy", "web", "--replicas", str(REPLICAS), *options.split())

    def send(number: int) -> str:
        (buckets / f"mine/in/{number}").write_text(str(number))
        request = {"EndpointName": "web", "InputLocation": f"s3://mine/in/{number}"}
        answer = cluster.call("sagemaker-runtime", "invoke_endpoint_async", **request)
        return str(answer["OutputLocation"])

    began, rounds, sent = time.monotonic(), kills + 1, []
    with ThreadPoolExecutor(8) as pool:
        for turn in range(rounds):
            numbers = range(turn * requests // rounds, (turn + 1) * requests // rounds)
            sent += [pool.submit(send, number) for number in numbers]
            # Each fault meets requests that arrive, wait and are being answered.
            sent[numbers[len(numbers) // 2]].result()
            if turn < kills:
                fault, ended = FAULTS[turn % len(FAULTS)], len(seen)
                seconds = time.monotonic() - began
                print(f"{seconds:.0f} s, {ended} notifications: {fault}", file=sys.stderr)
                strike(cluster, fault)
    outputs = [one.result() for one in sent]

    def is_empty() -> bool:
        listed = cluster.ask("predict", "web", "--backlog", check=False)
        return bool(listed.get("backlog") == listed.get("notifications") == 0)

    until("an empty queue", is_empty)
    seconds = time.monotonic() - began
    found = {f"s3://mine/out/{it.name}": it.read_text() for it in (buckets / "mine/out").iterdir()}
    others = [(uri, found.get(uri)) for uri in set(found) ^ set(outputs)]
    assert not others, f"{len(others)} outputs are missing or were not asked for: {others[:4]}"
    assert len(found) == requests, len(found)
    for number, uri in enumerate(outputs):
        assert found[uri].split()[0] == str(2 * number), f"a wrong output: {uri}"
        assert set(seen[uri]) == {found[uri]}, f"{uri} is {found[uri]}, and was {seen[uri]}"
    faults = collections.Counter(FAULTS[turn % len(FAULTS)] for turn in range(kills))
    print(
        f"{requests} requests in {seconds:.0f} s, each with exactly one output; faults: "
        f"{', '.join(f'{count} × {fault}' for fault, count in faults.items())}; "
        f"{log.stat().st_size - requests} computations and "
        f"{sum(map(len, seen.values())) - requests} notifications were repeated"
    )


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main(measure)
