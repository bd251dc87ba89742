"""Collective communication with the job's other ranks."""

from __future__ import annotations

import os
import re
import weakref
from contextlib import suppress
from datetime import timedelta
from typing import Any, TypeVar

import torch
from torch import distributed

from ..torch import notices

T = TypeVar("T")

CONNECT_TIMEOUT = timedelta(seconds=60)

# Maps the default process group to its Gloo group. PyTorch owns both, and may destroy them.
_gloo_groups: weakref.WeakKeyDictionary[Any, weakref.ref[Any]] = weakref.WeakKeyDictionary()


def size() -> int:
    is_initialized = distributed.is_available() and distributed.is_initialized()
    return int(distributed.get_world_size()) if is_initialized else 1


def check_trains_together(is_distributed: bool) -> str | None:
    """Returns an error message if several processes each train independently.

    That is unsupported, because they would all resume from one process's checkpoint.
    """
    count = os.environ.get("WORLD_SIZE", "1")
    return (
        None
        if is_distributed or count == "1"
        else f"each of {count} processes trains independently"
    )


def _gloo_group() -> Any:
    reference = _gloo_groups.get(distributed.group.WORLD)
    return reference and reference()


def connect() -> None:
    """Opens a Gloo group, whose collectives do not wait for a GPU. All ranks must call this.

    A network may be set up only for NCCL. The default group is used then.
    """
    if size() == 1 or _gloo_group():
        return

    world: Any = distributed.group.WORLD
    group: Any = world
    if distributed.get_backend() != "gloo":
        # The script may have raised the timeout, because one rank evaluates for hours.
        timeout = distributed.constants.default_pg_timeout
        with suppress(RuntimeError, AttributeError):
            timeout = max(timeout, world._get_backend(torch.device("cuda")).options._timeout)

        # The short timeout must start on all ranks at once.
        all_gather(None)
        try:
            group = distributed.new_group(backend="gloo", timeout=CONNECT_TIMEOUT)
            set_timeout = getattr(distributed, "set_timeout", None)
            (set_timeout or distributed.distributed_c10d._set_pg_timeout)(timeout, group)
        except (RuntimeError, AttributeError):
            group = None
        if not all(all_gather(group is not None)):
            return
    _gloo_groups[world] = weakref.ref(group)


def vote(*flags: bool) -> list[bool]:
    """Returns for each flag whether any rank has set it."""
    if size() > 1 and (group := _gloo_group()):
        return notices.vote(*flags, group=group)
    return list(map(any, zip(*all_gather(flags), strict=True)))


def all_gather(value: T) -> list[T]:
    """Returns the values of all ranks."""
    values: list[Any] = [value] * size()
    if len(values) > 1:
        distributed.all_gather_object(values, value, _gloo_group())
    return values


def broadcast(value: T) -> T:
    """Returns rank 0's value on every rank."""
    values = [value]
    if size() > 1:
        distributed.broadcast_object_list(values, src=0, group=_gloo_group())
    return values[0]


def is_peer_failure(error: BaseException) -> bool:
    """Returns whether a collective failed because a peer is gone.

    Gloo has no dedicated exception type, so this inspects the message.
    """
    disconnect_pattern = (
        r"(closed|reset) by (remote )?peer|Broken pipe|remote process exit|ncclRemoteError"
    )
    # The script's own connections, such as those to its data, fail with the same messages.
    is_collective_error = (
        re.search("gloo|nccl", str(error), re.IGNORECASE) or "Dist" in type(error).__name__
    )
    is_disconnected = bool(is_collective_error and re.search(disconnect_pattern, str(error)))
    return size() > 1 and isinstance(error, RuntimeError) and is_disconnected


def wait_for_device() -> None:
    """Waits for the collectives that were started. With NCCL, Python runs ahead of them, even if a peer is dead."""
    if size() == 1:
        return
    if torch.cuda.is_initialized():
        torch.cuda.current_stream().synchronize()
    elif hasattr(torch.cpu, "synchronize"):
        torch.cpu.synchronize()


def find_backend_error() -> str | None:
    """Returns the error that NCCL's watchdog has recorded. It raises none in the training thread."""
    # The process group may just be closing, and Gloo and older releases of PyTorch cannot be asked.
    with suppress(Exception):
        for group in list(distributed.distributed_c10d._world.pg_map):
            if "nccl" in distributed.get_backend(group):
                backend: Any = group._get_backend(torch.device("cuda"))
                if (name := backend.get_error().name) != "SUCCESS":
                    return f"NCCL reports {name}"
    return None
