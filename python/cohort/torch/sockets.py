"""Finds Gloo's sockets among those of the process. Gloo cannot abort a call, but the call ends when they are shut down."""

import contextlib
import os
import socket
import stat
from collections.abc import Collection, Iterator
from typing import Any

from .link import Address


def _all() -> Iterator[socket.socket]:
    for name in os.listdir("/proc/self/fd"):
        try:
            if not stat.S_ISSOCK(os.fstat(int(name)).st_mode):
                continue
            # The copy stays the same socket if another thread closes the original and reuses its number.
            copy = os.dup(int(name))
        except OSError:
            continue
        try:
            is_blocking = os.get_blocking(copy)
            found = socket.socket(fileno=copy)
        except OSError:
            os.close(copy)
            continue
        with found:
            if socket.getdefaulttimeout() is not None:
                os.set_blocking(copy, is_blocking)
            if found.family in (socket.AF_INET, socket.AF_INET6):
                yield found


def _plain(address: Any) -> Address:
    return address[0].removeprefix("::ffff:"), address[1]


def listening() -> set[Address]:
    return {
        _plain(it.getsockname())
        for it in _all()
        if it.getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
    }


def shut_down(listeners: Collection[Address]) -> None:
    """Ends this process's connections that have one of `listeners` at either end."""
    for found in _all():
        with contextlib.suppress(OSError):
            if _plain(found.getpeername()) in listeners or _plain(found.getsockname()) in listeners:
                found.shutdown(socket.SHUT_RDWR)
