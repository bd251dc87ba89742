"""Reads and writes SageMaker's RecordIO-protobuf, as `training/tables/src/formats/recordio.rs`."""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from ..files import Refusal

RECORDIO = "application/x-recordio-protobuf"
MAGIC = struct.pack("<I", 0xCED7230A)
FLOATS, DOUBLES, INTEGERS, BYTES = 2, 3, 7, 9


class Tensor(NamedTuple):
    """It is sparse if it has `keys`, or a `shape` without values."""

    # Numbers, or byte strings. To be written, it can also be a flat array of NumPy.
    values: Any
    keys: Sequence[int] = ()
    shape: Sequence[int] = ()
    kind: int = FLOATS


class Record(NamedTuple):
    features: Mapping[str, Tensor]
    label: Mapping[str, Tensor]


def varint(data: bytes, at: int) -> tuple[int, int]:
    """The number, and where it ends."""
    value = 0
    for shift in range(0, 64, 7):
        byte, at = data[at], at + 1
        value |= (byte & 127) << shift
        if byte < 128:
            return value, at
    raise ValueError


def varints(data: bytes) -> list[int]:
    found, value, shift = [], 0, 0
    for byte in data:
        if byte < 128:
            found.append(value | byte << shift)
            value = shift = 0
        elif (shift := shift + 7) < 64:
            value |= (byte & 127) << shift - 7
        else:
            break
    if shift:
        raise ValueError
    return found


def fields(message: bytes) -> Iterator[tuple[int, bytes]]:
    """The number and the bytes of each. A repeated field looks the same packed or not."""
    end = 0
    while end < len(message):
        tag, at = varint(message, end)
        if tag & 7 == 2:
            length, at = varint(message, at)
            end = at + length
        else:
            end = at + {1: 8, 5: 4}[tag & 7] if tag & 7 else varint(message, at)[1]
        if end > len(message):
            raise ValueError
        yield tag >> 3, message[at:end]


def tensor_of(kind: int, message: bytes) -> Tensor:
    parts = list(fields(message))
    if kind == BYTES:
        return Tensor([it for field, it in parts if field == 1], kind=kind)
    values, keys, shape = (b"".join([it for at, it in parts if at == one]) for one in (1, 2, 3))
    if kind == INTEGERS:
        numbers = array("i", [(it + 2**31) % 2**32 - 2**31 for it in varints(values)])
        return Tensor(numbers, varints(keys), varints(shape), kind)
    code = {FLOATS: "f", DOUBLES: "d"}[kind]
    return Tensor(array(code, values), varints(keys), varints(shape), kind)


def read(data: bytes, name: str) -> Iterator[Record]:
    """The records of a file or a request. The error, a `Refusal`, begins with `name`."""
    at = number = 0
    while at < len(data):
        number += 1
        place, end = f"{name}, record {number}", at + 8
        end += int.from_bytes(data[at + 4 : end], "little")
        if not MAGIC.startswith(data[at : at + 4]):
            raise Refusal(f"{place}: expected RecordIO's magic number; check the content type")
        if end > len(data):
            raise Refusal(f"{place} is cut off: the end of the data is missing; copy them again")
        maps: dict[int, dict[str, Tensor]] = {1: {}, 2: {}}
        try:
            for field, entry in fields(data[at + 8 : end]):
                if field in maps:
                    pair = dict(fields(entry))
                    for kind, message in fields(pair[2]):
                        maps[field][pair[1].decode()] = tensor_of(kind, message)
        except (ValueError, LookupError):
            raise Refusal(f"{place} is no protobuf `Record`; write the data again") from None
        yield Record(maps[1], maps[2])
        at = end + -end % 4


def packed(numbers: Sequence[int]) -> bytes:
    found = bytearray()
    for number in numbers:
        rest = int(number) % 2**64
        while rest > 127:
            found.append(rest & 127 | 128)
            rest >>= 7
        found.append(rest)
    return bytes(found)


def put(field: int, content: bytes) -> bytes:
    return packed([field << 3 | 2, len(content)]) + content


def message_of(tensor: Tensor) -> bytes:
    values, keys, shape, kind = tensor
    if kind == BYTES:
        return b"".join(put(1, it) for it in values)
    code = "f" if kind == FLOATS else "d"
    if kind == INTEGERS:
        content = packed(values)
    else:
        numbers = values.astype(code) if hasattr(values, "astype") else array(code, values)
        content = numbers.tobytes()
    parts = enumerate((content, packed(keys), packed(shape)), 1)
    return b"".join(put(field, it) for field, it in parts if it)


def write(record: Record) -> bytes:
    """A record in its frame. Most answers have only a `label`."""
    message = b"".join(
        put(field, put(1, name.encode()) + put(2, put(tensor.kind, message_of(tensor))))
        for field, tensors in enumerate(record, 1)
        for name, tensor in tensors.items()
    )
    return MAGIC + struct.pack("<I", len(message)) + message + bytes(-len(message) % 4)
