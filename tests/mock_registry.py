"""A mock container registry that injects faults into layer downloads.

Like public registries, it issues tokens to anyone, and redirects each blob request to a storage
server with a signed URL. Like NVIDIA's, it answers an expired token with a challenge that
anonymous clients cannot meet.
"""

import enum
import hashlib
import json
import os
import platform
import socket
import struct
import subprocess
import tarfile
import threading
import time
import uuid
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from email.utils import formatdate
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

CHUNK_BYTES = 1 << 20
PROGRAM_SOURCE = '#include <stdio.h>\nint main(void) { puts("started"); }'
PROGRAM_OUTPUT = "started\n"
MANIFEST_TYPE = "application/vnd.oci.image.manifest.v1+json"


class Fault(enum.Enum):
    """What happens to one request for a layer."""

    NONE = enum.auto()
    # The registry refuses the request.
    EXPIRED_TOKEN = enum.auto()
    RATE_LIMIT = enum.auto()
    UNAVAILABLE_UNTIL_DATE = enum.auto()
    RATE_LIMIT_FOR_HOURS = enum.auto()
    # The storage server refuses the request.
    EXPIRED_URL = enum.auto()
    # The storage server sends only a part of the layer.
    CUT = enum.auto()
    CUT_WITHOUT_LENGTH = enum.auto()
    RESET = enum.auto()
    STALL = enum.auto()
    # The storage server sends the layer from its start, with status 200 or 206.
    IGNORED_RANGE = enum.auto()
    WRONG_RANGE = enum.auto()


INTERRUPTIONS = (Fault.CUT, Fault.CUT_WITHOUT_LENGTH, Fault.RESET, Fault.STALL)


@dataclass
class Image:
    """An image whose program prints `PROGRAM_OUTPUT`. Each blob is a file named after its digest."""

    folder: Path
    manifest: bytes
    config: str
    # The digests of the layers with random data. One more layer holds the program.
    data_layers: list[str]
    layers: list[str]

    @property
    def layer_bytes(self) -> int:
        return sum((self.folder / digest).stat().st_size for digest in self.layers)


def _name_by_digest(path: Path) -> str:
    with path.open("rb") as file:
        digest = "sha256:" + hashlib.file_digest(file, "sha256").hexdigest()
    path.rename(path.with_name(digest))
    return digest


def _pack_layer(path: Path) -> str:
    archive = path.with_suffix(".tar")
    with tarfile.open(archive, "w") as tar:
        tar.add(path, path.name)
    path.unlink()
    return _name_by_digest(archive)


def build_image(folder: Path, layer_sizes: Iterable[int]) -> Image:
    """Writes an image with one layer of random bytes for each size. Needs `cc -static`."""
    folder.mkdir()
    data_layers = []
    for index, size in enumerate(layer_sizes):
        data_path = folder / f"data-{index}"
        with data_path.open("wb") as file:
            for offset in range(0, size, CHUNK_BYTES):
                file.write(os.urandom(min(CHUNK_BYTES, size - offset)))
        data_layers.append(_pack_layer(data_path))

    program = folder / "program"
    compile_command = ["cc", "-static", "-x", "c", "-o", str(program), "-"]
    subprocess.run(compile_command, input=PROGRAM_SOURCE, text=True, check=True)
    layers = [*data_layers, _pack_layer(program)]

    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
        "os": "linux",
        "config": {"Entrypoint": ["/program"]},
        "rootfs": {"type": "layers", "diff_ids": layers},
    }
    (folder / "config").write_text(json.dumps(config))
    config_digest = _name_by_digest(folder / "config")

    def describe(digest: str, kind: str) -> dict[str, str | int]:
        size = (folder / digest).stat().st_size
        return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": digest, "size": size}

    manifest = {
        "schemaVersion": 2,
        "mediaType": MANIFEST_TYPE,
        "config": describe(config_digest, "config.v1+json"),
        "layers": [describe(digest, "layer.v1.tar") for digest in layers],
    }
    return Image(folder, json.dumps(manifest).encode(), config_digest, data_layers, layers)


class Registry:
    """Serves one image on loopback, under the name `image_name`."""

    def __init__(self, image: Image, bytes_before_cut: int) -> None:
        self.image = image
        self.bytes_before_cut = bytes_before_cut
        # The faults of the next requests for each digest. Later requests succeed.
        self.faults: dict[str, Iterator[Fault]] = {}
        # If set, the first request for each data layer waits for the others.
        self.first_requests: threading.Barrier | None = None

        self.lock = threading.Lock()
        self.injected_faults: list[Fault] = []
        # The layers' bytes that were written to sockets, whether or not they arrived.
        self.sent_bytes = 0
        # Describes each thing that a client must not do, but did.
        self.violations: list[str] = []

        self.requested_digests: set[str] = set()
        self.blocked_until: dict[str, float] = {}
        self.expired_tokens: set[tuple[str, str]] = set()
        self.signed_urls: dict[str, tuple[str, Fault]] = {}

        self.address = Server(self, RegistryHandler).address
        self.storage_address = Server(self, StorageHandler).address
        self.image_name = f"{self.address}/test/image"


class Server(ThreadingHTTPServer):
    def __init__(self, registry: Registry, handler: type["Handler"]) -> None:
        super().__init__(("127.0.0.1", 0), handler)
        self.registry = registry
        self.address = f"127.0.0.1:{self.server_port}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def handle_error(self, request: object, client_address: object) -> None:
        """Ignores errors, because clients abandon their other downloads when one fails."""


class Handler(BaseHTTPRequestHandler):
    server: Server

    def log_message(self, format: str, *args: object) -> None:
        pass

    def respond(self, status: int, headers: dict[str, str], body: bytes | None = b"") -> None:
        """Sends a response. If `body` is `None`, the caller sends the body."""
        self.send_response(status)
        length_header = {} if body is None else {"content-length": str(len(body))}
        for name, value in (headers | length_header).items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body or b"")


class RegistryHandler(Handler):
    def handle(self) -> None:
        # Clients try TLS first. Its handshake begins with this byte, and may contain no newline.
        if self.connection.recv(1, socket.MSG_PEEK) != b"\x16":
            super().handle()

    def do_GET(self) -> None:
        token = self.headers["authorization"]
        if self.path.startswith("/token"):
            self.respond(200, {}, json.dumps({"token": uuid.uuid4().hex}).encode())
        elif token is None or self.path.startswith("/members"):
            self.challenge("token")
        elif "/manifests/" in self.path:
            self.respond(200, {"content-type": MANIFEST_TYPE}, self.server.registry.image.manifest)
        else:
            self.serve_blob(self.path.rpartition("/")[2], token)

    def challenge(self, realm: str) -> None:
        challenge = f'Bearer realm="http://{self.server.address}/{realm}"'
        self.respond(401, {"www-authenticate": challenge})

    def serve_blob(self, digest: str, token: str) -> None:
        registry = self.server.registry
        if (token, digest) in registry.expired_tokens:
            self.challenge("members")
            return

        if time.time() < registry.blocked_until.get(digest, 0):
            registry.violations.append("a request came before the end of Retry-After")

        is_first_request = digest not in registry.requested_digests
        registry.requested_digests.add(digest)
        if registry.first_requests and is_first_request and digest in registry.image.data_layers:
            registry.first_requests.wait()

        fault = next(registry.faults.get(digest, iter(())), Fault.NONE)
        registry.injected_faults.append(fault)
        match fault:
            case Fault.EXPIRED_TOKEN:
                # Other layers may have just received this token, so it stays valid for them.
                registry.expired_tokens.add((token, digest))
                self.challenge("members")
            case Fault.RATE_LIMIT:
                registry.blocked_until[digest] = time.time() + 1
                self.respond(429, {"retry-after": "1"})
            case Fault.UNAVAILABLE_UNTIL_DATE:
                end = registry.blocked_until[digest] = int(time.time()) + 2
                self.respond(503, {"retry-after": formatdate(end, usegmt=True)})
            case Fault.RATE_LIMIT_FOR_HOURS:
                self.respond(429, {"retry-after": "21600"})
            case _:
                path = f"/{uuid.uuid4().hex}"
                registry.signed_urls[path] = (digest, fault)
                self.respond(307, {"location": f"http://{registry.storage_address}{path}"})


class StorageHandler(Handler):
    def do_GET(self) -> None:
        registry = self.server.registry
        if "authorization" in self.headers:
            registry.violations.append("the token was sent to the storage server")

        # A signed URL works only once.
        digest, fault = registry.signed_urls.pop(self.path, ("", Fault.EXPIRED_URL))
        if fault is Fault.EXPIRED_URL:
            self.respond(403, {})
            return

        size = (registry.image.folder / digest).stat().st_size
        is_partial = "range" in self.headers and fault is not Fault.IGNORED_RANGE
        start = int(self.headers["range"].removeprefix("bytes=").rstrip("-")) if is_partial else 0
        if start >= size:
            self.respond(416, {})
            return

        headers = {"content-range": f"bytes {start}-{size - 1}/{size}"} if is_partial else {}
        count = size - start
        if fault is not Fault.CUT_WITHOUT_LENGTH:
            headers["content-length"] = str(count)
        self.respond(206 if is_partial else 200, headers, None)

        if fault in INTERRUPTIONS:
            count = min(count - 1, registry.bytes_before_cut)
        self.send_blob(digest, 0 if fault is Fault.WRONG_RANGE else start, count)

        if fault is Fault.STALL:
            # Returns when the client closes the connection.
            self.connection.recv(1)
        if fault is Fault.RESET:
            # Closing without lingering discards the bytes that are still on their way.
            self.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            self.rfile.close()
            self.connection.close()

    def send_blob(self, digest: str, start: int, count: int) -> None:
        registry = self.server.registry
        with (registry.image.folder / digest).open("rb") as file:
            file.seek(start)
            for offset in range(0, count, CHUNK_BYTES):
                chunk = file.read(min(CHUNK_BYTES, count - offset))
                if digest != registry.image.config:
                    with registry.lock:
                        registry.sent_bytes += len(chunk)
                self.wfile.write(chunk)
