"""Converts Open Inference Protocol tensors between NumPy, JSON and raw bytes."""

from __future__ import annotations

import math
from typing import Any

import numpy

from ..formats import RequestError

NamedArrays = dict[str, Any]

DATATYPES = ["BOOL", *(f"{sign}INT{bits}" for sign in ("U", "") for bits in (8, 16, 32, 64))]
DATATYPES += ["FP16", "FP32", "FP64", "BYTES"]
NUMPY_DTYPES = {name: numpy.dtype(name.lower().replace("fp", "float")) for name in DATATYPES[:-1]}
NUMPY_DTYPES["BYTES"] = numpy.dtype(object)
DATATYPE_BY_CONFIG_TYPE = {"TYPE_" + name.replace("BYTES", "STRING"): name for name in DATATYPES}
# The JSON value types allowed for each NumPy dtype kind.
JSON_TYPES_BY_KIND: dict[str, Any] = {
    "b": {bool},
    "u": {int},
    "i": {int},
    "f": {int, float},
    "O": {str},
}


def datatype_of(array: numpy.ndarray) -> str:
    if array.dtype.kind in "OSU":
        return "BYTES"
    return str(array.dtype.name.upper().replace("FLOAT", "FP"))


def decode_strings(array: numpy.ndarray) -> Any:
    """Decodes a BYTES tensor to strings, as ONNX Runtime, PyTorch and JSON need."""
    try:
        return numpy.array([value.decode() for value in array.flat], object).reshape(array.shape)
    except UnicodeDecodeError:
        raise RequestError(
            400, "a BYTES tensor is not UTF-8, so it cannot be decoded as text"
        ) from None


def normalized_copy(array: numpy.ndarray) -> Any:
    """Returns a copy of the array, in which BYTES elements are `bytes` objects."""
    if datatype_of(array) != "BYTES":
        return numpy.array(array, order="C")
    values = [
        value if isinstance(value, bytes) else str(value).encode()
        for value in array.ravel().tolist()
    ]
    return numpy.array(values, object).reshape(array.shape)


def pack(array: numpy.ndarray) -> bytes:
    if array.dtype != object:
        return bytes(array.tobytes())
    # Each BYTES element is prefixed with its 4-byte length.
    return b"".join(len(value).to_bytes(4, "little") + value for value in array.flat)


def unpack_bytes(data: bytes) -> Any:
    values = list[bytes]()
    end = 0
    while end < len(data):
        start = end + 4
        end = start + int.from_bytes(data[end:start], "little")
        if end > len(data):
            raise ValueError(f"has {len(data)} bytes, but its element {len(values)} ends at {end}")
        values.append(data[start:end])
    return numpy.array(values, object)


def from_json(data: object, datatype: str) -> Any:
    values = numpy.array(data, object).ravel()
    dtype = NUMPY_DTYPES[datatype]
    if invalid_types := set(map(type, values)) - JSON_TYPES_BY_KIND[dtype.kind]:
        invalid_value = next(value for value in values if type(value) in invalid_types)
        raise ValueError(
            f"has the value {invalid_value!r:.40}, expected values of the type {datatype}"
        )

    if dtype.kind in "iu" and values.size:
        limits = numpy.iinfo(dtype)
        if values.min() < limits.min or values.max() > limits.max:
            raise ValueError(
                f"has values outside of {datatype}'s range, {limits.min} to {limits.max}"
            )
    return normalized_copy(values) if datatype == "BYTES" else values.astype(dtype)


def read(tensor_json: dict[str, Any], binary: bytes | None) -> Any:
    """Parses one input of a request. `binary` holds its data, or is None if the data is in the JSON."""
    datatype = tensor_json.get("datatype")
    shape = tensor_json.get("shape")
    try:
        if datatype not in DATATYPES:
            raise ValueError(
                f"has the datatype {datatype!r:.40}, expected one of {', '.join(DATATYPES)}"
            )
        if not isinstance(shape, list) or not all(type(dim) is int and dim >= 0 for dim in shape):
            raise ValueError(f"has the shape {shape!r:.80}, expected a list of sizes")

        count = math.prod(shape)
        if binary is None:
            if "data" not in tensor_json:
                raise ValueError("has no `data` or `binary_data_size`; shared memory is not used")
            array = from_json(tensor_json["data"], datatype)
        elif datatype == "BYTES":
            array = unpack_bytes(binary)
        elif len(binary) == (size := count * NUMPY_DTYPES[datatype].itemsize):
            array = numpy.frombuffer(bytearray(binary), NUMPY_DTYPES[datatype])
        else:
            raise ValueError(f"has {len(binary)} bytes, expected {size} for {datatype} {shape}")

        if array.size != count:
            raise ValueError(f"has {array.size} values, expected {count} for the shape {shape}")
        return array.reshape(shape)
    except (ValueError, OverflowError) as error:
        raise RequestError(400, f"input `{tensor_json['name']}` {error}") from None
