"""Gives all nodes the same S3 endpoint.

Each worker has its own tunnel to the cluster, on its own port. The engines, however, send the head's endpoint to
every node. Each node therefore forwards one fixed loopback address to its tunnel.
"""

from __future__ import annotations

import contextlib
import os
import socket
import threading
from urllib.parse import urlsplit

from .node import EngineError, Node, serve_connections

ENDPOINT_VARIABLE = "AWS_ENDPOINT_URL"
# The head's port is reserved in the whole cluster, and the head does not listen on this address.
SHARED_IP = "127.83.51.1"
BUFFER_BYTES = 1 << 20


def configure(node: Node) -> None:
    """Sets the variables of AWS's clients, and starts forwarding if they use the cluster."""
    os.environ.setdefault("AWS_EC2_METADATA_DISABLED", "true")
    if not os.environ.get("AWS_SESSION_TOKEN"):
        os.environ.pop("AWS_SESSION_TOKEN", None)

    tunnel_url = os.environ.pop("COHORT_ENGINE_TUNNEL", None)
    if tunnel_url is None or os.environ.get(ENDPOINT_VARIABLE) != tunnel_url:
        return

    try:
        # Several nodes may share a host. Only processes of the same user can share the port.
        listener = socket.create_server((SHARED_IP, node.head_port), reuse_port=True)
    except OSError as error:
        raise EngineError(f"cannot listen on {SHARED_IP}:{node.head_port}: {error}") from None
    serve_connections(listener, lambda client: forward(client, tunnel_url))

    region = os.environ.get("AWS_REGION") or os.environ.get("AWS_DEFAULT_REGION") or "us-east-1"
    os.environ["AWS_REGION"] = region
    os.environ["AWS_DEFAULT_REGION"] = region
    os.environ[ENDPOINT_VARIABLE] = f"http://{SHARED_IP}:{node.head_port}"

    direct_hosts = os.environ.get("no_proxy") or os.environ.get("NO_PROXY")
    if direct_hosts != "*":
        os.environ["no_proxy"] = ",".join(filter(None, [direct_hosts, SHARED_IP, node.ip]))


def forward(client: socket.socket, tunnel_url: str) -> None:
    url = urlsplit(tunnel_url)
    with contextlib.suppress(OSError), client:
        tunnel = socket.create_connection((url.hostname, url.port or 80))
        with tunnel:
            upload = threading.Thread(target=copy_bytes, args=[client, tunnel], daemon=True)
            upload.start()
            copy_bytes(tunnel, client)
            upload.join()


def copy_bytes(source: socket.socket, destination: socket.socket) -> None:
    with contextlib.suppress(OSError):
        destination.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        while data := source.recv(BUFFER_BYTES):
            destination.sendall(data)
    with contextlib.suppress(OSError):
        destination.shutdown(socket.SHUT_WR)
