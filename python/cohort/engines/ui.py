"""Shows the engine's web pages as an app of the console.

The engine accepts only requests with the command's secret, and knows nothing of the app's path prefix.
"""

from __future__ import annotations

import contextlib
import http.client
import os
import shutil
import threading
from collections.abc import Sequence
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

from .. import app
from .node import secret

FORWARDED_HEADERS = ("Accept", "Accept-Encoding", "Content-Type", "If-Modified-Since")
# Cookies are left out because Ray would store the secret in one.
DROPPED_HEADERS = ("connection", "transfer-encoding", "date", "server", "set-cookie")
MAX_BODY_BYTES = 1 << 20


def serve(ports: Sequence[int]) -> None:
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            with contextlib.suppress(OSError):
                forward(self, ports)

        do_POST = do_GET

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()

    Path(os.environ["COHORT_APP_PORT_FILE"]).parent.mkdir(parents=True, exist_ok=True)
    app.announce(server.server_address[1])


def forward(request: BaseHTTPRequestHandler, ports: Sequence[int]) -> None:
    prefix = app.prefix().rstrip("/")
    if app.user_of(request.headers.get) is None or not request.path.startswith(f"{prefix}/"):
        return request.send_error(HTTPStatus.FORBIDDEN)

    body_length = int(request.headers.get("Content-Length") or 0)
    body = request.rfile.read(min(body_length, MAX_BODY_BYTES)) or None
    headers = {name: request.headers[name] for name in FORWARDED_HEADERS if name in request.headers}
    headers["Authorization"] = f"Bearer {secret()}"
    # Spark puts this before its links. Ray's are relative.
    headers["X-Forwarded-Context"] = prefix

    for port in ports:
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as engine:
            try:
                engine.request(request.command, request.path[len(prefix) :], body, headers)
            except ConnectionRefusedError:
                continue
            return send_response(request, engine.getresponse(), prefix)
    return request.send_error(HTTPStatus.SERVICE_UNAVAILABLE, "The engine's pages are not ready")


def send_response(
    request: BaseHTTPRequestHandler, response: http.client.HTTPResponse, prefix: str
) -> None:
    request.send_response(response.status)
    for name, value in response.getheaders():
        if name.lower() == "location":
            target = urlsplit(value)._replace(scheme="", netloc="").geturl()
            request.send_header(name, target if target.startswith(prefix) else prefix + target)
        elif name.lower() not in DROPPED_HEADERS:
            request.send_header(name, value)

    request.end_headers()
    shutil.copyfileobj(response, request.wfile)
