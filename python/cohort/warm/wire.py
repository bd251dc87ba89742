"""Lines on Unix sockets with abstract addresses. `socket` takes longer to import than all of this package."""

from __future__ import annotations

import _socket
import marshal
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any


def peer(connection: _socket.socket) -> tuple[int, int]:
    """The process at the other end, and its user."""
    found = connection.getsockopt(_socket.SOL_SOCKET, _socket.SO_PEERCRED, 12)
    pid, user, _ = memoryview(found).cast("I")
    return pid, user


def connect(address: str, pid: int) -> _socket.socket:
    """Anybody can take an abstract address that is free, so the process that listens must be `pid`."""
    connection = _socket.socket(_socket.AF_UNIX)
    try:
        connection.settimeout(None)
        connection.connect("\0" + address)
        if peer(connection)[0] != pid:
            raise ConnectionRefusedError(address)
    except OSError:
        connection.close()
        raise
    return connection


def say(connection: _socket.socket, line: str) -> None:
    text = line.replace("\n", " ").encode(errors="replace") + b"\n"
    connection.sendall(text, _socket.MSG_NOSIGNAL)


def hear(connection: _socket.socket) -> str:
    """Reads nothing after the line."""
    line = b""
    while not line.endswith(b"\n"):
        waiting = connection.recv(1 << 16, _socket.MSG_PEEK)
        if not waiting:
            raise ConnectionResetError
        line += connection.recv(waiting.find(b"\n") + 1 or len(waiting))
    return line[:-1].decode()


def tell(worker: tuple[str, int], line: str) -> None:
    """Sends one line on a new connection, so that the program has no open file of ours."""
    try:
        connection = connect(*worker)
        try:
            say(connection, line)
        finally:
            connection.close()
    except OSError:
        # The next start is cold.
        pass


def pack(value: Any) -> str:
    return marshal.dumps(value).hex()


def unpack(word: str) -> Any:
    return marshal.loads(bytes.fromhex(word))


def log(text: str) -> None:
    line = f"cluster: {text}\n".encode(sys.getfilesystemencoding(), "replace")
    try:
        os.write(2, line)
    except OSError:
        pass
