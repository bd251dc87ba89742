"""Opens listeners, and finds and shuts down Gloo's sockets.

Gloo cannot abort a call, but the call fails once its sockets are shut down.
"""

import contextlib
import os
import socket
import stat
import time
from collections.abc import Collection, Iterator
from typing import Any

from .link import Address

RETRY_SECONDS = 0.02


def listen(address: Address) -> socket.socket:
    family = socket.AF_INET6 if ":" in address[0] else socket.AF_INET
    return socket.create_server(address, family=family, backlog=socket.SOMAXCONN)


def wait_for_listener(address: Address, timeout_seconds: float) -> None:
    """Returns when `address` accepts a connection, or after the timeout."""
    deadline = time.monotonic() + timeout_seconds
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError), socket.create_connection(address, timeout=1):
            return
        time.sleep(RETRY_SECONDS)


def _ip_sockets() -> Iterator[socket.socket]:
    for name in os.listdir("/proc/self/fd"):
        try:
            if not stat.S_ISSOCK(os.fstat(int(name)).st_mode):
                continue
            # A duplicate stays valid even if another thread closes the original and reuses its number.
            duplicate_fd = os.dup(int(name))
        except OSError:
            continue

        try:
            is_blocking = os.get_blocking(duplicate_fd)
            sock = socket.socket(fileno=duplicate_fd)
        except OSError:
            os.close(duplicate_fd)
            continue

        with sock:
            # With a default timeout, `socket.socket` makes the shared descriptor non-blocking. Undo that.
            if socket.getdefaulttimeout() is not None:
                os.set_blocking(duplicate_fd, is_blocking)
            if sock.family in (socket.AF_INET, socket.AF_INET6):
                yield sock


def _normalize_address(address: Any) -> Address:
    return address[0].removeprefix("::ffff:"), address[1]


def listening_addresses() -> set[Address]:
    return {
        _normalize_address(sock.getsockname())
        for sock in _ip_sockets()
        if sock.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    }


def shut_down(listeners: Collection[Address]) -> None:
    """Shuts down this process's connections that have one of `listeners` at either end."""
    for sock in _ip_sockets():
        with contextlib.suppress(OSError):
            if (
                _normalize_address(sock.getpeername()) in listeners
                or _normalize_address(sock.getsockname()) in listeners
            ):
                sock.shutdown(socket.SHUT_RDWR)
