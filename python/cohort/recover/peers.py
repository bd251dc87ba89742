"""The other processes of the program."""

from __future__ import annotations

import os
import re
from typing import Any, TypeVar

from torch import distributed

T = TypeVar("T")


def size() -> int:
    is_joined = distributed.is_available() and distributed.is_initialized()
    return int(distributed.get_world_size()) if is_joined else 1


def are_apart(is_distributed: bool) -> str | None:
    """An obstacle: processes that each train alone would all resume from the checkpoint of one."""
    count = os.environ.get("WORLD_SIZE", "1")
    return None if is_distributed or count == "1" else f"each of {count} processes trains alone"


def gather(value: T) -> list[T]:
    """The values of all ranks."""
    values: list[Any] = [value] * size()
    if len(values) > 1:
        distributed.all_gather_object(values, value)
    return values


def from_first(value: T) -> T:
    """The value of rank 0."""
    values = [value]
    if size() > 1:
        distributed.broadcast_object_list(values, src=0)
    return values[0]


def is_lost(error: BaseException) -> bool:
    """Whether a collective has failed because its peer is gone. Gloo's errors have no class of their own."""
    signs = r"(closed|reset) by (remote )?peer|Broken pipe|remote process exit|ncclRemoteError"
    # The program's own connections, such as those to its data, fail with the same words.
    is_ours = re.search("gloo|nccl", str(error), re.IGNORECASE) or "Dist" in type(error).__name__
    is_gone = bool(is_ours and re.search(signs, str(error)))
    return size() > 1 and isinstance(error, RuntimeError) and is_gone
