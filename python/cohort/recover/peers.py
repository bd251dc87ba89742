"""Collective communication with the job's other ranks."""

from __future__ import annotations

import os
import re
from typing import Any, TypeVar

from torch import distributed

T = TypeVar("T")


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


def all_gather(value: T) -> list[T]:
    """Returns the values of all ranks."""
    values: list[Any] = [value] * size()
    if len(values) > 1:
        distributed.all_gather_object(values, value)
    return values


def broadcast(value: T) -> T:
    """Returns rank 0's value on every rank."""
    values = [value]
    if size() > 1:
        distributed.broadcast_object_list(values, src=0)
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
