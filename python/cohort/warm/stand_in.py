"""Runs in the process that the worker started: requests a fork from the warm server, then exits with that fork's
status.
"""

from __future__ import annotations

import _signal
import _socket
import _thread
import os
import sys

from . import process, wire

# Generous, because the server may have just started importing another library.
SERVER_TIMEOUT_SECONDS = 20.0


def request_warm_start(worker: _socket.socket, worker_address: tuple[str, int], offer: str) -> str:
    """Hands the script over to a fork. Returns only if this process must run the script itself, with the reason."""
    address, pid, secret, mode = offer.split()
    descriptors = process.inherited_descriptors()
    request = {
        "secret": secret,
        "variables": os.environ.copy(),
        "facts": process.launch_settings() | process.sandbox_settings(),
        "tag": process.task_tag(),
        "worker": worker_address,
        "descriptors": descriptors,
        "command": sys.orig_argv,
    }

    server = None
    try:
        server = wire.connect(address, int(pid))
        server.settimeout(SERVER_TIMEOUT_SECONDS)
        send_descriptors(server, descriptors)
        wire.send_line(server, wire.pack(request))

        response, _, detail = wire.receive_line(server).partition(" ")
        # The server responds with "copy PID" if it has forked, or else with "cold REASON" or "unsure REASON". Only
        # "cold" means that the server is out of date.
        if response == "copy":
            wire.send_line(worker, f"warm {detail}")
            wire.receive_line(worker)
            mirror_exit(server, int(detail), mode, worker_address[1])
        if response != "unsure":
            wire.send_line(worker, "stale")
        return detail
    except OSError:
        return "the process with its imported libraries did not answer"
    finally:
        if server:
            server.close()


def send_descriptors(server: _socket.socket, inherited: list[int]) -> None:
    paths = (".", "/proc/self/ns/user", "/proc/self/ns/mnt")
    descriptors = [os.open(path, os.O_PATH if path == "." else os.O_RDONLY) for path in paths]
    try:
        payload = b"".join(fd.to_bytes(4, sys.byteorder) for fd in (*descriptors, *inherited))
        server.sendmsg([b"f"], [(_socket.SOL_SOCKET, _socket.SCM_RIGHTS, payload)])
    finally:
        for descriptor in descriptors:
            os.close(descriptor)


def relay_signals(fork_pid: int, worker_pid: int) -> None:
    """Forwards this process's signals. For SIGKILL, the fork's supervisor sees the connection close."""
    while True:
        received = _signal.sigwaitinfo(_signal.valid_signals())
        # The worker and torchrun signal whole groups. A shell's `kill` means only the script.
        is_for_group = received.si_pid == worker_pid or (
            os.getpgrp() == os.getpid() and received.si_pid == os.getppid()
        )
        try:
            os.kill(-fork_pid if is_for_group else fork_pid, received.si_signo)
        except ProcessLookupError:
            return


def mirror_exit(server: _socket.socket, fork_pid: int, mode: str, worker_pid: int) -> None:
    """Waits for the fork and exits the same way. Never returns, because the worker now treats the fork as the
    script.
    """
    code = -_signal.SIGKILL
    try:
        # Signals sent to the process group are meant for the script.
        _signal.pthread_sigmask(_signal.SIG_BLOCK, _signal.valid_signals())
        if mode == "join":
            os.setpgid(0, fork_pid)
        else:
            _thread.start_new_thread(relay_signals, (fork_pid, worker_pid))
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
            # Signal this thread, so that `relay_signals` cannot take the signal.
            _signal.raise_signal(-code)
        os._exit(code)
