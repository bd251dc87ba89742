"""Catches SIGTERM even while the main thread is stuck in a collective."""

from __future__ import annotations

import ctypes
import os
import signal
import threading
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import NoReturn

from .hooks import tell

# Restores the script's SIGTERM handler.
_restore_handler: Callable[[], None] | None = None


def _release_sigterm() -> None:
    global _restore_handler
    if _restore_handler:
        _restore_handler()
        _restore_handler = None


# A SIGTERM sent to a child, such as by `Pool.terminate`, must not trigger a save.
os.register_at_fork(after_in_child=_release_sigterm)


def _parent_shell_exits_on_sigterm() -> bool:
    """Returns whether the process group leader is a shell that exits immediately on SIGTERM.

    The worker kills the whole group once the leader exits.
    """
    try:
        lines = Path(f"/proc/{os.getpgrp()}/status").read_text().splitlines()
    except OSError:
        return False

    status = {name: value.strip() for name, _, value in (it.partition(":") for it in lines)}
    handled_signals = int(status["SigCgt"], 16) | int(status["SigIgn"], 16)
    return (
        status["Name"] in ("sh", "bash", "dash") and not handled_signals >> signal.SIGTERM - 1 & 1
    )


def warn_if_shell_exits_first() -> None:
    if _parent_shell_exits_on_sigterm():
        tell(
            "warning: --recover may have no time to save on a stop or a preemption notice, because the shell exits first; "
            "start Python with `exec`, or begin the shell script with `trap 'exit 143' TERM;`"
        )


def catch_sigterm(notify: Callable[[], None], handle: Callable[[], None], undo: ExitStack) -> None:
    """On SIGTERM, calls `notify` in the main thread if that can run, and `handle` in another thread."""
    global _restore_handler
    reader, writer = os.pipe()
    os.set_blocking(writer, False)

    def on_sigterm(signal_number: int, frame: object) -> None:
        notify()
        # DataLoader workers also get the signal, and PyTorch would raise an error mid-step when they exit.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)

    def watch() -> None:
        while signal.SIGTERM not in (signal_numbers := os.read(reader, 64)):
            if not signal_numbers:
                return os.close(reader)
        handle()

    def release() -> None:
        # At the end of `fit`, Lightning restores the script's handler. The handler saved here is then
        # Lightning's, and must not be reinstalled.
        if signal.getsignal(signal.SIGTERM) is on_sigterm:
            signal.signal(
                signal.SIGTERM, signal.SIG_DFL if previous_handler is None else previous_handler
            )
        signal.set_wakeup_fd(previous_wakeup_fd)
        os.close(writer)

    previous_handler = signal.signal(signal.SIGTERM, on_sigterm)
    previous_wakeup_fd = signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
    _restore_handler = release
    undo.callback(_release_sigterm)
    threading.Thread(target=watch, name="recover", daemon=True).start()


def exit_by_sigterm() -> NoReturn:
    # Restore the default handler through libc, because `signal.signal` works only in the main thread.
    ctypes.CDLL(None).signal(signal.SIGTERM, ctypes.c_void_p(0))
    signal.raise_signal(signal.SIGTERM)
    os._exit(128 + signal.SIGTERM)
