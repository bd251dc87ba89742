"""Parses request and response bodies into records. An unreadable body raises ValueError."""

import ast
import base64
import codecs
import io
import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import cache, partial
from typing import Any

import jmespath
import numpy as np

from .. import table as reader
from ..files import InputError, format_value
from .tables import Cell

# A row's values, by name or by position.
Row = dict[str, Cell] | list[Cell]
# The JSON keys that conventionally hold a batch of rows, and those that hold a single row.
BATCH_KEYS = ("instances", "predictions", "dataframe_records", "inputs", "outputs", "data")
SINGLE_ROW_KEYS = ("features", "values")
NPY_MAGIC = b"\x93NUMPY"
CELL_TYPES = {str, type(None)}
SCALAR_TYPES = {*CELL_TYPES, int, float, bool}
# Fast path: a single row of words and numbers, which only needs splitting at its commas.
SIMPLE_CSV_ROW = re.compile(rb"[\w.+-]+(?:(?:,| +)[\w.+-]+)*\r?\n?")
# Every body can produce different notes, so their number is capped.
MAX_NOTES = 6

# The table reader's notes since the job started, as an ordered set.
notes: dict[str, None] = {}


def parse(body: bytes, content_type: str) -> Any:
    """Parses a CSV, JSON, JSON Lines or NPY body.

    CSV and JSON Lines become lists of rows.
    """
    media_type, _, parameters = content_type.partition(";")
    if SIMPLE_CSV_ROW.fullmatch(body) and not re.search("json|libsvm|header", content_type):
        return [body.decode().rstrip().split(",")]

    try:
        if body.startswith(NPY_MAGIC):
            return np.load(io.BytesIO(body), allow_pickle=False).astype(str).tolist()
    except (ValueError, EOFError, MemoryError):
        raise ValueError("it is not CSV, JSON or NPY") from None

    if is_json(body, media_type):
        try:
            return parse_json(body.decode("utf-8-sig"), media_type.strip())
        except (ValueError, RecursionError):
            if "csv" not in media_type:
                raise ValueError("it is not valid JSON") from None

    if "libsvm" in media_type:
        raise ValueError("it is not CSV, JSON or NPY")
    try:
        table = parse_csv(body, f"text/csv;{parameters}")
    except InputError as error:
        raise ValueError(f"it is not CSV, JSON or NPY: {error}") from None

    for note in table.notes if len(notes) < MAX_NOTES else ():
        notes[f"In a response or a label: {note}"] = None
    rows = [[it or "" for it in row] for row in table.cells if row != [None]]
    has_header = table.layout["has_header"]
    return [dict(zip(table.names, row, strict=True)) for row in rows] if has_header else rows


def parse_csv(body: bytes, content_type: str) -> reader.Table:
    """Parses a CSV body.

    Class names can contain any character, so a semicolon or tab counts as the separator only if it yields a numeric
    column.
    """
    read = partial(reader.parse, body, content_type, is_lenient=True, ragged="fill", skip=0)
    if b";" in body or b"\t" in body:
        with suppress(InputError):
            table = read()
            separator = table.layout["separator"]
            column_types = [it["type"] for it in table.columns]
            if separator in ";\t" and len(column_types) > 1 and "number" in column_types:
                table.notes.append(f"{separator!r} is used as the separator")
                return table

    table = read(separator=",", rest="text")
    # In a single column, an apparent header may be a class name followed by its score.
    is_header_uncertain = len(table.names) == 1 or any("header" in it for it in table.notes)
    if table.layout["has_header"] and is_header_uncertain:
        return read(separator=",", rest="text", header=False)
    return table


def is_json(body: bytes, content_type: str) -> bool:
    return "json" in content_type or body.removeprefix(codecs.BOM_UTF8).lstrip()[:1] in (b"{", b"[")


def is_nested(cell: Cell) -> bool:
    """Returns whether a cell from the table reader holds a JSON object or array."""
    return cell is not None and cell[:1] + cell[-1:] in ("{}", "[]")


def parse_json(text: str, content_type: str) -> Any:
    try:
        if not content_type.endswith(("lines", "jsonl")):
            return json.loads(text)
    except ValueError:
        pass
    return [json.loads(line) for line in text.split("\n") if line.strip()]


def extract_body(part: object) -> tuple[bytes, str]:
    """Returns the bytes and content type of one part of a captured record, such as `endpointInput`."""
    if not isinstance(part, dict) or part.get("data") is None:
        raise ValueError("it was not captured")
    data = part["data"]
    encoding = str(part.get("encoding", "")).lower()
    if not isinstance(data, str):
        return json.dumps(data).encode(), "application/json"

    content_type = str(part.get("observedContentType") or encoding).lower()
    if encoding != "base64":
        return data.encode(errors="replace"), content_type
    try:
        return base64.b64decode(data, validate=True), content_type
    except ValueError:
        raise ValueError("it is not valid Base64") from None


def decode(part: object) -> Any:
    return parse(*extract_body(part))


def split_records(document: Any) -> list[Any]:
    """Splits a request into one record per row."""
    if isinstance(document, dict):
        table = document.get("dataframe_split", document)
        if isinstance(table, dict) and isinstance(table.get("columns"), list) and "data" in table:
            try:
                return [dict(zip(table["columns"], it, strict=True)) for it in table["data"]]
            except (TypeError, ValueError):
                raise ValueError("its `data` does not match its `columns`") from None

        for key in BATCH_KEYS:
            if isinstance(items := document.get(key), list):
                all_strings = key != "data" and all(isinstance(it, str) for it in items)
                return items if all_strings or key == "predictions" else split_records(items)

        items = next(iter(document.values())) if len(document) == 1 else None
        if items and isinstance(items, list) and all(isinstance(it, dict) for it in items):
            return items

    if isinstance(document, list) and all(isinstance(it, list | dict) for it in document):
        return document
    return [document]


def split_responses(document: Any, row_count: int) -> list[Any]:
    """Splits a response into one item for each row of the request."""
    responses = split_records(document)
    field_lists = (
        {k: v for k, v in document.items() if k != "labels"} if isinstance(document, dict) else {}
    )
    if (
        responses == [document]
        and row_count > 1
        and field_lists
        and all(isinstance(it, list) and len(it) == row_count for it in field_lists.values())
    ):
        # SageMaker's LightGBM and CatBoost images respond with one list per field.
        responses = [
            dict(zip(field_lists, it, strict=True))
            for it in zip(*field_lists.values(), strict=True)
        ]
    elif len(responses) == 1 and row_count > 1:
        # All predictions are on one line or in one list.
        responses = responses[0] if isinstance(responses[0], list) else split_records(responses[0])
    elif row_count == 1 and len(responses) > 1:
        responses = [responses]

    if len(responses) != row_count:
        raise ValueError("it does not have one value for each row of the request")
    return responses


def to_cell(value: object) -> Cell:
    if value is None or isinstance(value, str):
        return value
    return str(value).lower() if isinstance(value, bool) else str(value)


def iter_leaves(
    value: object, path: str, convert: Callable[[Any], Cell] = to_cell
) -> Iterator[tuple[str, Cell]]:
    if isinstance(value, dict):
        for key, item in value.items():
            yield from iter_leaves(item, f"{path}.{key}" if path else str(key), convert)
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from iter_leaves(item, f"{path}[{index}]", convert)
    else:
        yield path, convert(value)


def flatten(record: Any, keeps_types: bool = False) -> Row:
    """Flattens a nested record into a row. Values become strings unless `keeps_types` is set."""
    while isinstance(record, dict) and len(record) == 1:
        ((key, inner_value),) = record.items()
        if key not in (*SINGLE_ROW_KEYS, "data") or not isinstance(inner_value, list | dict):
            break
        record = inner_value

    allowed_types, convert = (SCALAR_TYPES, lambda it: it) if keeps_types else (CELL_TYPES, to_cell)
    if isinstance(record, dict):
        is_flat = allowed_types.issuperset(map(type, record.values()))
        return record if is_flat else dict(iter_leaves(record, "", convert))
    if isinstance(record, list) and allowed_types.issuperset(map(type, record)):
        return record
    return [value for _, value in iter_leaves(record, "", convert)]


@cache
def compile_path(path: str) -> Any:
    try:
        return jmespath.compile(path.removeprefix("$").removeprefix("."))
    except ValueError:
        raise InputError(
            f"{format_value(path)} is not an index, a name or a JMESPath expression"
        ) from None


def select_attribute(record: Any, attribute: str | int) -> Any:
    """Returns the part of a record that an index, a name or a path selects, or None."""
    # Drop the path up to `[*]`, which selects the records themselves.
    path = str(attribute).split("[*]", 1)[-1]
    if isinstance(record, dict) and path in record:
        return record[path]
    if not path or path in BATCH_KEYS:
        return record

    if path.removeprefix("_c").isdecimal():
        items = list(record.values()) if isinstance(record, dict) else record
        items = items if isinstance(items, list) else [items]
        index = int(path.removeprefix("_c"))
        return parse_list_cell(items[index]) if index < len(items) else None
    return compile_path(path).search(record)


def parse_list_cell(value: object) -> Any:
    """Parses a CSV cell that holds a list, such as class probabilities. Other values are unchanged."""
    try:
        return ast.literal_eval(value) if isinstance(value, str) and value[:1] == "[" else value
    except (ValueError, SyntaxError):
        return value
