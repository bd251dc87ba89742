"""The tensors of the Open Inference Protocol, as JSON and as bytes."""

from __future__ import annotations

import math
from typing import Any

import numpy

from ..formats import Refused

Arrays = dict[str, Any]

NAMES = ["BOOL", *(f"{sign}INT{bits}" for sign in ("U", "") for bits in (8, 16, 32, 64))]
NAMES += ["FP16", "FP32", "FP64", "BYTES"]
TYPES = {it: numpy.dtype(it.lower().replace("fp", "float")) for it in NAMES[:-1]}
TYPES["BYTES"] = numpy.dtype(object)
OF_CONFIG = {"TYPE_" + name.replace("BYTES", "STRING"): name for name in NAMES}
# What JSON may have for each kind of type.
VALUES: dict[str, Any] = {"b": {bool}, "u": {int}, "i": {int}, "f": {int, float}, "O": {str}}


def type_of(array: Any) -> str:
    if array.dtype.kind in "OSU":
        return "BYTES"
    return str(array.dtype.name.upper().replace("FLOAT", "FP"))


def as_texts(array: Any) -> Any:
    """BYTES as the backends of ONNX and PyTorch, and JSON, want them."""
    try:
        return numpy.array([it.decode() for it in array.flat], object).reshape(array.shape)
    except UnicodeDecodeError:
        raise Refused(400, "a tensor of BYTES is not UTF-8, so it cannot be text") from None


def normal(array: Any) -> Any:
    """A copy, in which BYTES are objects of `bytes`."""
    if type_of(array) != "BYTES":
        return numpy.array(array, order="C")
    values = [it if isinstance(it, bytes) else str(it).encode() for it in array.ravel().tolist()]
    return numpy.array(values, object).reshape(array.shape)


def pack(array: Any) -> bytes:
    if array.dtype != object:
        return bytes(array.tobytes())
    return b"".join(len(it).to_bytes(4, "little") + it for it in array.flat)


def unpack_bytes(data: bytes) -> Any:
    values, end = list[bytes](), 0
    while end < len(data):
        start = end + 4
        end = start + int.from_bytes(data[end:start], "little")
        if end > len(data):
            raise ValueError(f"has {len(data)} bytes, but its element {len(values)} ends at {end}")
        values.append(data[start:end])
    return numpy.array(values, object)


def from_json(data: Any, kind: str) -> Any:
    values, dtype = numpy.array(data, object).ravel(), TYPES[kind]
    if others := set(map(type, values)) - VALUES[dtype.kind]:
        other = next(it for it in values if type(it) in others)
        raise ValueError(f"has the value {other!r:.40}, expected values of the type {kind}")
    if dtype.kind in "iu" and values.size:
        limits = numpy.iinfo(dtype)
        if values.min() < limits.min or values.max() > limits.max:
            raise ValueError(f"has values outside of {kind}'s range, {limits.min} to {limits.max}")
    return normal(values) if kind == "BYTES" else values.astype(dtype)


def read(given: dict[str, Any], binary: bytes | None) -> Any:
    """An input of a request. `binary`: its bytes, unless it is in the JSON."""
    kind, shape = given.get("datatype"), given.get("shape")
    try:
        if kind not in NAMES:
            raise ValueError(f"has the datatype {kind!r:.40}, expected one of {', '.join(NAMES)}")
        if not isinstance(shape, list) or not all(type(it) is int and it >= 0 for it in shape):
            raise ValueError(f"has the shape {shape!r:.80}, expected a list of sizes")
        count = math.prod(shape)
        if binary is None:
            if "data" not in given:
                raise ValueError("has no `data` or `binary_data_size`; shared memory is not used")
            array = from_json(given["data"], kind)
        elif kind == "BYTES":
            array = unpack_bytes(binary)
        elif len(binary) == (size := count * TYPES[kind].itemsize):
            array = numpy.frombuffer(bytearray(binary), TYPES[kind])
        else:
            raise ValueError(f"has {len(binary)} bytes, expected {size} for {kind} {shape}")
        if array.size != count:
            raise ValueError(f"has {array.size} values, expected {count} for the shape {shape}")
        return array.reshape(shape)
    except (ValueError, OverflowError) as error:
        raise Refused(400, f"input `{given['name']}` {error}") from None
