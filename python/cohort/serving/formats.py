"""Reads the bodies of requests and writes those of answers."""

from __future__ import annotations

import contextlib
import csv
import functools
import io
import json
import re
from collections.abc import Sequence
from typing import Any

from . import tables
from .tables import Refused as Refused  # noqa: PLC0414

JSON, JSON_LINES, CSV = "application/json", "application/jsonlines", "text/csv"
NPY, LIBSVM = "application/x-npy", "text/libsvm"
ALIASES = {"csv": CSV, "libsvm": LIBSVM, "text/x-libsvm": LIBSVM}
# One short line of libsvm can name any column. This many numbers need 2 GiB.
CELLS_MAX = 1 << 28
MANY_ROWS = 16
ONE_ROW = re.compile(rb"[-.0-9]+(?:,[-.0-9]+){0,999}\n?")
# Parts of the content types that are left to the reader of tables.
TABLES = re.compile(r"text/(?!libsvm)|json|parquet|spreadsheet|excel|octet-stream|gzip|zstd")
# What JSON can have around its rows.
WRAPPER = re.compile(rb'\A\s*\{\s*"(instances|inputs)"')

# A body and its content type.
Answer = tuple[Any, str]


@functools.lru_cache(maxsize=32)
def media_type(header: str) -> str:
    """A content type without its parameters."""
    kind = header.split(";")[0].strip().lower()
    return ALIASES.get(kind, kind)


@functools.lru_cache(maxsize=32)
def negotiate(accept: str, offered: tuple[str, ...]) -> str:
    """The first type of an Accept header that is offered."""
    for kind in map(media_type, accept.split(",")):
        for one in offered:
            if kind in (one, one.split("/")[0] + "/*", "*/*", ""):
                return one
    raise Refused(406, f"accepted types {accept}: expected {', '.join(offered)}")


def read_libsvm(text: str, width: int | None) -> Any:
    """Rows of `index:value`: a sparse matrix if `width` is known, else an array with NaN."""
    import numpy

    lines = [line.split("#")[0].split() for line in text.splitlines()]
    rows, columns, values = [], [], []
    for row, line in enumerate(lines):
        for place, cell in enumerate(line):
            index, colon, value = cell.partition(":")
            if index == "qid" or (place == 0 and not colon):
                # The label has to be a number, or a line of CSV would be a row without features.
                float(value or index)
                continue
            if not colon or int(index) < 0:
                raise ValueError(f"line {row + 1} has {cell[:40]!r}, expected index:value")
            rows.append(row)
            columns.append(int(index))
            values.append(float(value))
    found = max(columns, default=-1) + 1
    if width is not None:
        from scipy.sparse import csr_matrix

        if found > width:
            raise Refused(400, f"found the index {found - 1}, expected at most {width - 1}")
        return csr_matrix((values, (rows, columns)), shape=(len(lines), width))
    if found * len(lines) > CELLS_MAX:
        raise ValueError(f"{len(lines)} rows of {found} columns are more than {CELLS_MAX} numbers")
    data = numpy.full((len(lines), found), numpy.nan)
    data[rows, columns] = values
    return data


def read_table(body: bytes, content_type: str, **options: Any) -> Any:
    """As `tables.read`, also for NPY."""
    kind = media_type(content_type)
    if kind == NPY:
        import numpy

        body, content_type = write_json(numpy.atleast_2d(read_rows(body, NPY))).encode(), JSON
    elif not TABLES.search(kind):
        expected = f"{CSV}, {JSON}, {JSON_LINES}, application/x-parquet or {NPY}"
        raise Refused(415, f"content type {content_type or 'missing'}: expected {expected}")
    return tables.read(body, content_type, **options)


def plain_rows(body: bytes, names: Sequence[str] = ()) -> Any:
    """SageMaker's CSV has only numbers and commas. This is much faster for it; None for all else.

    The first line may have exactly these `names`.
    """
    import numpy

    try:
        if not names and ONE_ROW.fullmatch(body):
            return numpy.array([list(map(float, body.split(b",")))])
        lines = body.decode().rstrip().splitlines()
        if names and lines[:1] == [",".join(names)]:
            del lines[0]
        elif any(name.strip("0123456789.") == "" for name in names):
            # A line of numbers could be a header.
            return None
        # Python would read 1_2 as 12, and a comma in quotes separates nothing.
        if (
            not lines
            or not all(map(str.strip, lines))
            or any('"' in it or "_" in it for it in lines)
        ):
            return None
        if len(lines) > MANY_ROWS:
            # It gives the same numbers much faster, but refuses empty cells.
            with contextlib.suppress(ValueError):
                return numpy.loadtxt(lines, delimiter=",", comments=None, ndmin=2)
        return numpy.array(
            [[float(it.strip() or "nan") for it in line.split(",")] for line in lines]
        )
    except ValueError:
        return None


def read_numbers(body: bytes, content_type: str, names: Sequence[str]) -> Any:
    """CSV for a model that takes its columns by position, or in the order of `names`."""
    import numpy

    if (plain := plain_rows(body, names)) is not None:
        return plain
    try:
        found = tables.read(body, content_type, rest="number", names=list(names))
    except Refused as refused:
        raise Refused(400, f"the body is no {CSV} of numbers: {refused.args[1]}") from None
    data = numpy.array(found.cells, dtype=float)
    indexes = {it["name"] for it in found.columns if it.get("is_index")} - {*names}
    if names and sorted(it for it in found.names if it not in indexes) == sorted(names):
        return data[:, list(map(found.names.index, names))]
    if found.layout["has_header"]:
        tables.notes.append(tables.UNKNOWN_NAMES)
    return data


def read_rows(
    body: bytes, content_type: str, width: int | None = None, names: Sequence[str] = ()
) -> Any:
    """An array. `width` is for libsvm, `names` for CSV."""
    import numpy

    kind = media_type(content_type)
    if kind == CSV:
        return read_numbers(body, content_type, names)
    try:
        if kind == JSON:
            data = json.loads(body)
            if isinstance(data, dict):
                data = data.get("instances", data.get("inputs", data))
            return numpy.array(data)
        if kind == JSON_LINES:
            return numpy.array([json.loads(line) for line in body.splitlines() if line.strip()])
        if kind == NPY:
            return numpy.load(io.BytesIO(body), allow_pickle=False)
        if kind == LIBSVM:
            return read_libsvm(body.decode("utf-8-sig"), width)
    except (ValueError, EOFError, RecursionError) as error:
        raise Refused(400, f"the body is no {kind}: {error}") from None
    expected = f"{CSV}, {JSON}, {JSON_LINES}, {NPY} or {LIBSVM}"
    raise Refused(415, f"content type {content_type or 'missing'}: expected {expected}")


def plain(value: Any) -> Any:
    """An array, a tensor or a table as lists. Each column keeps its type."""
    if hasattr(value, "iloc"):
        value = value.astype(object).to_numpy()
    if hasattr(value, "toarray"):
        value = value.toarray()
    if hasattr(value, "tolist"):
        return value.tolist()
    if hasattr(value, "isoformat"):
        return str(value)
    if hasattr(value, "keys"):
        return dict(value)
    raise TypeError(f"a {type(value).__name__} cannot be written as JSON; write an output_fn")


write_json = json.JSONEncoder(default=plain).encode


def write_csv(value: Any) -> str:
    """A line for each row."""

    def is_sequence(value: Any) -> bool:
        return isinstance(value, (list, tuple)) or getattr(value, "ndim", 0) > 0

    def cells(value: Any) -> list[str]:
        if isinstance(value, dict):
            raise Refused(406, f"the prediction has names, so it is no {CSV}; accept {JSON}")
        if hasattr(value, "detach") or hasattr(value, "iloc"):
            value = plain(value)
        if is_sequence(value):
            return [cell for part in value for cell in cells(part)]
        return ["" if value is None else str(value)]

    if hasattr(value, "iloc") or hasattr(value, "toarray"):
        value = plain(value)
    text = io.StringIO()
    rows = value if is_sequence(value) else [value]
    csv.writer(text, lineterminator="\n").writerows(map(cells, rows))
    return text.getvalue()


def write_npy(value: Any) -> bytes:
    import numpy

    try:
        data = numpy.asarray(value)
    except ValueError:
        # The rows have different lengths.
        data = numpy.array(value, dtype=object)
    if data.dtype == object and all(isinstance(cell, str) for cell in data.flat):
        # Texts of pandas. Other objects are pickled, which the reader has to allow.
        data = data.astype(str)
    buffer = io.BytesIO()
    numpy.save(buffer, data)
    return buffer.getvalue()


def write_values(prediction: Any, accept: str) -> Answer:
    """The answer of SageMaker's images, in which every value keeps its type."""
    kind = negotiate(accept, (JSON, CSV, NPY))
    if hasattr(prediction, "detach"):
        prediction = prediction.tolist()
    return {JSON: write_json, CSV: write_csv, NPY: write_npy}[kind](prediction), kind


def write_array(prediction: Any, accept: str, separator: str = "\n") -> Answer:
    """The answer as one array of one type. `separator` is between rows of one value in CSV."""
    import numpy

    kind = negotiate(accept, (JSON, CSV, NPY))
    if hasattr(prediction, "detach"):
        prediction = prediction.detach().cpu().numpy()
    try:
        data = numpy.asarray(prediction)
        if data.dtype == object:
            # Texts of pandas.
            data = numpy.array(data.tolist())
    except (ValueError, RuntimeError):
        return write_values(prediction, kind)
    if kind == JSON:
        # Python writes integers as JSON does, and much sooner.
        return (str if data.dtype.kind in "iu" else write_json)(data.tolist()), JSON
    if kind == NPY:
        return write_npy(data), NPY
    rows = data.reshape(len(data), -1) if data.ndim else data.reshape(1, 1)
    separator = separator if rows.shape[1] == 1 else "\n"
    return separator.join(",".join(map(str, row)) for row in rows.tolist()), CSV
