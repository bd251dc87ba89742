"""Turns rows of an entity and an address into two numbers each."""

from __future__ import annotations

import functools
import hashlib
import re
import socket
import unicodedata
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy

from ...files import Refusal, counted, shown

# For the reader of tables. Among texts it can only guess at a header, but an address shows it.
OPTIONS: dict[str, Any] = {"header": False, "rest": "text"}
NAME = re.compile("ip|add?r|source|client", re.IGNORECASE)


@functools.lru_cache(1 << 16)
def key_of(entity: str) -> int:
    """The model keeps no names."""
    name = unicodedata.normalize("NFC", entity).encode(errors="replace")
    return int.from_bytes(hashlib.blake2b(name, digest_size=8).digest(), "big", signed=True)


def encode(rows: Iterable[Sequence[Any]], place: Callable[[int], str], is_table: bool) -> Any:
    """`is_table`: whether the first row can be a header."""
    found = []
    for at, row in enumerate(rows):
        if len(row) != 2:
            cells = counted(len(row), "cell")
            raise Refusal(f"{place(at)} has {cells}, expected an entity and its address")
        entity, address = ("" if it is None else str(it).strip() for it in row)
        try:
            number = int.from_bytes(socket.inet_pton(socket.AF_INET, address), "big")
        except (OSError, ValueError):
            if is_table and at == 0 and NAME.search(address):
                continue
            header = ", or a header such as user,address" * (is_table and at == 0)
            expected = f"expected an IPv4 address such as 192.0.2.1{header}"
            raise Refusal(f"{place(at)}: the second cell is {shown(address)}, {expected}") from None
        if not entity:
            raise Refusal(f"{place(at)}: the first cell is empty, expected the name of an entity")
        found += [key_of(entity), number]
    return numpy.array(found, "int64").reshape(-1, 2)
