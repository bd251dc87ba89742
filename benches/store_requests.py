#!/usr/bin/env python3
"""Counts the requests that a cluster sends to its store, at an S3 server of its own. It measures an
idle asynchronous endpoint, other things that wait, the log of 8 ranks, and the deletion of a log of
two days. Fails if the endpoint causes more than 1,000 requests a day, if a log has more than 2,000
objects or lacks a line, or if the deletion takes more than a minute.

Usage: benches/store_requests.py CLUSTER [SECONDS] [COORDINATORS] [--idle]
CLUSTER is the path of the program `cluster`. By default it has 3 coordinators, and counts for 300 s
for the endpoint and 120 s for the rest. --idle measures only the endpoint.
"""

import bisect
import collections
import contextlib
import http.server
import itertools
import json
import os
import re
import socket
import subprocess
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

DAY = 86_400
RANKS = 8
# Seconds for a page of a listing, for a batch of deletions, and for any other request.
DELAYS = {"LIST": 0.11, "BATCH": 0.5, "other": 0.03}
MODEL = """cat > $CLUSTER_MODEL_DIR/inference.py <<END
def model_fn(folder): pass
def transform_fn(model, body, kind, accept): return str(2 * int(body)), "text/plain"
END"""
PRINTS = """
import sys, time
for number in range(int(sys.argv[1])):
    print(f"step {number} loss {1 / (1 + number):.6f}", flush=sys.argv[2] != "0")
    if sys.argv[2] != "0": time.sleep(float(sys.argv[2]))
"""


class Bucket:
    """Objects in memory, and the requests for them by their kind and folder."""

    def __init__(self) -> None:
        self.objects: dict[str, bytes] = {}
        # Sorted. It keeps the keys of deleted objects, so that a deletion moves nothing.
        self.keys: list[str] = []
        self.counts: collections.Counter[tuple[str, str]] = collections.Counter()
        self.lock, self.is_slow = threading.Lock(), False

    def put(self, key: str, content: bytes) -> None:
        at = bisect.bisect_left(self.keys, key)
        if self.keys[at : at + 1] != [key]:
            self.keys.insert(at, key)
        self.objects[key] = content

    def below(self, prefix: str, after: str = "") -> Iterator[str]:
        start = max(bisect.bisect_left(self.keys, prefix), bisect.bisect_right(self.keys, after))
        keys = (self.keys[at] for at in range(start, len(self.keys)))
        own = itertools.takewhile(lambda key: key.startswith(prefix), keys)
        return (key for key in own if key in self.objects)

    def count(self, prefix: str) -> int:
        with self.lock:
            return sum(1 for _ in self.below(prefix))

    def page(self, query: dict[str, str]) -> bytes:
        most = int(query.get("max-keys", 1_000))
        found = self.below(query.get("prefix", ""), query.get("continuation-token", ""))
        keys = list(itertools.islice(found, most + 1))
        text = "".join(
            f"<Contents><Key>{escape(key)}</Key><Size>{len(self.objects[key])}</Size>"
            f"<ETag>{tag(self.objects[key])}</ETag>"
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for key in keys[:most]
        )
        text += f"<IsTruncated>{str(len(keys) > most).lower()}</IsTruncated>"
        if len(keys) > most:
            text += f"<NextContinuationToken>{escape(keys[most - 1])}</NextContinuationToken>"
        return f"<ListBucketResult>{text}</ListBucketResult>".encode()


def tag(content: bytes) -> str:
    return f'"{zlib.crc32(content):08x}"'


BUCKET = Bucket()


class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version, wbufsize, disable_nagle_algorithm = "HTTP/1.1", -1, True

    def answer(self) -> None:
        url = urllib.parse.urlsplit(self.path)
        key = urllib.parse.unquote(url.path).lstrip("/").partition("/")[2]
        query = dict(urllib.parse.parse_qsl(url.query, keep_blank_values=True))
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        kind = "LIST" if "list-type" in query else "BATCH" if "delete" in query else self.command
        time.sleep(DELAYS.get(kind, DELAYS["other"]) if BUCKET.is_slow else 0)
        named = re.findall("<Key>(.*?)</Key>", body.decode()) if kind == "BATCH" else []
        parts = (named[0] if named else key or query.get("prefix", "")).split("/")
        with BUCKET.lock:
            BUCKET.counts[kind, "/".join(parts[: 3 if parts[0] == "jobs" else 1])] += 1
            status, headers, content = self.act(kind, key, query, body, named)
        self.send_response(status)
        for name, value in (headers | {"Content-Length": str(len(content))}).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"" if kind == "HEAD" else content)

    def act(
        self, kind: str, key: str, query: dict[str, str], body: bytes, named: list[str]
    ) -> tuple[int, dict[str, str], bytes]:
        if kind == "LIST":
            return 200, {}, BUCKET.page(query)
        if kind == "BATCH":
            for one in named:
                BUCKET.objects.pop(unescape(one), None)
            text = "".join(f"<Deleted><Key>{one}</Key></Deleted>" for one in named)
            return 200, {}, f"<DeleteResult>{text}</DeleteResult>".encode()
        if kind == "DELETE":
            BUCKET.objects.pop(key, None)
            return 204, {}, b""
        if kind == "PUT" and self.headers.get("if-none-match") and key in BUCKET.objects:
            return 412, {}, b"<Error><Code>PreconditionFailed</Code></Error>"
        if kind == "PUT":
            BUCKET.put(key, body)
            return 200, {"ETag": tag(body)}, b""
        if (content := BUCKET.objects.get(key)) is None:
            return 404 if key else 200, {}, b"<Error><Code>NoSuchKey</Code></Error>"
        headers = {"ETag": tag(content), "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        if not (part := re.fullmatch(r"bytes=(\d+)-(\d*)", self.headers.get("range", ""))):
            return 200, headers, content
        start, end = int(part[1]), min(int(part[2] or len(content)) + 1, len(content))
        headers["Content-Range"] = f"bytes {start}-{end - 1}/{len(content)}"
        return 206, headers, content[start:end]

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = answer

    def log_message(self, *_: Any) -> None:
        pass


def until(what: str, condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + 300
    while not (found := condition()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.02)
    return found


class Cluster:
    """Coordinators and a worker."""

    def __init__(self, program: str, folder: Path, count: int, store_port: int) -> None:
        self.program, self.folder = program, folder
        with contextlib.ExitStack() as stack:
            bind = (socket.create_server(("127.0.0.1", 0)) for _ in range(2 * count))
            ports = [stack.enter_context(one).getsockname()[1] for one in bind]
        members = [f'{{ node = {n + 1}, address = "127.0.0.1:{ports[n]}" }}' for n in range(count)]
        self.http = dict(enumerate(ports[count:], 1))
        (folder / "token").touch(0o600)
        (folder / "token").write_text(os.urandom(32).hex())
        for node, port in self.http.items():
            (folder / f"{node}.toml").write_text(
                f'[cluster]\ndir = "{folder}/{node}"\ntoken_file = "{folder}/token"\n'
                f"[coordinator]\nnode = {node}\nmembers = [{', '.join(members)}]\n"
                f'worker_lease = "60s"\n[http]\nlisten = "127.0.0.1:{port}"\n'
                f'[store]\nuri = "s3://store"\n[store.s3]\n'
                f'endpoint = "http://127.0.0.1:{store_port}"\n'
                'access_key_id = "test"\nsecret_access_key = "test-secret"\n'
            )
        self.processes = [self.start(node, "coordinator") for node in self.http]
        self.processes.append(self.start(1, "worker", "--name", "w", "--slots", "16"))

    def start(self, node: int, *words: str) -> subprocess.Popen[bytes]:
        with open(self.folder / f"{words[0]}-{node}.log", "ab") as log:
            at = ["-v", "--config", str(self.folder / f"{node}.toml")]
            return subprocess.Popen([self.program, *at, *words], stdout=log, stderr=log)

    def ask(self, *words: str, check: bool = True) -> list[Any]:
        line = [self.program, "--json", "--config", "1.toml", "--dir", "client", *words]
        done = subprocess.run(line, cwd=self.folder, capture_output=True, check=False)
        assert done.returncode == 0 or not check, done
        return [json.loads(line) for line in done.stdout.splitlines() if done.returncode == 0]

    def print_lines(self, name: str, lines: int, pause: float) -> None:
        program = [sys.executable, "-c", PRINTS, str(lines), str(pause)]
        options = ["--detach", "--shared-folder", "--name", name, "--ranks", str(RANKS)]
        self.ask("run", *options, "--", *program)

    def wait_for(self, name: str) -> None:
        while not (status := self.ask("job", name)[-1]["status"]).get("ended_ms"):
            time.sleep(1)
        assert status["phase"] == "succeeded", status


def per_day(seconds: int, folders: dict[str, str], shares: int = 1) -> float:
    """Counts for some time, and prints the requests of a day. Returns their sum. `folders` has a
    pattern for the folders of each activity; the first one that fits counts."""
    with BUCKET.lock:
        BUCKET.counts.clear()
    time.sleep(seconds)
    with BUCKET.lock:
        counts = sorted(BUCKET.counts.items())
    total, factor = sum(count for _, count in counts), DAY / seconds / shares
    for what, pattern in folders.items():
        own = [it for it in counts if re.match(pattern, it[0][1])]
        counts = [it for it in counts if it not in own]
        found = sum(count for _, count in own)
        print(f"{what}: {found} requests in {seconds} s, or {found * factor:,.0f} a day")
        for (kind, folder), count in own:
            print(f"  {kind} {folder}: {count * factor:,.0f}")
    sys.stdout.flush()
    return total * factor


def measure_endpoint(cluster: Cluster, seconds: int) -> float:
    def invoke(port: int) -> float:
        url, begun = f"http://127.0.0.1:{port}/endpoints/web/async-invocations", time.monotonic()
        with urllib.request.urlopen(url, b"21") as answer:
            result = f"{url}/{json.load(answer)['id']}"

        def output() -> bytes | None:
            with urllib.request.urlopen(result) as answer:
                return answer.read() if answer.status == 200 else None

        assert until("an output", output) == b"42"
        return time.monotonic() - begun

    cluster.ask("run", "--name", "web", "--shared-folder", "--", "sh", "-c", MODEL)
    cluster.ask("deploy", "web", "--async")
    invoke(cluster.http[1])
    # The points of that request are written meanwhile.
    time.sleep(30)
    requests = per_day(seconds, {"an idle asynchronous endpoint": ""})
    for node, port in cluster.http.items():
        print(f"a request at coordinator {node} is answered in {invoke(port):.2f} s")
        time.sleep(2)
    curves = cluster.ask("metrics", "web", "--endpoint", "--points", "all")[-1]["curves"]
    points = {curve["metric"]: len(curve["values"]) for curve in curves}
    assert points["requests"] > seconds / 3 and points["backlog:size"] > seconds / 15, points
    cluster.ask("stop", "--endpoint", "web")
    return requests


def measure_others(cluster: Cluster, seconds: int) -> None:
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
        cluster.ask(*line.split())
    # Replicas without requests stop meanwhile.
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
    per_day(seconds, folders)
    for name in ("plain", "serverless", "scaled", "watched", "empty", "tracked"):
        cluster.ask("stop", "--endpoint", name)


def measure_logs(cluster: Cluster, seconds: int) -> tuple[int, float]:
    def objects_of(name: str, lines: int) -> int:
        cluster.wait_for(name)
        found = cluster.ask("logs", name, "--rank", "0")
        steps = [int(it["text"].split()[1]) for it in found if it["text"].startswith("step")]
        assert steps == list(range(lines)), f"{name} has {len(steps)} of {lines} lines"
        objects = BUCKET.count(f"jobs/{name}/logs/")
        print(f"{RANKS} ranks with {lines:,} lines each: {objects} objects", flush=True)
        return objects

    cluster.print_lines("slow", seconds + 10, 1)
    time.sleep(10)
    per_day(seconds, {f"each of {RANKS} ranks that print a line every second": "jobs/slow"}, RANKS)
    objects = objects_of("slow", seconds + 10)
    # The same lines for two days, but without the pauses.
    cluster.print_lines("long", 2 * DAY, 0)
    objects = max(objects, objects_of("long", 2 * DAY))

    # Earlier releases have left an object for every five seconds.
    with BUCKET.lock:
        for rank, line in itertools.product(range(RANKS), range(0, 2 * DAY, 5)):
            BUCKET.objects[f"jobs/slow/logs/g2/r{rank}/{line:012}.jsonl.zst"] = b"lines"
        BUCKET.keys = sorted(BUCKET.objects)
    BUCKET.is_slow, longest = True, 0.0
    for name in ("long", "slow"):
        prefix = f"jobs/{name}/logs/"

        def is_gone(prefix: str = prefix) -> bool:
            time.sleep(0.2)
            with BUCKET.lock:
                return next(BUCKET.below(prefix), None) is None

        count, begun = BUCKET.count(prefix), time.monotonic()
        cluster.ask("delete", name)
        until("the deletion", is_gone)
        took = time.monotonic() - begun
        print(f"a log of {count:,} objects is deleted in {took:.1f} s", flush=True)
        longest = max(longest, took)
    return objects, longest


def main() -> None:
    numbers = [int(word) for word in sys.argv[2:] if word != "--idle"]
    seconds, count = numbers + [300, 3][len(numbers) :]
    http.server.ThreadingHTTPServer.request_queue_size = 128
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    with tempfile.TemporaryDirectory(prefix="cohort-store-requests.") as folder:
        program = str(Path(sys.argv[1]).resolve())
        cluster = Cluster(program, Path(folder), count, server.server_port)
        try:
            until("a leader", lambda: cluster.ask("workers", check=False))
            requests = measure_endpoint(cluster, seconds)
            objects, deletion = 0, 0.0
            if "--idle" not in sys.argv:
                measure_others(cluster, min(seconds, 120))
                objects, deletion = measure_logs(cluster, min(seconds, 120))
        except BaseException:
            for log in sorted(Path(folder).glob("*.log")):
                print(log.name, *log.read_text().splitlines()[-20:], sep="\n  ", file=sys.stderr)
            raise
        finally:
            # The worker first, while a leader can hear of the end of its tasks.
            for process in reversed(cluster.processes):
                process.terminate()
                process.wait()
    assert requests <= 1_000 and objects <= 2_000 and deletion <= 60, (requests, objects, deletion)


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    main()
