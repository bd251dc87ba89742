"""Reads and writes SageMaker's RecordIO-protobuf format. Mirrors `training/tables/src/formats/recordio.rs`."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from google.protobuf import descriptor_pb2, message, message_factory

from ..files import InputError

RECORDIO = "application/x-recordio-protobuf"
MAGIC = struct.pack("<I", 0xCED7230A)
FLOATS = "Floats"
INTEGERS = "Integers"
# Each field is "NUMBER TYPE NAME". All fields are declared as repeated, because a repeated field with one element
# has the same encoding as a singular field.
PROTO_SCHEMA = {
    "Record": ["1 Entry features", "2 Entry label"],
    "Entry": ["1 string key", "2 Value value"],
    "Value": ["2 Floats Floats", "3 Doubles Doubles", "7 Integers Integers"],
    "Floats": ["1 float values", "2 uint64 keys", "3 uint64 shape"],
    "Doubles": ["1 double values", "2 uint64 keys", "3 uint64 shape"],
    "Integers": ["1 int32 values", "2 uint64 keys", "3 uint64 shape"],
}


class Tensor(NamedTuple):
    """A tensor, which is sparse if it has `keys`, or a `shape` but no values."""

    values: Any
    keys: Sequence[int] = ()
    shape: Sequence[int] = ()
    kind: str = FLOATS


class Record(NamedTuple):
    features: Mapping[str, Tensor]
    label: Mapping[str, Tensor]


def build_message_class() -> Any:
    file: Any = descriptor_pb2.FileDescriptorProto(name="record.proto", syntax="proto3")
    for name, fields in PROTO_SCHEMA.items():
        add_field = file.message_type.add(name=name).field.add
        for number, kind, field in map(str.split, fields):
            type_args = (
                {"type_name": kind} if kind in PROTO_SCHEMA else {"type": f"TYPE_{kind.upper()}"}
            )
            add_field(name=field, number=int(number), label="LABEL_REPEATED", **type_args)
    return message_factory.GetMessages([file])["Record"]


RecordMessage = build_message_class()


def parse_tensors(entries: Any) -> dict[str, Tensor]:
    return {
        entry.key[0]: Tensor(tensor.values, tensor.keys, tensor.shape, field.name)
        for entry in entries
        for field, (tensor,) in entry.value[0].ListFields()
    }


def read(data: bytes, name: str) -> Iterator[Record]:
    """Yields the records of a file or a request body. Error messages start with `name`."""
    offset = number = 0
    while offset < len(data):
        number += 1
        location = f"{name}, record {number}"
        # The header is a 4-byte magic number and a 4-byte length.
        end = offset + 8
        end += int.from_bytes(data[offset + 4 : end], "little")
        if not MAGIC.startswith(data[offset : offset + 4]):
            raise InputError(
                f"{location}: expected RecordIO's magic number; check the content type"
            )
        if end > len(data):
            raise InputError(
                f"{location} is cut off: the end of the data is missing; copy it again"
            )

        try:
            proto = RecordMessage.FromString(data[offset + 8 : end])
            record = Record(parse_tensors(proto.features), parse_tensors(proto.label))
        except (message.DecodeError, ValueError, LookupError):
            raise InputError(
                f"{location} is not a protobuf `Record`; write the data again"
            ) from None

        yield record
        # Records are padded to a multiple of 4 bytes.
        offset = end + -end % 4


def write(record: Record) -> bytes:
    """Serializes a record with its RecordIO framing. Most responses only set `label`."""
    proto = RecordMessage()
    for entries, tensors in zip((proto.features, proto.label), record, strict=True):
        for name, (values, keys, shape, kind) in tensors.items():
            value = entries.add(key=[name]).value.add()
            # Iterating over a NumPy array is slow, so pass its buffer instead.
            numbers = values.data if hasattr(values, "dtype") else values
            getattr(value, kind).add(values=numbers, keys=keys, shape=shape)

    content: bytes = proto.SerializeToString()
    return MAGIC + struct.pack("<I", len(content)) + content + bytes(-len(content) % 4)
