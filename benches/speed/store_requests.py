#!/usr/bin/env python3
"""Counts the requests that a cluster sends to its store, using a mock S3 server.

Measures an idle asynchronous endpoint, other idle resources, the log of 8 ranks, and the deletion of a two-day log.
Fails if the endpoint causes more than 1,000 requests a day, if a log has more than 2,000 objects or lacks a line,
or if the deletion takes more than a minute.

Usage: benches/speed/store_requests.py CLUSTER [SECONDS] [COORDINATORS] [--idle]

CLUSTER is the path of the `cluster` binary. The defaults are 3 coordinators, 300 s for the endpoint and 120 s for
the rest. --idle measures only the endpoint.
"""

import bisect
import collections
import http.server
import itertools
import json
import os
import re
import sys
import tempfile
import threading
import time
import urllib.parse
import urllib.request
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from xml.sax.saxutils import escape, unescape

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import wait_until
from harness.replicated import ReplicatedCluster

SECONDS_PER_DAY = 86_400
RANKS = 8
# Simulated latency in seconds of a listing page, a batch deletion, and any other request.
DELAYS = {"LIST": 0.11, "BATCH": 0.5, "other": 0.03}
MODEL_SCRIPT = """cat > $CLUSTER_MODEL_DIR/inference.py <<END
def model_fn(folder): pass
def transform_fn(model, body, kind, accept): return str(2 * int(body)), "text/plain"
END"""
LOGGING_SCRIPT = """
import sys, time
for number in range(int(sys.argv[1])):
    print(f"step {number} loss {1 / (1 + number):.6f}", flush=sys.argv[2] != "0")
    if sys.argv[2] != "0": time.sleep(float(sys.argv[2]))
"""


class MockBucket:
    """An in-memory bucket that counts requests by kind and folder."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        # Sorted keys. Deleted keys stay in the list, so that deletion is cheap.
        self.keys: list[str] = []
        self.counts: collections.Counter[tuple[str, str]] = collections.Counter()
        self.lock = threading.Lock()
        self.is_slow = False

    def put(self, key: str, content: bytes) -> None:
        index = bisect.bisect_left(self.keys, key)
        if self.keys[index : index + 1] != [key]:
            self.keys.insert(index, key)
        self.objects[key] = content

    def below(self, prefix: str, after: str = "") -> Iterator[str]:
        start = max(bisect.bisect_left(self.keys, prefix), bisect.bisect_right(self.keys, after))
        keys = (self.keys[index] for index in range(start, len(self.keys)))
        matching_keys = itertools.takewhile(lambda key: key.startswith(prefix), keys)
        return (key for key in matching_keys if key in self.objects)

    def count(self, prefix: str) -> int:
        with self.lock:
            return sum(1 for _ in self.below(prefix))

    def page(self, query: dict[str, str]) -> bytes:
        max_keys = int(query.get("max-keys", 1_000))
        matching_keys = self.below(query.get("prefix", ""), query.get("continuation-token", ""))
        keys = list(itertools.islice(matching_keys, max_keys + 1))

        text = "".join(
            f"<Contents><Key>{escape(key)}</Key><Size>{len(self.objects[key])}</Size>"
            f"<ETag>{etag(self.objects[key])}</ETag>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for key in keys[:max_keys]
        )
        text += f"<IsTruncated>{str(len(keys) > max_keys).lower()}</IsTruncated>"
        if len(keys) > max_keys:
            text += f"<NextContinuationToken>{escape(keys[max_keys - 1])}</NextContinuationToken>"
        return f"<ListBucketResult>{text}</ListBucketResult>".encode()


def etag(content: bytes) -> str:
    return f'"{zlib.crc32(content):08x}"'


BUCKET = MockBucket()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1
    disable_nagle_algorithm = True

    def answer(self) -> None:
        url = urllib.parse.urlsplit(self.path)
        key = urllib.parse.unquote(url.path).lstrip("/").partition("/")[2]
        query = dict(urllib.parse.parse_qsl(url.query, keep_blank_values=True))
        body = self.rfile.read(int(self.headers.get("content-length", 0)))

        kind = "LIST" if "list-type" in query else "BATCH" if "delete" in query else self.command
        time.sleep(DELAYS.get(kind, DELAYS["other"]) if BUCKET.is_slow else 0)
        batch_keys = re.findall("<Key>(.*?)</Key>", body.decode()) if kind == "BATCH" else []
        parts = (batch_keys[0] if batch_keys else key or query.get("prefix", "")).split("/")

        with BUCKET.lock:
            # Group requests by top-level folder, or by subfolder within each job.
            BUCKET.counts[kind, "/".join(parts[: 3 if parts[0] == "jobs" else 1])] += 1
            status, headers, content = self.execute_operation(kind, key, query, body, batch_keys)

        self.send_response(status)
        for name, value in (headers | {"Content-Length": str(len(content))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if kind == "HEAD" else content)

    def execute_operation(
        self, kind: str, key: str, query: dict[str, str], body: bytes, batch_keys: list[str]
    ) -> tuple[int, dict[str, str], bytes]:
        if kind == "LIST":
            return 200, {}, BUCKET.page(query)
        if kind == "BATCH":
            for batch_key in batch_keys:
                BUCKET.objects.pop(unescape(batch_key), None)
            text = "".join(f"<Deleted><Key>{batch_key}</Key></Deleted>" for batch_key in batch_keys)
            return 200, {}, f"<DeleteResult>{text}</DeleteResult>".encode()
        if kind == "DELETE":
            BUCKET.objects.pop(key, None)
            return 204, {}, b""
        if kind == "PUT" and self.headers.get("if-none-match") and key in BUCKET.objects:
            return 412, {}, b"<Error><Code>PreconditionFailed</Code></Error>"
        if kind == "PUT":
            BUCKET.put(key, body)
            return 200, {"ETag": etag(body)}, b""

        if (content := BUCKET.objects.get(key)) is None:
            return 404 if key else 200, {}, b"<Error><Code>NoSuchKey</Code></Error>"
        headers = {"ETag": etag(content), "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        if not (byte_range := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("range", ""))):
            return 200, headers, content
        start = int(byte_range[1])
        end = min(int(byte_range[2] or len(content)) + 1, len(content))
        headers["Content-Range"] = f"bytes {start}-{end - 1}/{len(content)}"
        return 206, headers, content[start:end]

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = answer

    def log_message(self, *_: Any) -> None:
        pass


def poll(description: str, condition: Callable[[], Any]) -> Any:
    return wait_until(description, condition, pause=0.02)


def start_cluster(
    program: str, folder: Path, coordinators: int, store_port: int
) -> ReplicatedCluster:
    store_settings = (
        f'uri = "s3://store"\n[store.s3]\nendpoint = "http://127.0.0.1:{store_port}"\n'
        'access_key_id = "test"\nsecret_access_key = "test-secret"'
    )
    return ReplicatedCluster(program, folder, coordinators, 'worker_lease = "60s"', store_settings)


def start_logging_job(cluster: ReplicatedCluster, name: str, lines: int, pause: float) -> None:
    program = [sys.executable, "-c", LOGGING_SCRIPT, str(lines), str(pause)]
    options = ["--detach", "--shared-folder", "--name", name, "--ranks", str(RANKS)]
    cluster.run_json_lines("run", *options, "--", *program)


def wait_for_success(cluster: ReplicatedCluster, name: str) -> None:
    while not (status := cluster.run_json("job", name)["status"]).get("ended_ms"):
        time.sleep(1)
    assert status["phase"] == "succeeded", status


def measure_daily_requests(seconds: int, folders: dict[str, str], source_count: int = 1) -> float:
    """Counts requests for `seconds`, prints each activity's daily rate, and returns the daily total.

    `folders` maps each activity to a folder pattern; the first match wins.
    """
    with BUCKET.lock:
        BUCKET.counts.clear()
    time.sleep(seconds)
    with BUCKET.lock:
        counts = sorted(BUCKET.counts.items())

    total = sum(count for _, count in counts)
    factor = SECONDS_PER_DAY / seconds / source_count
    for activity, pattern in folders.items():
        # Each item is ((request kind, folder), count).
        activity_counts = [it for it in counts if re.match(pattern, it[0][1])]
        counts = [it for it in counts if it not in activity_counts]
        request_count = sum(count for _, count in activity_counts)
        print(
            f"{activity}: {request_count} requests in {seconds} s, or {request_count * factor:,.0f} a day"
        )
        for (kind, folder), count in activity_counts:
            print(f"  {kind} {folder}: {count * factor:,.0f}")
    sys.stdout.flush()
    return total * factor


def measure_endpoint(cluster: ReplicatedCluster, seconds: int) -> float:
    def invoke(port: int) -> float:
        url = f"http://127.0.0.1:{port}/endpoints/web/async-invocations"
        started_at = time.monotonic()
        with urllib.request.urlopen(url, b"21") as response:
            result_url = f"{url}/{json.load(response)['id']}"

        def poll_output() -> bytes | None:
            with urllib.request.urlopen(result_url) as response:
                return response.read() if response.status == 200 else None

        assert poll("an output", poll_output) == b"42"
        return time.monotonic() - started_at

    cluster.run_json_lines(
        "run", "--name", "web", "--shared-folder", "--", "sh", "-c", MODEL_SCRIPT
    )
    cluster.run_json_lines("deploy", "web", "--async")
    invoke(cluster.http[1])

    # Wait until that request's metrics have been written.
    time.sleep(30)
    requests = measure_daily_requests(seconds, {"an idle asynchronous endpoint": ""})
    for node, port in cluster.http.items():
        print(f"a request at coordinator {node} is answered in {invoke(port):.2f} s")
        time.sleep(2)

    curves = cluster.run_json_lines("metrics", "web", "--endpoint", "--points", "all")[-1]["curves"]
    points = {curve["metric"]: len(curve["values"]) for curve in curves}
    assert points["requests"] > seconds / 3 and points["backlog:size"] > seconds / 15, points
    cluster.run_json_lines("stop", "--endpoint", "web")
    return requests


def measure_idle_resources(cluster: ReplicatedCluster, seconds: int) -> None:
    for line in [
        "deploy web --name plain",
        "deploy web --name serverless --serverless --idle 5s",
        "deploy web --name scaled --replicas 1..2",
        "deploy web --name watched",
        "alarm create errors --endpoint watched --metric Invocation5XXErrors --above 0.01",
        "deploy web --name empty --async --replicas 0..1 --idle 5s",
        "alarm create waits --endpoint empty --metric HasBacklogWithoutCapacity --above 0",
        "deploy web --name tracked --replicas 1..2",
        "scale tracked --track CPUUtilization --target 1000",
        "schedule run --shared-folder --name weekly --every 168h -- true",
        "trigger create failed --on job --filter state=failed -- true",
        "trigger create arrived --objects s3://store/in/ -- true",
    ]:
        cluster.run_json_lines(*line.split())

    # Wait for idle replicas to stop.
    time.sleep(90)
    folders = {
        "an idle endpoint": "jobs/plain",
        "an idle serverless endpoint": "jobs/serverless",
        "an idle endpoint that follows its requests": "jobs/scaled",
        "an idle endpoint with an alarm": "jobs/watched",
        "a queue without replicas, with an alarm": "jobs/empty",
        "an idle endpoint that follows CPUUtilization": "jobs/tracked",
        "a trigger for new objects": "(in|triggers)$",
        "a schedule, a trigger for changes, and the archive of the records above": "",
    }
    measure_daily_requests(seconds, folders)
    for name in ("plain", "serverless", "scaled", "watched", "empty", "tracked"):
        cluster.run_json_lines("stop", "--endpoint", name)


def measure_logs(cluster: ReplicatedCluster, seconds: int) -> tuple[int, float]:
    def count_log_objects(name: str, lines: int) -> int:
        wait_for_success(cluster, name)
        log_lines = cluster.run_json_lines("logs", name, "--rank", "0")
        steps = [int(it["text"].split()[1]) for it in log_lines if it["text"].startswith("step")]
        assert steps == list(range(lines)), f"{name} has {len(steps)} of {lines} lines"
        objects = BUCKET.count(f"jobs/{name}/logs/")
        print(f"{RANKS} ranks with {lines:,} lines each: {objects} objects", flush=True)
        return objects

    start_logging_job(cluster, "slow", seconds + 10, 1)
    time.sleep(10)
    measure_daily_requests(
        seconds, {f"each of {RANKS} ranks that print a line every second": "jobs/slow"}, RANKS
    )
    objects = count_log_objects("slow", seconds + 10)

    # Print two days' worth of lines, without the pauses.
    start_logging_job(cluster, "long", 2 * SECONDS_PER_DAY, 0)
    objects = max(objects, count_log_objects("long", 2 * SECONDS_PER_DAY))

    # Simulate a log from an earlier release, which wrote one object every five seconds.
    with BUCKET.lock:
        for rank, line in itertools.product(range(RANKS), range(0, 2 * SECONDS_PER_DAY, 5)):
            BUCKET.objects[f"jobs/slow/logs/g2/r{rank}/{line:012}.jsonl.zst"] = b"lines"
        BUCKET.keys = sorted(BUCKET.objects)

    BUCKET.is_slow, longest_deletion_seconds = True, 0.0
    for name in ("long", "slow"):
        prefix = f"jobs/{name}/logs/"

        def is_gone(prefix: str = prefix) -> bool:
            time.sleep(0.2)
            with BUCKET.lock:
                return next(BUCKET.below(prefix), None) is None

        count = BUCKET.count(prefix)
        started_at = time.monotonic()
        cluster.run_json_lines("delete", name)
        poll("the deletion", is_gone)
        elapsed = time.monotonic() - started_at
        print(f"a log of {count:,} objects is deleted in {elapsed:.1f} s", flush=True)
        longest_deletion_seconds = max(longest_deletion_seconds, elapsed)
    return objects, longest_deletion_seconds


def main() -> None:
    numbers = [int(word) for word in sys.argv[2:] if word != "--idle"]
    # The defaults fill in for missing arguments.
    seconds, coordinator_count = numbers + [300, 3][len(numbers) :]

    http.server.ThreadingHTTPServer.request_queue_size = 128
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()

    with tempfile.TemporaryDirectory(prefix="cohort-store-requests.") as folder:
        program = str(Path(sys.argv[1]).resolve())
        with start_cluster(program, Path(folder), coordinator_count, server.server_port) as cluster:
            poll("a leader", lambda: cluster.run_json_lines("workers", check=False))
            requests = measure_endpoint(cluster, seconds)
            objects = 0
            deletion_seconds = 0.0
            if "--idle" not in sys.argv:
                measure_idle_resources(cluster, min(seconds, 120))
                objects, deletion_seconds = measure_logs(cluster, min(seconds, 120))

    assert requests <= 1_000 and objects <= 2_000 and deletion_seconds <= 60, (
        requests,
        objects,
        deletion_seconds,
    )


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
