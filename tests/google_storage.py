"""A mock of the Google Cloud Storage XML API, with one in-memory bucket.

The mock differs from S3 where Google does: it requires a bearer token, honours `x-goog-if-generation-match: 0`
instead of `If-None-Match` on writes, and has no bulk delete. It checks the token's issuer but not its signature.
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
STORED_HEADER_PREFIXES = ("content-type", "x-goog-meta-")
Response = tuple[int, dict[str, str], bytes]


@dataclass
class StoredObject:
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
        self.objects: dict[str, StoredObject] = {}
        # Maps each upload ID to its headers and its parts.
        self.uploads: dict[str, tuple[dict[str, str], dict[str, StoredObject]]] = {}

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignores errors, because tests kill their clients on purpose."""


def xml_response(name: str, content: str, status: int = 200) -> Response:
    return status, {"content-type": "application/xml"}, f"<{name}>{content}</{name}>".encode()


def error_response(status: int, code: str) -> Response:
    return xml_response("Error", f"<Code>{code}</Code>", status)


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

    def answer(self, body: bytes) -> Response:
        path, _, query_string = self.path.partition("?")
        bucket, _, key = map(unquote, path[1:].partition("/"))
        query = dict(parse_qsl(query_string, keep_blank_values=True))
        objects = self.server.objects

        if self.account() != ACCOUNT:
            return error_response(401, "AuthenticationRequired")
        if bucket != self.server.bucket:
            return error_response(404, "NoSuchBucket")
        if not key:
            return (
                self.list_objects(query)
                if self.command == "GET"
                else error_response(400, "NotImplemented")
            )

        stored_headers = {
            name: value
            for name, value in self.headers.items()
            if name.lower().startswith(STORED_HEADER_PREFIXES)
        }
        if "uploads" in query:
            self.server.uploads[upload_id := uuid.uuid4().hex] = (stored_headers, {})
            return xml_response(
                "InitiateMultipartUploadResult", f"<UploadId>{upload_id}</UploadId>"
            )
        if "uploadId" in query:
            return self.handle_multipart(key, query, body)

        if self.command == "PUT":
            if self.headers.get("x-goog-if-generation-match") == "0" and key in objects:
                return error_response(412, "PreconditionFailed")
            objects[key] = StoredObject(body, stored_headers)
            return 200, {"etag": objects[key].etag}, b""

        if key not in objects:
            return error_response(404, "NoSuchKey")
        if self.command == "DELETE":
            del objects[key]
            return 204, {}, b""
        return self.read(objects[key])

    def read(self, found: StoredObject) -> Response:
        if self.headers.get("if-match", found.etag) != found.etag:
            return error_response(412, "PreconditionFailed")

        headers = {"etag": found.etag, "last-modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        headers = headers | found.headers
        size = len(found.content)
        if "range" not in self.headers:
            return 200, headers, found.content

        first, _, last = self.headers["range"].removeprefix("bytes=").partition("-")
        start = int(first) if first else max(size - int(last), 0)
        end = min(int(last) + 1, size) if first and last else size
        if start >= size:
            return error_response(416, "InvalidRange")
        headers["content-range"] = f"bytes {start}-{end - 1}/{size}"
        return 206, headers, found.content[start:end]

    def handle_multipart(self, key: str, query: dict[str, str], body: bytes) -> Response:
        if query["uploadId"] not in self.server.uploads:
            return error_response(404, "NoSuchUpload")

        headers, parts = self.server.uploads[query["uploadId"]]
        if self.command == "PUT":
            parts[query["partNumber"]] = part = StoredObject(body, {})
            return 200, {"etag": part.etag}, b""

        del self.server.uploads[query["uploadId"]]
        if self.command == "DELETE":
            return 204, {}, b""

        content = b""
        for element in ElementTree.fromstring(body):
            part = parts[element.findtext("{*}PartNumber", "")]
            if element.findtext("{*}ETag") != part.etag:
                return error_response(400, "InvalidPart")
            content += part.content
        self.server.objects[key] = completed_object = StoredObject(content, headers)
        return xml_response(
            "CompleteMultipartUploadResult", f"<ETag>{completed_object.etag}</ETag>"
        )

    def list_objects(self, query: dict[str, str]) -> Response:
        prefix = query.get("prefix", "")
        entries = {}
        for key, stored_object in self.server.objects.items():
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
                    f"<Contents><Key>{escape(key)}</Key><Size>{len(stored_object.content)}</Size>"
                    f"<ETag>{stored_object.etag}</ETag>"
                    "<LastModified>2026-01-01T00:00:00.000Z</LastModified></Contents>"
                )

        token = bytes.fromhex(query.get("continuation-token", "")).decode()
        start_after = max(token, query.get("start-after", ""))
        keys, max_keys = (
            sorted(key for key in entries if key > start_after),
            int(query.get("max-keys", 1000)),
        )

        # List objects before prefixes. The fourth character is `m` only in `<CommonPrefixes>`.
        text = "".join(
            sorted((entries[key] for key in keys[:max_keys]), key=lambda it: it[3] == "m")
        )
        if len(keys) > max_keys:
            text += f"<NextContinuationToken>{keys[max_keys - 1].encode().hex()}</NextContinuationToken>"
        return xml_response("ListBucketResult", text)
