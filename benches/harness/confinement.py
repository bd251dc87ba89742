"""Confines a script and everything that it starts to loopback and a few HTTPS hosts. Needs Linux, `unshare` and `ip`.

The script runs again in a new network namespace, which has only a loopback interface. Its one way out is a Unix
socket, on which the first process tunnels HTTPS connections to the allowed hosts and refuses all others.
"""

import contextlib
import os
import signal
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
from collections.abc import Collection
from pathlib import Path

SOCKET_VARIABLE = "COHORT_CONFINEMENT_SOCKET"
HTTPS_PORT = 443
MAX_LINE_BYTES = 8192
CHUNK_BYTES = 1 << 16


def enter(allowed_hosts: Collection[str]) -> dict[str, str]:
    """Returns only in the confined process, with the proxy variables that lead to `allowed_hosts`."""
    if SOCKET_VARIABLE not in os.environ:
        sys.exit(run_confined(allowed_hosts))

    routes = Path("/proc/net/route").read_text().splitlines()[1:]
    addresses = Path("/proc/net/if_inet6")
    routes += addresses.read_text().splitlines() if addresses.exists() else []
    if any("lo" not in route.split() for route in routes):
        sys.exit(f"this process can reach a network: unset {SOCKET_VARIABLE}")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    class Forwarder(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            with socket.socket(socket.AF_UNIX) as proxy:
                proxy.connect(os.environ[SOCKET_VARIABLE])
                relay(self.request, proxy)

    server = socketserver.ThreadingTCPServer(("127.0.0.1", 0), Forwarder)
    serve_in_background(server)
    proxy_url = f"http://127.0.0.1:{server.server_address[1]}"
    variables = {"https_proxy": proxy_url, "no_proxy": "127.0.0.1,localhost"}
    return variables | {name.upper(): value for name, value in variables.items()}


def run_confined(allowed_hosts: Collection[str]) -> int:
    """Runs this script in a new network namespace, and returns its exit code."""
    allowed_targets = {f"{host}:{HTTPS_PORT}": host for host in allowed_hosts}

    class Proxy(socketserver.StreamRequestHandler):
        # A buffer could swallow the start of the tunnelled data.
        rbufsize = 0

        def handle(self) -> None:
            words = self.rfile.readline(MAX_LINE_BYTES).decode(errors="replace").split()
            while self.rfile.readline(MAX_LINE_BYTES).strip():
                pass

            host = allowed_targets.get(words[1]) if words[:1] == ["CONNECT"] and words[1:] else None
            if host is None:
                self.wfile.write(b"HTTP/1.1 403 Only the package index is allowed\r\n\r\n")
                return

            with socket.create_connection((host, HTTPS_PORT)) as upstream:
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                relay(self.request, upstream)

    with tempfile.TemporaryDirectory() as folder:
        path = os.path.join(folder, "proxy")
        serve_in_background(socketserver.ThreadingUnixStreamServer(path, Proxy))

        as_root = [] if os.geteuid() == 0 else ["--map-root-user"]
        command = ["unshare", "--net", *as_root, sys.executable, *sys.argv]
        with subprocess.Popen(command, env=os.environ | {SOCKET_VARIABLE: path}) as process:
            signal.signal(signal.SIGTERM, lambda *_: process.terminate())
            # Ctrl-C also reaches the confined process, which needs time to clean up.
            signal.signal(signal.SIGINT, lambda *_: None)
            return process.wait()


def serve_in_background(server: socketserver.ThreadingMixIn) -> None:
    assert isinstance(server, socketserver.BaseServer)
    server.daemon_threads = True
    threading.Thread(target=server.serve_forever, daemon=True).start()


def relay(first: socket.socket, second: socket.socket) -> None:
    """Copies data in both directions, until both sides have finished."""

    def copy(source: socket.socket, target: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while chunk := source.recv(CHUNK_BYTES):
                target.sendall(chunk)
        with contextlib.suppress(OSError):
            target.shutdown(socket.SHUT_WR)

    backwards = threading.Thread(target=copy, args=(second, first), daemon=True)
    backwards.start()
    copy(first, second)
    backwards.join()
