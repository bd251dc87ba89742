"""The process that the worker has started asks the server for a copy, and then ends as that does."""

from __future__ import annotations

import _signal
import _socket
import os
import sys

from . import process, wire

# The server may just have begun to import one more library.
PATIENCE = 20.0


def hand_over(worker: _socket.socket, own_address: str, offer: str) -> str:
    """Returns only if this process must run the program itself, with the reason."""
    address, pid, secret = offer.split()
    request = {
        "secret": secret,
        "variables": os.environ.copy(),
        "facts": process.launch() | process.confinement(),
        "tag": process.task_tag(),
        "worker": (own_address, os.getppid()),
    }
    server = None
    try:
        server = wire.connect(address, int(pid))
        server.settimeout(PATIENCE)
        send_files(server)
        wire.say(server, wire.pack(request))
        answer, _, rest = wire.hear(server).partition(" ")
        if answer == "copy":
            wire.say(worker, f"warm {rest}")
            wire.hear(worker)
            follow(server, int(rest))
        if answer != "unsure":
            wire.say(worker, "stale")
        return rest
    except OSError:
        return "the process with its imported libraries did not answer"
    finally:
        if server:
            server.close()


def send_files(server: _socket.socket) -> None:
    paths = (".", "/proc/self/ns/user", "/proc/self/ns/mnt")
    opened = [os.open(path, os.O_PATH if path == "." else os.O_RDONLY) for path in paths]
    try:
        numbers = b"".join(it.to_bytes(4, sys.byteorder) for it in (0, 1, 2, *opened))
        server.sendmsg([b"f"], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, numbers)])
    finally:
        for file in opened:
            os.close(file)


def follow(server: _socket.socket, copy: int) -> None:
    """Never returns: the worker has taken the copy for the program."""
    code = -_signal.SIGKILL
    try:
        # Signals for the group are meant for the program.
        _signal.pthread_sigmask(_signal.SIG_BLOCK, _signal.valid_signals())
        os.setpgid(0, copy)
        server.settimeout(None)
        wire.say(server, "go")
        code = int(wire.hear(server))
    finally:
        if code < 0:
            import resource

            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            if -code != _signal.SIGKILL:
                _signal.signal(-code, _signal.SIG_DFL)
            _signal.pthread_sigmask(_signal.SIG_UNBLOCK, [-code])
            os.kill(os.getpid(), -code)
        os._exit(code)
