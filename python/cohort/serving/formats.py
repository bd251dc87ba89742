"""Decodes request bodies and encodes response bodies."""

from __future__ import annotations

import contextlib
import csv
import functools
import io
import json
import re
from collections.abc import Sequence
from typing import Any

from ..files import format_list
from . import tables
from .tables import RequestError as RequestError  # noqa: PLC0414

JSON = "application/json"
JSON_LINES = "application/jsonlines"
CSV = "text/csv"
NPY = "application/x-npy"
LIBSVM = "text/libsvm"
ALIASES = {"csv": CSV, "libsvm": LIBSVM, "text/x-libsvm": LIBSVM}
# A short libsvm line can name a huge column index, so limit dense arrays to 2 GiB.
MAX_CELLS = 1 << 28
LOADTXT_THRESHOLD_ROWS = 16
SINGLE_NUMERIC_ROW = re.compile(rb"[-.0-9]+(?:,[-.0-9]+){0,999}\n?")
# Matches the content types that the table reader handles.
TABLE_CONTENT_TYPES = re.compile(
    r"text/(?!libsvm)|json|parquet|spreadsheet|excel|octet-stream|gzip|zstd"
)
# Matches the start of a JSON object that wraps the rows.
JSON_WRAPPER = re.compile(rb'\A\s*\{\s*"(instances|inputs)"')

# A body and its content type.
EncodedResponse = tuple[Any, str]


@functools.lru_cache(maxsize=32)
def media_type(header: str) -> str:
    """Returns a content type without its parameters."""
    mime_type = header.split(";")[0].strip().lower()
    return ALIASES.get(mime_type, mime_type)


@functools.lru_cache(maxsize=32)
def negotiate(accept: str, supported_types: tuple[str, ...]) -> str:
    """Returns the first type in an Accept header that is supported."""
    for mime_type in map(media_type, accept.split(",")):
        for candidate in supported_types:
            if mime_type in (candidate, candidate.split("/")[0] + "/*", "*/*", ""):
                return candidate
    raise RequestError(406, f"accepted types {accept}: expected {', '.join(supported_types)}")


def read_libsvm(text: str, width: int | None) -> Any:
    """Parses `index:value` rows into a sparse matrix if `width` is known, or else a NaN-filled array."""
    import numpy

    lines = [line.split("#")[0].split() for line in text.splitlines()]
    rows = []
    columns = []
    values = []
    for row, line in enumerate(lines):
        for position, cell in enumerate(line):
            index, colon, value = cell.partition(":")
            if index == "qid" or (position == 0 and not colon):
                # Require a numeric label, or a CSV line would parse as a row without features.
                float(value or index)
                continue
            if not colon or int(index) < 0:
                raise ValueError(f"line {row + 1} has {cell[:40]!r}, expected index:value")
            rows.append(row)
            columns.append(int(index))
            values.append(float(value))

    column_count = max(columns, default=-1) + 1
    if width is not None:
        from scipy.sparse import csr_matrix

        if column_count > width:
            raise RequestError(
                400, f"found the index {column_count - 1}, expected at most {width - 1}"
            )
        return csr_matrix((values, (rows, columns)), shape=(len(lines), width))

    if column_count * len(lines) > MAX_CELLS:
        raise ValueError(
            f"{len(lines)} rows of {column_count} columns are more than {MAX_CELLS} numbers"
        )
    data = numpy.full((len(lines), column_count), numpy.nan)
    data[rows, columns] = values
    return data


def read_table(body: bytes, content_type: str, **options: Any) -> Any:
    """Works like `tables.read`, but also accepts NPY."""
    mime_type = media_type(content_type)
    if mime_type == NPY:
        import numpy

        body = write_json(numpy.atleast_2d(read_rows(body, NPY))).encode()
        content_type = JSON
    elif not TABLE_CONTENT_TYPES.search(mime_type):
        expected = f"{CSV}, {JSON}, {JSON_LINES}, application/x-parquet or {NPY}"
        raise RequestError(415, f"content type {content_type or 'missing'}: expected {expected}")
    return tables.read(body, content_type, **options)


def parse_simple_csv(body: bytes, names: Sequence[str] = ()) -> Any:
    """Quickly parses SageMaker-style CSV with only numbers and commas. Returns None for anything else.

    The first line may be a header with exactly these `names`.
    """
    import numpy

    try:
        if not names and SINGLE_NUMERIC_ROW.fullmatch(body):
            return numpy.array([list(map(float, body.split(b",")))])

        text = body.decode().rstrip()
        lines = text.splitlines()
        data_start = 0
        if names and lines[:1] == [",".join(names)]:
            data_start = len(lines.pop(0))
        elif any(name.strip("0123456789.") == "" for name in names):
            # With numeric column names, a line of numbers could be a header.
            return None

        # Python would read 1_2 as 12, and a quoted comma is not a separator.
        is_ambiguous = text.find("_", data_start) >= 0 or text.find('"', data_start) >= 0
        if is_ambiguous or not lines or not all(map(str.strip, lines)):
            return None

        if len(lines) > LOADTXT_THRESHOLD_ROWS:
            # `loadtxt` gives the same numbers much faster, but rejects empty cells.
            with contextlib.suppress(ValueError):
                return numpy.loadtxt(lines, delimiter=",", comments=None, ndmin=2)
        return numpy.array(
            [[float(it.strip() or "nan") for it in line.split(",")] for line in lines]
        )
    except ValueError:
        return None


def read_numeric_csv(body: bytes, content_type: str, names: Sequence[str]) -> Any:
    """Parses CSV for a model that takes its columns by position, or in the order of `names`."""
    import numpy

    if (simple_rows := parse_simple_csv(body, names)) is not None:
        return simple_rows

    try:
        table = tables.read(body, content_type, rest="number", names=list(names))
    except RequestError as error:
        raise RequestError(400, f"the body is not numeric {CSV}: {error.args[1]}") from None

    data = numpy.array(table.cells, dtype=float)
    index_columns = {it["name"] for it in table.columns if it.get("is_index")} - {*names}
    if names and sorted(it for it in table.names if it not in index_columns) == sorted(names):
        return data[:, list(map(table.names.index, names))]
    if table.layout["has_header"]:
        # With another number of columns, the user's `predict_fn` must be deriving the model's.
        if len(table.names) == len(names) and not all(map(str.isdecimal, table.names)):
            raise RequestError(
                400,
                f"found the columns {format_list(table.names)}, expected {format_list(names)}: "
                "rename them, or remove the names and put the columns in that order",
            )
        tables.notes.append(tables.UNKNOWN_NAMES_NOTE)
    return data


def read_rows(
    body: bytes, content_type: str, width: int | None = None, names: Sequence[str] = ()
) -> Any:
    """Decodes a body to an array. `width` applies to libsvm, and `names` to CSV."""
    import numpy

    mime_type = media_type(content_type)
    if mime_type == CSV:
        return read_numeric_csv(body, content_type, names)

    try:
        if mime_type == JSON:
            data = json.loads(body)
            if isinstance(data, dict):
                data = data.get("instances", data.get("inputs", data))
            return numpy.array(data)
        if mime_type == JSON_LINES:
            return numpy.array([json.loads(line) for line in body.splitlines() if line.strip()])
        if mime_type == NPY:
            return numpy.load(io.BytesIO(body), allow_pickle=False)
        if mime_type == LIBSVM:
            return read_libsvm(body.decode("utf-8-sig"), width)
    except (ValueError, EOFError, RecursionError) as error:
        raise RequestError(400, f"the body is not valid {mime_type}: {error}") from None

    expected = f"{CSV}, {JSON}, {JSON_LINES}, {NPY} or {LIBSVM}"
    raise RequestError(415, f"content type {content_type or 'missing'}: expected {expected}")


def plain(value: Any) -> Any:
    """Converts an array, tensor or DataFrame to lists. Each column keeps its type."""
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
    """Formats a prediction as CSV, with one line per row."""

    def is_sequence(value: object) -> bool:
        return isinstance(value, (list, tuple)) or getattr(value, "ndim", 0) > 0

    def flatten_cells(value: Any) -> list[str]:
        if isinstance(value, dict):
            raise RequestError(
                406,
                f"the prediction has named fields, so it cannot be returned as {CSV}; accept {JSON}",
            )
        if hasattr(value, "detach") or hasattr(value, "iloc"):
            value = plain(value)
        if is_sequence(value):
            return [cell for part in value for cell in flatten_cells(part)]
        return ["" if value is None else str(value)]

    if hasattr(value, "iloc") or hasattr(value, "toarray"):
        value = plain(value)
    if type(value) is list and {*map(type, value)} == {float}:
        # One score per row is the usual case, and needs no quoting.
        return "\n".join(map(str, value)) + "\n"

    text = io.StringIO()
    rows = value if is_sequence(value) else [value]
    csv.writer(text, lineterminator="\n").writerows(map(flatten_cells, rows))
    return text.getvalue()


def write_npy(value: object) -> bytes:
    import numpy

    try:
        data = numpy.asarray(value)
    except ValueError:
        # The rows have different lengths.
        data = numpy.array(value, dtype=object)
    if data.dtype == object and all(isinstance(cell, str) for cell in data.flat):
        # pandas stores strings as objects. NumPy would pickle an object array, and the client would then have to
        # allow pickles.
        data = data.astype(str)

    buffer = io.BytesIO()
    numpy.save(buffer, data)
    return buffer.getvalue()


def write_values(prediction: Any, accept: str) -> EncodedResponse:
    """Encodes a prediction like SageMaker's images, where every value keeps its type."""
    mime_type = negotiate(accept, (JSON, CSV, NPY))
    if hasattr(prediction, "detach"):
        prediction = prediction.tolist()
    return {JSON: write_json, CSV: write_csv, NPY: write_npy}[mime_type](prediction), mime_type


def write_array(prediction: Any, accept: str, separator: str = "\n") -> EncodedResponse:
    """Encodes a prediction as a single-dtype array. In CSV, `separator` joins single-value rows."""
    import numpy

    mime_type = negotiate(accept, (JSON, CSV, NPY))
    if hasattr(prediction, "detach"):
        prediction = prediction.detach().cpu().numpy()

    try:
        data = numpy.asarray(prediction)
        if data.dtype == object:
            # pandas stores strings as objects.
            data = numpy.array(data.tolist())
    except (ValueError, RuntimeError):
        return write_values(prediction, mime_type)

    if mime_type == JSON:
        # For integer lists, `str` produces the same text as the JSON encoder, and is much faster.
        return (str if data.dtype.kind in "iu" else write_json)(data.tolist()), JSON
    if mime_type == NPY:
        return write_npy(data), NPY

    rows = data.reshape(len(data), -1) if data.ndim else data.reshape(1, 1)
    if rows.shape[1] == 1:
        return separator.join(map(str, rows[:, 0].tolist())), CSV
    return "\n".join(",".join(map(str, row)) for row in rows.tolist()), CSV
