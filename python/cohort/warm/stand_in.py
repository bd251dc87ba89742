"""Runs in the process that the worker started: requests a fork from the warm server, then exits with that fork's
status.
"""

from __future__ import annotations

import _signal
import _socket
import os
import sys

from . import process, wire

# Generous, because the server may have just started importing another library.
SERVER_TIMEOUT_SECONDS = 20.0


def request_warm_start(worker: _socket.socket, worker_address: str, offer: str) -> str:
    """Hands the script over to a fork. Returns only if this process must run the script itself, with the reason."""
    address, pid, secret = offer.split()
    request = {
        "secret": secret,
        "variables": os.environ.copy(),
        "facts": process.launch_settings() | process.sandbox_settings(),
        "tag": process.task_tag(),
        "worker": (worker_address, os.getppid()),
    }

    server = None
    try:
        server = wire.connect(address, int(pid))
        server.settimeout(SERVER_TIMEOUT_SECONDS)
        send_descriptors(server)
        wire.send_line(server, wire.pack(request))

        response, _, detail = wire.receive_line(server).partition(" ")
        # The server responds with "copy PID" if it has forked, or else with "cold REASON" or "unsure REASON". Only
        # "cold" means that the server is out of date.
        if response == "copy":
            wire.send_line(worker, f"warm {detail}")
            wire.receive_line(worker)
            mirror_exit(server, int(detail))
        if response != "unsure":
            wire.send_line(worker, "stale")
        return detail
    except OSError:
        return "the process with its imported libraries did not answer"
    finally:
        if server:
            server.close()


def send_descriptors(server: _socket.socket) -> None:
    paths = (".", "/proc/self/ns/user", "/proc/self/ns/mnt")
    descriptors = [os.open(path, os.O_PATH if path == "." else os.O_RDONLY) for path in paths]
    try:
        payload = b"".join(fd.to_bytes(4, sys.byteorder) for fd in (0, 1, 2, *descriptors))
        server.sendmsg([b"f"], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, payload)])
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def mirror_exit(server: _socket.socket, fork_pid: int) -> None:
    """Waits for the fork and exits the same way. Never returns, because the worker now treats the fork as the
    script.
    """
    code = -_signal.SIGKILL
    try:
        # Signals sent to the process group are meant for the script.
        _signal.pthread_sigmask(_signal.SIG_BLOCK, _signal.valid_signals())
        os.setpgid(0, fork_pid)
        server.settimeout(None)
        wire.send_line(server, "go")
        code = int(wire.receive_line(server))
    finally:
        if code < 0:
            import resource

            resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
            if -code != _signal.SIGKILL:
                _signal.signal(-code, _signal.SIG_DFL)
            _signal.pthread_sigmask(_signal.SIG_UNBLOCK, [-code])
            os.kill(os.getpid(), -code)
        os._exit(code)
