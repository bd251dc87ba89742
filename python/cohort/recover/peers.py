"""The other processes of the program."""

from __future__ import annotations

import re
from typing import Any, TypeVar

from torch import distributed

T = TypeVar("T")


def size() -> int:
    is_joined = distributed.is_available() and distributed.is_initialized()
    return int(distributed.get_world_size()) if is_joined else 1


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
    return size() > 1 and isinstance(error, RuntimeError) and bool(re.search(signs, str(error)))
