"""Prepares HTTP requests ahead of time and replays them, so that a benchmark does not time its client."""

import contextlib
import http.client
import re
import subprocess
import tempfile
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

# Sends the requests in a file in a loop. In the file, each request follows a line with its length.
REPLAY_SCRIPT = """
local requests, sent = {}, 0

function init(arguments)
  local file = assert(io.open(arguments[1], "rb"))
  for length in file:lines() do
    table.insert(requests, file:read(tonumber(length)))
  end
end

function request()
  sent = sent + 1
  return requests[sent % #requests + 1]
end
"""
MILLISECONDS_PER_UNIT = {"us": 0.001, "ms": 1, "s": 1000}


@dataclass
class Request:
    """A request to a server on loopback."""

    port: int
    method: str
    path: str
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""

    def encode_head(self) -> bytes:
        headers = {"Host": f"127.0.0.1:{self.port}"} | self.headers
        if self.body:
            headers["Content-Length"] = str(len(self.body))

        lines = [f"{self.method} {self.path} HTTP/1.1", *map(": ".join, headers.items())]
        return "\r\n".join([*lines, "", ""]).encode()

    @contextlib.contextmanager
    def open(self) -> Iterator[http.client.HTTPResponse]:
        """Sends the request and yields the response, which must have the status 200."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.port)) as connection:
            connection.request(self.method, self.path, self.body or None, self.headers)
            response = connection.getresponse()
            assert response.status == 200, (self.path, response.status, response.read(1000))
            yield response

    def send(self) -> bytes:
        """Returns the body of the response."""
        with self.open() as response:
            return response.read()

    def send_and_discard(self) -> None:
        """Reads the response into a small buffer, which is faster than allocating a large body."""
        buffer = bytearray(1 << 20)
        with self.open() as response:
            while response.readinto(buffer):
                pass
            assert not response.length, f"the response to {self.path} was cut short"


@dataclass
class LoadResult:
    requests_per_second: float
    p99_milliseconds: float


class RequestCaptured(Exception):
    """Stops a boto3 call before it is sent."""


def sign(client: Any, operation: str, **parameters: Any) -> Request:
    """Returns the request that a boto3 client would send. Its signature is valid for 15 minutes."""

    def capture(request: Any, **_: Any) -> None:
        raise RequestCaptured(request)

    client.meta.events.register("before-send", capture)
    try:
        getattr(client, operation)(**parameters)
        raise AssertionError(f"{operation} sent no request")
    except RequestCaptured as captured:
        (prepared,) = captured.args
    finally:
        client.meta.events.unregister("before-send", capture)

    # `Expect` is not signed, and wrk cannot wait for `100 Continue`.
    headers = {
        name: value.decode() if isinstance(value, bytes) else value
        for name, value in prepared.headers.items()
        if name != "Expect"
    }
    body = prepared.body.read() if hasattr(prepared.body, "read") else prepared.body
    url = urlsplit(prepared.url)
    path = f"{url.path}?{url.query}" if url.query else url.path
    return Request(url.port, prepared.method, path, headers, body or b"")


def run_wrk(
    script: Path, port: int, connections: int, seconds: int, *script_arguments: str
) -> LoadResult:
    """Runs wrk with a Lua script. Fails if any request does."""
    command = f"wrk -t1 -c{connections} -d{seconds}s --latency http://127.0.0.1:{port} -s".split()
    report = subprocess.check_output([*command, str(script), "--", *script_arguments], text=True)

    rate = re.search(r"Requests/sec:\s+([\d.]+)", report)
    p99 = re.search(r"99%\s+([\d.]+)(us|ms|s)", report)
    assert rate and p99 and "Non-2xx" not in report and "Socket errors" not in report, report
    return LoadResult(float(rate[1]), float(p99[1]) * MILLISECONDS_PER_UNIT[p99[2]])


def replay(requests: Sequence[Request], connections: int, seconds: int) -> LoadResult:
    """Sends requests to one server in a loop, with wrk."""
    with tempfile.TemporaryDirectory(prefix="cohort-wrk.") as folder:
        script = Path(folder, "replay.lua")
        script.write_text(REPLAY_SCRIPT)

        requests_file = Path(folder, "requests")
        encoded_requests = (request.encode_head() + request.body for request in requests)
        requests_file.write_bytes(b"".join(b"%d\n%b" % (len(it), it) for it in encoded_requests))
        return run_wrk(script, requests[0].port, connections, seconds, str(requests_file))
