"""A test app that echoes each request's details, and sets headers that reach outside its URL prefix."""

import json
import os
import subprocess
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from cohort import app

os.chdir("/")
exit_requested = threading.Event()
idle_tracker = app.IdleTimer(0.1)


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        with idle_tracker.busy():
            user = app.user_of(self.headers.get)
            if user is None:
                self.send_error(403)
            elif self.headers["Upgrade"] == "websocket":
                self.echo()
            else:
                self.describe(user)

    do_POST = do_GET

    def echo(self) -> None:
        self.send_response(101)
        self.send_header("Upgrade", "websocket")
        self.send_header("Connection", "Upgrade")
        self.end_headers()
        for line in self.rfile:
            self.wfile.write(line.upper())
        self.close_connection = True

    def describe(self, user: str) -> None:
        body_length = len(self.rfile.read(int(self.headers["Content-Length"] or 0)))
        request_info = {
            "user": user,
            "path": self.path,
            "cookie": self.headers["Cookie"],
            "host": self.headers["Host"],
            "bytes": body_length,
        }
        if self.path == app.prefix() + "cluster":
            request_info["endpoint"] = app.cluster_variables()["AWS_ENDPOINT_URL"]
            request_info["workers"] = subprocess.check_output(["cluster", "workers"], text=True)
            request_info["owner"] = os.environ["USER"]
        if self.path == app.prefix() + "end":
            exit_requested.set()

        body = json.dumps(request_info).encode()
        self.send_response(200)
        self.send_header("Set-Cookie", "own=1; path = /; Domain=127.0.0.1; HttpOnly")
        self.send_header("Set-Cookie", "cohort-session-0=other; Path=/")
        self.send_header("Clear-Site-Data", '"cookies"')
        self.send_header("Access-Control-Allow-Origin", "*")
        self.send_header("Location", "/login?next=1")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
threading.Thread(target=server.serve_forever, daemon=True).start()
app.announce(server.server_port)
exit_requested.wait()
idle_tracker.wait()
