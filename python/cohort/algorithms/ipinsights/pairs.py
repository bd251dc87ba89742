"""Encodes each (entity, IPv4 address) row as two integers."""

from __future__ import annotations

import functools
import hashlib
import re
import socket
import unicodedata
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import numpy

from ...files import InputError, format_count, format_value

# The table reader cannot reliably detect a header when all columns are text. `encode` detects the header instead,
# from the first row's address cell.
READER_OPTIONS: dict[str, Any] = {"header": False, "rest": "text"}
ADDRESS_HEADER_PATTERN = re.compile("ip|add?r|source|client", re.IGNORECASE)


@functools.lru_cache(1 << 16)
def hash_entity(entity: str) -> int:
    """Hashes an entity to 64 bits, so that the model stores no names."""
    name = unicodedata.normalize("NFC", entity).encode(errors="replace")
    return int.from_bytes(hashlib.blake2b(name, digest_size=8).digest(), "big", signed=True)


def encode(
    rows: Iterable[Sequence[Any]], locate_row: Callable[[int], str], may_have_header: bool
) -> Any:
    """Returns an array of (entity hash, address) rows."""
    values = []
    for index, row in enumerate(rows):
        if len(row) != 2:
            cells = format_count(len(row), "cell")
            raise InputError(f"{locate_row(index)} has {cells}, expected an entity and its address")

        entity, address = ("" if it is None else str(it).strip() for it in row)
        try:
            address_value = int.from_bytes(socket.inet_pton(socket.AF_INET, address), "big")
        except (OSError, ValueError):
            if may_have_header and index == 0 and ADDRESS_HEADER_PATTERN.search(address):
                continue
            header_hint = ", or a header such as user,address" * (may_have_header and index == 0)
            expected = f"expected an IPv4 address such as 192.0.2.1{header_hint}"
            raise InputError(
                f"{locate_row(index)}: the second cell is {format_value(address)}, {expected}"
            ) from None

        if not entity:
            raise InputError(
                f"{locate_row(index)}: the first cell is empty, expected the name of an entity"
            )
        values += [hash_entity(entity), address_value]
    return numpy.array(values, "int64").reshape(-1, 2)
