"""The connections between the launchers of a command.

Each node connects to the head's assigned port, and they exchange signed lines of JSON:

1. The head says where its engine listens.
2. The node joins the engine, and reports its resources.
3. While the program runs, the node reports local folders that hold results.
4. The head announces the end, and the node confirms that it has nothing more to report.
"""

from __future__ import annotations

import contextlib
import hashlib
import hmac
import json
import socket
import threading
import time
from typing import Any

from .node import EngineError, Node, NodeResources, secret, serve_connections
from .stray_files import find_stray_folder

RETRY_SECONDS = 0.1
MAX_MESSAGE_BYTES = 1 << 16
# A node that has not answered by then is taken to be lost.
FINISH_TIMEOUT_SECONDS = 10


def sign(body: bytes) -> bytes:
    return hmac.new(secret().encode(), body, hashlib.sha256).hexdigest().encode()


class Connection:
    def __init__(self, peer: socket.socket) -> None:
        self.peer = peer
        self.reader = peer.makefile("rb")

    def send(self, **message: Any) -> None:
        body = json.dumps(message).encode()
        with contextlib.suppress(OSError):
            self.peer.sendall(sign(body) + b" " + body + b"\n")

    def receive(self) -> dict[str, Any] | None:
        """Returns None if the peer has gone, or does not know the secret."""
        try:
            line = self.reader.readline(MAX_MESSAGE_BYTES)
        except OSError:
            return None

        signature, _, body = line.rstrip(b"\n").partition(b" ")
        return dict(json.loads(body)) if hmac.compare_digest(signature, sign(body)) else None

    def close(self) -> None:
        self.reader.close()
        self.peer.close()


class Members:
    """The head's view of the other nodes."""

    def __init__(self, node: Node, invitation: dict[str, Any]) -> None:
        self.invitation = invitation
        self.changed = threading.Condition()
        self.resources = {node.rank: NodeResources(node.cpus, node.memory)}
        self.connections: set[Connection] = set()
        # Why the program's result is incomplete.
        self.error = ""

        family = socket.AF_INET6 if ":" in node.head_ip else socket.AF_INET
        try:
            listener = socket.create_server((node.head_ip, node.head_port), family=family)
        except OSError as error:
            raise EngineError(f"cannot listen on port {node.head_port}: {error}") from None
        serve_connections(listener, lambda peer: self.serve_node(Connection(peer)))

    def serve_node(self, connection: Connection) -> None:
        with contextlib.closing(connection):
            hello = connection.receive()
            if hello is None:
                return

            connection.send(**self.invitation)
            while (message := connection.receive()) and "is_done" not in message:
                with self.changed:
                    if "probe" in message:
                        self.error = self.error or find_stray_folder(
                            hello["rank"], message["probe"]
                        )
                    else:
                        self.resources[hello["rank"]] = NodeResources(**message)
                        self.connections.add(connection)
                    self.changed.notify_all()

        with self.changed:
            self.connections.discard(connection)
            self.changed.notify_all()

    def wait_for_nodes(self, count: int, seconds: float) -> bool:
        with self.changed:
            return self.changed.wait_for(lambda: len(self.resources) >= count, seconds)

    def finish(self) -> None:
        """Waits for the nodes' last reports."""
        with self.changed:
            for connection in self.connections:
                connection.send(is_finished=True)
            self.changed.wait_for(lambda: not self.connections, FINISH_TIMEOUT_SECONDS)


def connect_to_head(node: Node) -> tuple[Connection, dict[str, Any]]:
    """Returns the connection and the head's invitation. The head may still be installing packages."""
    while True:
        with contextlib.suppress(OSError):
            connection = Connection(socket.create_connection((node.head_ip, node.head_port)))
            connection.send(rank=node.rank)
            if invitation := connection.receive():
                return connection, invitation
            connection.close()
        time.sleep(RETRY_SECONDS)
