"""Shortens the exit of a process that has failed because another rank is gone.

The restart waits for this exit, and Python needs up to a second to unload PyTorch.
"""

from __future__ import annotations

import gc
import io
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

# Gloo's messages for a dead peer.
LOST_PEER_MESSAGES = ("Connection closed by peer", "Connection reset by peer", "Broken pipe")
# The finalizers of these packages only release what the kernel releases too, or flush a plain file.
HARMLESS_PACKAGES = {
    "builtins",
    "_io",
    "socket",
    "subprocess",
    "multiprocessing",
    "torch",
    "cohort",
}


def exit_early_if_peer_is_lost() -> None:
    """Runs after the program's own `atexit` handlers, and after its threads have ended."""
    error = getattr(sys, "last_value", None)
    message = str(error) if isinstance(error, RuntimeError) else ""
    if "gloo" not in message or not any(text in message for text in LOST_PEER_MESSAGES):
        return

    # An interactive shell or a test runner sets `last_value` for errors that it has caught.
    traceback = getattr(sys, "last_traceback", None)
    if not traceback or traceback.tb_frame.f_back:
        return

    objects = gc.get_objects()
    if any(map(needs_finalizer, set(map(type, objects)))):
        return

    import contextlib

    # Python would have flushed the open files. `isinstance` is too slow here, and wakes lazy objects.
    file_types = {io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom}
    files = [candidate for candidate in objects if type(candidate) in file_types]
    # After a warm start, the standard streams are frozen, and so missing from `objects`.
    streams: list[Any] = [sys.stdout, sys.stderr, *files, sys.__stdout__, sys.__stderr__]
    for file in streams:
        with contextlib.suppress(Exception):
            file.flush()
    os._exit(1)


def needs_finalizer(kind: type) -> bool:
    """Returns whether an object may still have data to write, as an open gzip file has."""
    has_finalizer = any("__del__" in vars(base) for base in kind.__mro__)
    return has_finalizer and str(kind.__module__).partition(".")[0] not in HARMLESS_PACKAGES
