"""A read-only S3 server on loopback. It generates objects of any size, and counts what it sends."""

import bisect
import contextlib
import math
import os
import random
import struct
import tempfile
import threading
import time
import zlib
from collections.abc import Iterator
from dataclasses import dataclass
from socketserver import StreamRequestHandler, ThreadingTCPServer
from urllib.parse import parse_qsl, unquote
from xml.sax.saxutils import escape

BUCKET = "generated"
PAGE_KEYS = 1000
# Bytes are counted before they are sent, so a cancelled request counts up to this much too many.
PIECE_BYTES = 2 << 20
# A request for this path returns `sent_bytes`, for programs in other processes.
COUNTER_PATH = "/sent-bytes"


class Pattern:
    """Bytes that objects repeat. They are in a file, so that `sendfile` can avoid a copy."""

    def __init__(self, content: bytes) -> None:
        self.size = len(content)
        with tempfile.TemporaryFile() as file:
            file.write(content)
            self.descriptor = os.dup(file.fileno())


def random_tokens(count: int) -> bytes:
    """Returns 16-bit tokens below 256."""
    tokens = bytearray(2 * count)
    tokens[::2] = random.Random(1).randbytes(count)
    return bytes(tokens)


# The count is a prime, so that a block from a wrong offset has different content.
DEFAULT_PATTERN = Pattern(random_tokens(1_000_003))


@dataclass
class GeneratedObject:
    size: int
    # The bytes that precede the pattern.
    head: bytes = b""
    version: int = 1
    # The default pattern starts at an offset that depends on the key. Others start at 0.
    pattern: Pattern = DEFAULT_PATTERN

    @staticmethod
    def from_bytes(content: bytes) -> "GeneratedObject":
        if len(content) <= PIECE_BYTES:
            return GeneratedObject(len(content), content)
        return GeneratedObject(len(content), pattern=Pattern(content))

    def pattern_ranges(self, key: str, start: int, end: int) -> Iterator[tuple[int, int]]:
        """Yields the offset and length of each piece of the pattern in a byte range."""
        shift = 2 * zlib.crc32(key.encode()) if self.pattern is DEFAULT_PATTERN else 0
        position = max(start, len(self.head))
        while position < end:
            offset = (position - len(self.head) + shift) % self.pattern.size
            length = min(end - position, self.pattern.size - offset, PIECE_BYTES)
            position += length
            yield offset, length


class GeneratedS3(ThreadingTCPServer):
    """Serves `objects` as the bucket `generated`, from its creation on."""

    request_queue_size = 1024
    daemon_threads = True

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), RequestHandler)
        self.url = f"http://127.0.0.1:{self.server_address[1]}"
        self.objects: dict[str, GeneratedObject] = {}
        # The server stops responding while `sent_bytes` is at least this number.
        self.freeze_at_bytes = math.inf
        # The delay before each response.
        self.latency_seconds = 0.0
        # The bytes of objects, without listings.
        self.sent_bytes = 0
        self.listing_bytes = 0
        self.sorted_keys: list[str] = []
        self.counter_lock = threading.Lock()
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def cluster_settings(self) -> str:
        """Returns the section of cluster.toml that points to this server."""
        return (
            f"[store.s3]\nendpoint = '{self.url}'\nallow_http = true\n"
            "access_key_id = 'test'\nsecret_access_key = 'test'\n"
        )

    def add_megatron_shard(self, name: str, tokens: int) -> None:
        """Adds NAME.bin and NAME.idx, with one sequence of 16-bit tokens."""
        index = b"MMIDIDX\0\0" + struct.pack("<QBQQiqqq", 1, 8, 1, 2, tokens, 0, 0, 1)
        self.objects[f"{name}.idx"] = GeneratedObject(len(index), index)
        self.objects[f"{name}.bin"] = GeneratedObject(2 * tokens)

    def content(self, key: str, start: int, end: int) -> Iterator[bytes]:
        """Yields a byte range of an object in pieces."""
        generated = self.objects[key]
        yield generated.head[start:end]
        for offset, length in generated.pattern_ranges(key, start, end):
            yield os.pread(generated.pattern.descriptor, length, offset)

    def count_sent(self, length: int) -> None:
        with self.counter_lock:
            self.sent_bytes += length

    def list_page(self, query: dict[str, str]) -> bytes:
        """Returns a response to ListObjectsV2. Only the first page sorts the keys."""
        if "continuation-token" not in query:
            self.sorted_keys = sorted(self.objects)

        keys = self.sorted_keys
        prefix = query.get("prefix", "")
        previous_key = query.get("continuation-token") or query.get("start-after", "")
        start = max(bisect.bisect_left(keys, prefix), bisect.bisect_right(keys, previous_key))
        matches = [key for key in keys[start : start + PAGE_KEYS + 1] if key.startswith(prefix)]

        elements = [
            f"<Contents><Key>{escape(key)}</Key><Size>{generated.size}</Size>"
            f'<ETag>"v{generated.version}"</ETag>'
            "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            for key in matches[:PAGE_KEYS]
            if (generated := self.objects.get(key))
        ]
        if len(matches) > PAGE_KEYS:
            token = escape(matches[PAGE_KEYS - 1])
            elements.append("<IsTruncated>true</IsTruncated>")
            elements.append(f"<NextContinuationToken>{token}</NextContinuationToken>")

        body = f"<ListBucketResult>{''.join(elements)}</ListBucketResult>".encode()
        with self.counter_lock:
            self.listing_bytes += len(body)
        return body


class RequestHandler(StreamRequestHandler):
    """Parses only what it needs, because the server shares its CPUs with the measured program."""

    disable_nagle_algorithm = True
    server: GeneratedS3

    def handle(self) -> None:
        # Clients drop the connections of requests that they no longer need.
        with contextlib.suppress(ConnectionError):
            while request_line := self.rfile.readline():
                self.method, target, _ = request_line.decode().split()
                byte_range = self.read_range_header()
                if self.method not in ("GET", "HEAD"):
                    self.send_response("501 Not Implemented")
                    return
                self.respond(target, byte_range)

    def read_range_header(self) -> str:
        """Reads all headers. Returns the range as FIRST-LAST, or an empty string."""
        byte_range = ""
        while line := self.rfile.readline().strip():
            if line.startswith((b"range:", b"Range:")):
                byte_range = line.decode().partition("=")[2]
        return byte_range

    def respond(self, target: str, byte_range: str) -> None:
        while self.server.sent_bytes >= self.server.freeze_at_bytes:
            time.sleep(0.2)
        if self.server.latency_seconds:
            time.sleep(self.server.latency_seconds)

        path, _, query = target.partition("?")
        bucket, _, key = unquote(path[1:]).partition("/")
        if bucket == BUCKET and not key:
            self.send_response("200 OK", self.server.list_page(dict(parse_qsl(query))))
        elif bucket == BUCKET and key in self.server.objects:
            self.send_object(key, byte_range)
        elif path == COUNTER_PATH:
            self.send_response("200 OK", str(self.server.sent_bytes).encode())
        else:
            self.send_response("404 Not Found")

    def send_response(self, status: str, body: bytes = b"") -> None:
        headers = f"HTTP/1.1 {status}\r\nContent-Length: {len(body)}\r\n\r\n".encode()
        self.connection.sendall(headers if self.method == "HEAD" else headers + body)

    def send_object(self, key: str, byte_range: str) -> None:
        generated = self.server.objects[key]
        first, last = (byte_range or "0-").split("-")
        start = int(first)
        end = min(int(last) + 1, generated.size) if last else generated.size

        lines = [
            "HTTP/1.1 206 Partial Content" if byte_range else "HTTP/1.1 200 OK",
            f"Content-Length: {end - start}",
            f'ETag: "v{generated.version}"',
            "Last-Modified: Thu, 01 Jan 2026 00:00:00 GMT",
        ]
        if byte_range:
            lines.append(f"Content-Range: bytes {start}-{end - 1}/{generated.size}")
        headers = "\r\n".join(lines).encode() + b"\r\n\r\n"
        if self.method == "HEAD":
            self.connection.sendall(headers)
            return

        head = generated.head[start:end]
        self.server.count_sent(len(head))
        self.connection.sendall(headers + head)

        for offset, length in generated.pattern_ranges(key, start, end):
            self.server.count_sent(length)
            self.send_pattern(generated.pattern, offset, offset + length)

    def send_pattern(self, pattern: Pattern, start: int, end: int) -> None:
        while start < end:
            start += os.sendfile(self.connection.fileno(), pattern.descriptor, start, end - start)
