"""A line protocol over abstract Unix sockets. Uses `_socket`, because `socket` takes longer to import than this
whole package.
"""

from __future__ import annotations

import _socket
import marshal
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


def peer_credentials(connection: _socket.socket) -> tuple[int, int]:
    """Returns the PID and UID of the process at the other end."""
    credentials = connection.getsockopt(_socket.SOL_SOCKET, _socket.SO_PEERCRED, 12)
    pid, uid, _ = memoryview(credentials).cast("I")
    return pid, uid


def connect(address: str, pid: int) -> _socket.socket:
    """Connects and verifies that the listener is `pid`, because anyone can bind a free abstract address."""
    connection = _socket.socket(_socket.AF_UNIX)
    try:
        connection.settimeout(None)
        connection.connect("\0" + address)
        if peer_credentials(connection)[0] != pid:
            raise ConnectionRefusedError(address)
    except OSError:
        connection.close()
        raise
    return connection


def send_line(connection: _socket.socket, line: str) -> None:
    text = line.replace("\n", " ").encode(errors="replace") + b"\n"
    connection.sendall(text, _socket.MSG_NOSIGNAL)


def receive_line(connection: _socket.socket) -> str:
    """Reads one line, without consuming anything after it."""
    line = b""
    while not line.endswith(b"\n"):
        available = connection.recv(1 << 16, _socket.MSG_PEEK)
        if not available:
            raise ConnectionResetError
        line += connection.recv(available.find(b"\n") + 1 or len(available))
    return line[:-1].decode()


def notify_worker(worker: tuple[str, int], line: str) -> None:
    """Sends one line on a short-lived connection, so that no extra descriptor stays open in the script."""
    try:
        connection = connect(*worker)
        try:
            send_line(connection, line)
        finally:
            connection.close()
    except OSError:
        # Losing the message only makes the next start cold.
        pass


def pack(value: Any) -> str:
    return marshal.dumps(value).hex()


def unpack(encoded: str) -> Any:
    return marshal.loads(bytes.fromhex(encoded))


def log(text: str) -> None:
    line = f"cluster: {text}\n".encode(sys.getfilesystemencoding(), "replace")
    try:
        os.write(2, line)
    except OSError:
        pass
