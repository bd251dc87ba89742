"""Decodes request bodies into matrices."""

from __future__ import annotations

import io
import re
import shutil
import tempfile
from collections.abc import Iterable
from typing import Any, BinaryIO

import numpy
import xgboost


def _decode_body(body: str | bytes | bytearray) -> str:
    return body if isinstance(body, str) else body.decode("utf-8-sig")


def detect_delimiter(line: str) -> str:
    """Returns the delimiter of a numeric CSV line."""
    match = re.search(r"[,;\t|]", line) or re.search(" ", line.strip())
    return match[0] if match else ","


def csv_to_numpy(body: str | bytes, dtype: Any = None) -> Any:
    """Parses numeric CSV, treating empty fields as missing values."""
    lines = [line for line in _decode_body(body).splitlines() if line]
    if not lines:
        raise ValueError("the CSV has no rows")

    delimiter = detect_delimiter(lines[0])
    return numpy.array(
        [[float(field.strip() or "nan") for field in line.split(delimiter)] for line in lines],
        dtype=dtype or float,
    )


def csv_to_dmatrix(input: str | bytes, dtype: Any = None) -> xgboost.DMatrix:
    return xgboost.DMatrix(csv_to_numpy(input, dtype))


def libsvm_to_dmatrix(string_like: str | bytes) -> xgboost.DMatrix:
    """Parses LIBSVM lines, whose labels are optional. Index 1 maps to column 1, as in training."""
    lines = [line.strip() for line in _decode_body(string_like).splitlines() if line.strip()]
    # Add a dummy label, or XGBoost would parse the first feature as `label:weight`.
    text = "".join(f"0 {line}\n" if ":" in line.split()[0] else f"{line}\n" for line in lines)
    return read_libsvm([io.BytesIO(text.encode())])


def read_libsvm(parts: Iterable[BinaryIO]) -> xgboost.DMatrix:
    """Reads all parts into one matrix and closes them."""
    # Use a private directory: XGBoost scans its input's directory and fails if a file disappears meanwhile.
    with tempfile.TemporaryDirectory() as folder:
        with open(f"{folder}/rows", "wb") as combined_file:
            for part in parts:
                with part:
                    shutil.copyfileobj(part, combined_file)
                combined_file.write(b"\n")
        return xgboost.DMatrix(f"{folder}/rows?format=libsvm")


def decode(obj: str | bytes, content_type: str) -> xgboost.DMatrix:
    media_type = content_type.split(";")[0].strip().lower()
    if media_type == "text/csv":
        return csv_to_dmatrix(obj)
    if media_type in ("text/libsvm", "text/x-libsvm"):
        return libsvm_to_dmatrix(obj)
    from sagemaker_training.errors import UnsupportedFormatError

    raise UnsupportedFormatError(media_type)
