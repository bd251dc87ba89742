"""Reads and writes SageMaker's RecordIO-protobuf, as `training/tables/src/formats/recordio.rs`."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from google.protobuf import descriptor_pb2, message, message_factory

from ..files import Refusal

RECORDIO = "application/x-recordio-protobuf"
MAGIC = struct.pack("<I", 0xCED7230A)
FLOATS, INTEGERS = "Floats", "Integers"
# The numbers, types and names of the fields. A single value is encoded as a list of one.
MESSAGES = {
    "Record": ["1 Entry features", "2 Entry label"],
    "Entry": ["1 string key", "2 Value value"],
    "Value": ["2 Floats Floats", "3 Doubles Doubles", "7 Integers Integers"],
    "Floats": ["1 float values", "2 uint64 keys", "3 uint64 shape"],
    "Doubles": ["1 double values", "2 uint64 keys", "3 uint64 shape"],
    "Integers": ["1 int32 values", "2 uint64 keys", "3 uint64 shape"],
}


class Tensor(NamedTuple):
    """It is sparse if it has `keys`, or a `shape` without values."""

    values: Any
    keys: Sequence[int] = ()
    shape: Sequence[int] = ()
    kind: str = FLOATS


class Record(NamedTuple):
    features: Mapping[str, Tensor]
    label: Mapping[str, Tensor]


def message_class() -> Any:
    file: Any = descriptor_pb2.FileDescriptorProto(name="record.proto", syntax="proto3")
    for name, fields in MESSAGES.items():
        add = file.message_type.add(name=name).field.add
        for number, kind, field in map(str.split, fields):
            typed = {"type_name": kind} if kind in MESSAGES else {"type": f"TYPE_{kind.upper()}"}
            add(name=field, number=int(number), label="LABEL_REPEATED", **typed)
    return message_factory.GetMessages([file])["Record"]


Message = message_class()


def tensors_of(entries: Any) -> dict[str, Tensor]:
    return {
        entry.key[0]: Tensor(it.values, it.keys, it.shape, field.name)
        for entry in entries
        for field, (it,) in entry.value[0].ListFields()
    }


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
        try:
            found = Message.FromString(data[at + 8 : end])
            record = Record(tensors_of(found.features), tensors_of(found.label))
        except (message.DecodeError, ValueError, LookupError):
            raise Refusal(f"{place} is no protobuf `Record`; write the data again") from None
        yield record
        at = end + -end % 4


def write(record: Record) -> bytes:
    """A record in its frame. Most answers have only a `label`."""
    found = Message()
    for entries, tensors in zip((found.features, found.label), record, strict=True):
        for name, (values, keys, shape, kind) in tensors.items():
            value = entries.add(key=[name]).value.add()
            # The elements of an array of NumPy are slow to take.
            numbers = values.data if hasattr(values, "dtype") else values
            getattr(value, kind).add(values=numbers, keys=keys, shape=shape)
    content: bytes = found.SerializeToString()
    return MAGIC + struct.pack("<I", len(content)) + content + bytes(-len(content) % 4)
