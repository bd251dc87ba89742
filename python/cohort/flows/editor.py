"""The app that answers the console's previews of one flow. It keeps the samples of its sources."""

import json
import os
import tempfile
import threading
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from .. import app
from .preview import Previewer

# It holds a slot until then.
IDLE_SECONDS = 180
DATA = "CLUSTER_DATA_"


def serve(previewer: Previewer) -> None:
    idle = app.Idle(IDLE_SECONDS)
    channels = [name for name in os.environ if name.startswith(DATA)]
    paths = {name.removeprefix(DATA).lower(): Path(os.environ[name]) for name in channels}

    class Handler(BaseHTTPRequestHandler):
        # A connection that sends nothing must not keep the others waiting for long.
        timeout = 5

        def do_POST(self) -> None:
            if app.user_of(self.headers.get) is None:
                return self.send_error(HTTPStatus.FORBIDDEN)
            with idle.busy():
                asked = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
                answer = json.dumps(previewer.preview(asked["flow"], paths, asked["step"])).encode()
            self.send_response(HTTPStatus.OK)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(answer)))
            self.end_headers()
            self.wfile.write(answer)

    # One request at a time, as the previewer needs it.
    server = HTTPServer(("127.0.0.1", 0), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    app.announce(server.server_port)
    idle.wait()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as folder:
        serve(Previewer(Path(folder)))
