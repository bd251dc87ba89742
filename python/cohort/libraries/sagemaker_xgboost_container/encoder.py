"""Turns the bodies of requests into matrices."""

from __future__ import annotations

import io
import re
import shutil
import tempfile
from collections.abc import Iterable
from typing import Any, BinaryIO

import numpy
import xgboost


def _text(body: str | bytes | bytearray) -> str:
    return body if isinstance(body, str) else body.decode("utf-8-sig")


def delimiter_of(line: str) -> str:
    """What separates the numbers in a line of CSV."""
    found = re.search(r"[,;\t|]", line) or re.search(" ", line.strip())
    return found[0] if found else ","


def csv_to_numpy(body: str | bytes, dtype: Any = None) -> Any:
    """An empty field is a missing value."""
    lines = [line for line in _text(body).splitlines() if line]
    if not lines:
        raise ValueError("the CSV has no rows")
    delimiter = delimiter_of(lines[0])
    return numpy.array(
        [[float(field.strip() or "nan") for field in line.split(delimiter)] for line in lines],
        dtype=dtype or float,
    )


def csv_to_dmatrix(input: str | bytes, dtype: Any = None) -> xgboost.DMatrix:
    return xgboost.DMatrix(csv_to_numpy(input, dtype))


def libsvm_to_dmatrix(string_like: str | bytes) -> xgboost.DMatrix:
    """Index 1 is column 1, as in training. A line may lack its label."""
    lines = [line.strip() for line in _text(string_like).splitlines() if line.strip()]
    # The library would take the first feature for `label:weight`.
    text = "".join(f"0 {line}\n" if ":" in line.split()[0] else f"{line}\n" for line in lines)
    return read_libsvm([io.BytesIO(text.encode())])


def read_libsvm(parts: Iterable[BinaryIO]) -> xgboost.DMatrix:
    """One matrix with the rows of all parts, which are closed then."""
    # XGBoost looks at every file in the folder of its input, and fails if another process deletes one meanwhile.
    with tempfile.TemporaryDirectory() as folder:
        with open(f"{folder}/rows", "wb") as joined:
            for part in parts:
                with part:
                    shutil.copyfileobj(part, joined)
                joined.write(b"\n")
        return xgboost.DMatrix(f"{folder}/rows?format=libsvm")


def decode(obj: str | bytes, content_type: str) -> xgboost.DMatrix:
    kind = content_type.split(";")[0].strip().lower()
    if kind == "text/csv":
        return csv_to_dmatrix(obj)
    if kind in ("text/libsvm", "text/x-libsvm"):
        return libsvm_to_dmatrix(obj)
    from sagemaker_training.errors import UnsupportedFormatError

    raise UnsupportedFormatError(kind)
