"""Lets all ranks of a sharded training loop save at the same step, when a save is due or the run must stop.

A *notice* is any request to stop: a spot interruption, a drain, a preemption or `cluster stop`.
"""

import atexit
import contextlib
import os
import signal
import socket
import sys
import time
import weakref
from types import FrameType
from typing import Any

import torch
import torch.distributed as dist

from . import channel

# The status of a process that SIGTERM has ended. Status 0 would mean that training has finished.
EXIT_STOPPED = 128 + signal.SIGTERM
DEFAULT_SAVE_SECONDS = 60.0

# Maps the default process group to its control group. PyTorch owns both, and may destroy them.
_control_groups: "weakref.WeakKeyDictionary[Any, weakref.ref[Any]]" = weakref.WeakKeyDictionary()


def world_size() -> int:
    return int(dist.get_world_size()) if dist.is_initialized() else 1


def rank() -> int:
    return int(dist.get_rank()) if dist.is_initialized() else 0


def control_group() -> Any:
    """Returns a Gloo group of all ranks. The first call is collective.

    Its own group keeps a vote from waiting for the GPU, and from mixing with the collectives of `dcp.async_save`.
    """
    world = dist.group.WORLD
    if world not in _control_groups:
        _control_groups[world] = weakref.ref(dist.new_group(backend="gloo"))
    return _control_groups[world]()


def largest(*values: int, group: Any = None) -> list[int]:
    """Returns the maximum of each value over all ranks, or over a Gloo `group`."""
    if world_size() == 1:
        return list(values)

    tensor = torch.tensor(values, dtype=torch.int64, device="cpu")
    dist.all_reduce(tensor, dist.ReduceOp.MAX, group or control_group())
    return list(tensor.tolist())


def vote(*flags: bool, group: Any = None) -> list[bool]:
    """Returns for each flag whether any rank has set it."""
    return [bool(value) for value in largest(*flags, group=group)]


class NoticeListener:
    """Receives notices. While it is open, the worker holds back SIGTERM, unless another rank has failed.

    Outside a cluster, SIGTERM itself is the notice.
    """

    def __init__(self) -> None:
        self._has_notice = False
        self._pid = os.getpid()
        self._previous_handler: Any = None
        self._socket = channel.connect("notices")

        if self._socket:
            # Unbuffered, so that a notice behind the first line stays in the socket.
            with self._socket.makefile("rb", buffering=0) as responses:
                is_accepted = b'"listening"' in responses.readline()
            if is_accepted:
                self._socket.setblocking(False)
                return
            self._socket.close()
            self._socket = None

        # Only the main thread can handle signals.
        with contextlib.suppress(ValueError):
            self._previous_handler = signal.signal(signal.SIGTERM, self._handle_signal)

    def _handle_signal(self, number: int, frame: FrameType | None) -> None:
        # A forked child inherits the handler, but never asks for the notice.
        if os.getpid() != self._pid:
            os._exit(EXIT_STOPPED)
        self._has_notice = True

    @property
    def has_worker(self) -> bool:
        return self._socket is not None

    def has_notice(self) -> bool:
        if self._socket and not self._has_notice:
            with contextlib.suppress(BlockingIOError):
                self._has_notice = bool(self._socket.recv(64))
        return self._has_notice

    def close(self) -> None:
        if self._socket:
            # Forked data loaders would keep the connection open.
            self._socket.shutdown(socket.SHUT_RDWR)
            self._socket.close()
            self._socket = None
        elif self._previous_handler is not None:
            signal.signal(signal.SIGTERM, self._previous_handler)


class _LoopState:
    """What `should_save` remembers between steps."""

    def __init__(self) -> None:
        self.listener = NoticeListener()
        self.call_count = 0
        # The time at which each `every_seconds` was last due.
        self.last_due: dict[float, float] = {}
        # The step at which the ranks have agreed to stop.
        self.stop_step: int | None = None
        self.group: Any = None


_loop: _LoopState | None = None


def listen() -> _LoopState:
    """Starts receiving notices for `should_save`, which otherwise starts at its first call."""
    global _loop
    _loop = _loop or _LoopState()
    return _loop


def should_save(
    step: int | None = None,
    *,
    every_steps: int | None = None,
    every_seconds: float | None = None,
    group: Any = None,
) -> bool:
    """Returns whether to save now, with the same answer on all ranks. Every rank must call it after every step.

    The answer is true at a notice, if `step` is a multiple of `every_steps`, and every `every_seconds`. With neither,
    a save is due once a minute. After a notice, `Checkpointer.save` or `exit_if_stopping` ends the process, or else
    the next step's call does.
    """
    for name, value in [("every_steps", every_steps), ("every_seconds", every_seconds)]:
        if value is not None and not value > 0:
            raise ValueError(f"{name} is {value!r}, expected a positive number or None")
    if every_steps is None and every_seconds is None:
        every_seconds = DEFAULT_SAVE_SECONDS

    loop = listen()
    loop.group = group
    loop.call_count += 1
    step = loop.call_count if step is None else step
    if step == loop.stop_step:
        return True
    exit_if_stopping()

    now = time.monotonic()
    is_due = every_steps is not None and step % every_steps == 0
    if every_seconds is not None:
        is_due |= now - loop.last_due.setdefault(every_seconds, now) >= every_seconds

    has_notice, is_due = vote(loop.listener.has_notice(), is_due, group=group)
    if is_due and every_seconds is not None:
        loop.last_due[every_seconds] = now
    if has_notice:
        loop.stop_step = step
        atexit.register(_exit_unfinished)
    return has_notice or is_due


def is_stopping() -> bool:
    """Returns whether `should_save` has reported a notice. All ranks get the same answer."""
    return _loop is not None and _loop.stop_step is not None


def exit_if_stopping() -> None:
    """After a notice, waits until all ranks have saved, and raises `SystemExit`. Otherwise does nothing."""
    if not is_stopping():
        return

    # A launcher ends all its processes when the first one exits.
    vote(True, group=listen().group)
    atexit.unregister(_exit_unfinished)

    # The worker sends its SIGTERM once the listener closes, which would make this orderly exit look like a kill.
    with contextlib.suppress(ValueError):
        signal.signal(signal.SIGTERM, signal.SIG_IGN)
    raise SystemExit(EXIT_STOPPED)


def _exit_unfinished() -> None:
    """Keeps a script that has left its loop at a notice from passing for finished."""
    for stream in (sys.stdout, sys.stderr):
        with contextlib.suppress(OSError, ValueError):
            stream.flush()
    os._exit(EXIT_STOPPED)
