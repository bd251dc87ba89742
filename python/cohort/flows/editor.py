"""Serves the console's previews of one data preparation flow, caching samples of its sources."""

import json
import os
import tempfile
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from .. import app
from .preview import Previewer

# The app occupies a worker slot until it has been idle this long.
IDLE_SECONDS = 180
CHANNEL_PREFIX = "CLUSTER_DATA_"


def serve(previewer: Previewer) -> None:
    idle = app.IdleTimer(IDLE_SECONDS)
    channels = [name for name in os.environ if name.startswith(CHANNEL_PREFIX)]
    paths = {name.removeprefix(CHANNEL_PREFIX).lower(): Path(os.environ[name]) for name in channels}

    class PreviewHandler(BaseHTTPRequestHandler):
        # A silent connection must not block other requests for long.
        timeout = 5

        def do_POST(self) -> None:
            if app.user_of(self.headers.get) is None:
                return self.send_error(HTTPStatus.FORBIDDEN)

            with idle.busy():
                request = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                response = json.dumps(
                    previewer.preview(request["flow"], paths, request["step"])
                ).encode()

            self.send_response(HTTPStatus.OK)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(response)))
            self.end_headers()
            self.wfile.write(response)

    # The server is single-threaded because the previewer is not thread-safe.
    server = HTTPServer(("127.0.0.1", 0), PreviewHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    app.announce(server.server_port)
    idle.wait()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        serve(Previewer(Path(folder)))
