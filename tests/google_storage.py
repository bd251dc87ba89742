"""A stand-in for the XML API of Google Cloud Storage, with one bucket in memory.

It differs from S3 where Google does: it wants a bearer token, ignores `If-None-Match` in writes and
obeys `x-goog-if-generation-match: 0` instead, and cannot delete several objects at once. It checks
whose token it gets, but not the signature.
"""

import base64
import hashlib
import json
import threading
import uuid
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, unquote
from xml.etree import ElementTree
from xml.sax.saxutils import escape

ACCOUNT = "cluster@test.invalid"
KEPT = ("content-type", "x-goog-meta-")
Answer = tuple[int, dict[str, str], bytes]


@dataclass
class Stored:
    content: bytes
    headers: dict[str, str]

    def __post_init__(self) -> None:
        self.etag = f'"{hashlib.md5(self.content).hexdigest()}"'


class Server(ThreadingHTTPServer):
    request_queue_size = 256

    def __init__(self, bucket: str) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.bucket = bucket
        self.lock = threading.Lock()
        self.objects: dict[str, Stored] = {}
        self.uploads: dict[str, tuple[dict[str, str], dict[str, Stored]]] = {}

    def handle_error(self, request: object, client_address: object) -> None:
        """Clients are killed on purpose."""


def xml(name: str, content: str, status: int = 200) -> Answer:
    return status, {"content-type": "application/xml"}, f"<{name}>{content}</{name}>".encode()


def refusal(status: int, code: str) -> Answer:
    return xml("Error", f"<Code>{code}</Code>", status)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: Server

    def log_message(self, format: str, *args: object) -> None:
        pass

    def serve(self) -> None:
        length = int(self.headers.get("content-length", 0))
        body = self.rfile.read(length)
        if len(body) < length:
            self.close_connection = True
            return
        with self.server.lock:
            status, headers, content = self.answer(body)
        self.send_response(status)
        for name, value in (headers | {"content-length": str(len(content))}).items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def account(self) -> str | None:
        token = self.headers.get("authorization", "").removeprefix("Bearer ").split(".")
        claims = json.loads(base64.urlsafe_b64decode(token[1] + "==")) if len(token) == 3 else {}
        return claims.get("iss")

    def answer(self, body: bytes) -> Answer:
        path, _, rest = self.path.partition("?")
        bucket, _, key = map(unquote, path[1:].partition("/"))
        query, objects = dict(parse_qsl(rest, keep_blank_values=True)), self.server.objects
        if self.account() != ACCOUNT:
            return refusal(401, "AuthenticationRequired")
        if bucket != self.server.bucket:
            return refusal(404, "NoSuchBucket")
        if not key:
            return self.listing(query) if self.command == "GET" else refusal(400, "NotImplemented")
        kept = {name: it for name, it in self.headers.items() if name.lower().startswith(KEPT)}
        if "uploads" in query:
            self.server.uploads[upload := uuid.uuid4().hex] = (kept, {})
            return xml("InitiateMultipartUploadResult", f"<UploadId>{upload}</UploadId>")
        if "uploadId" in query:
            return self.in_parts(key, query, body)
        if self.command == "PUT":
            if self.headers.get("x-goog-if-generation-match") == "0" and key in objects:
                return refusal(412, "PreconditionFailed")
            objects[key] = Stored(body, kept)
            return 200, {"etag": objects[key].etag}, b""
        if key not in objects:
            return refusal(404, "NoSuchKey")
        if self.command == "DELETE":
            del objects[key]
            return 204, {}, b""
        return self.read(objects[key])

    def read(self, found: Stored) -> Answer:
        if self.headers.get("if-match", found.etag) != found.etag:
            return refusal(412, "PreconditionFailed")
        headers = {"etag": found.etag, "last-modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        headers, size = headers | found.headers, len(found.content)
        if "range" not in self.headers:
            return 200, headers, found.content
        first, _, last = self.headers["range"].removeprefix("bytes=").partition("-")
        begin = int(first) if first else max(size - int(last), 0)
        end = min(int(last) + 1, size) if first and last else size
        if begin >= size:
            return refusal(416, "InvalidRange")
        headers["content-range"] = f"bytes {begin}-{end - 1}/{size}"
        return 206, headers, found.content[begin:end]

    def in_parts(self, key: str, query: dict[str, str], body: bytes) -> Answer:
        if query["uploadId"] not in self.server.uploads:
            return refusal(404, "NoSuchUpload")
        headers, parts = self.server.uploads[query["uploadId"]]
        if self.command == "PUT":
            parts[query["partNumber"]] = part = Stored(body, {})
            return 200, {"etag": part.etag}, b""
        del self.server.uploads[query["uploadId"]]
        if self.command == "DELETE":
            return 204, {}, b""
        content = b""
        for named in ElementTree.fromstring(body):
            part = parts[named.findtext("{*}PartNumber", "")]
            if named.findtext("{*}ETag") != part.etag:
                return refusal(400, "InvalidPart")
            content += part.content
        self.server.objects[key] = whole = Stored(content, headers)
        return xml("CompleteMultipartUploadResult", f"<ETag>{whole.etag}</ETag>")

    def listing(self, query: dict[str, str]) -> Answer:
        prefix, entries = query.get("prefix", ""), {}
        for key, found in self.server.objects.items():
            if not key.startswith(prefix):
                continue
            name, slash, _ = key.removeprefix(prefix).partition("/")
            if slash and "delimiter" in query:
                folder = f"{prefix}{name}/"
                entries[folder] = (
                    f"<CommonPrefixes><Prefix>{escape(folder)}</Prefix></CommonPrefixes>"
                )
            else:
                entries[key] = (
                    f"<Contents><Key>{escape(key)}</Key><Size>{len(found.content)}</Size>"
                    f"<ETag>{found.etag}</ETag>"
                    "<LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>"
                )
        token = bytes.fromhex(query.get("continuation-token", "")).decode()
        after = max(token, query.get("start-after", ""))
        keys, most = sorted(key for key in entries if key > after), int(query.get("max-keys", 1000))
        # All objects come before all folders.
        text = "".join(sorted((entries[key] for key in keys[:most]), key=lambda it: it[3] == "m"))
        if len(keys) > most:
            text += (
                f"<NextContinuationToken>{keys[most - 1].encode().hex()}</NextContinuationToken>"
            )
        return xml("ListBucketResult", text)
