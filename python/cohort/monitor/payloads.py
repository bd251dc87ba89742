"""The records in JSON, and the answers of models. A body that cannot be read raises ValueError."""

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
from ..files import Refusal, shown
from .tables import Cell

# Values with names, or in order.
Row = dict[str, Cell] | list[Cell]
# The keys under which programs send several rows, and one row.
MANY = ("instances", "predictions", "dataframe_records", "inputs", "outputs", "data")
ONE = ("features", "values")
NPY = b"\x93NUMPY"
CELL_TYPES = {str, type(None)}
SCALARS = {*CELL_TYPES, int, float, bool}
# One row of words and numbers, which the reader would only cut at its commas.
PLAIN = re.compile(rb"[\w.+-]+(?:(?:,| +)[\w.+-]+)*\r?\n?")
# Each body can have other notes.
MOST_NOTES = 6

# What the reader has remarked since a job has begun.
notes: dict[str, None] = {}


def parse(body: bytes, content_type: str) -> Any:
    """The document that a program has written.

    CSV and JSON Lines become lists of rows.
    """
    kind, _, parameters = content_type.partition(";")
    if PLAIN.fullmatch(body) and not re.search("json|libsvm|header", content_type):
        return [body.decode().rstrip().split(",")]
    try:
        if body.startswith(NPY):
            return np.load(io.BytesIO(body), allow_pickle=False).astype(str).tolist()
    except (ValueError, EOFError, MemoryError):
        raise ValueError("it is not CSV, JSON or NPY") from None
    if is_json(body, kind):
        try:
            return parse_json(body.decode("utf-8-sig"), kind.strip())
        except (ValueError, RecursionError):
            if "csv" not in kind:
                raise ValueError("it is not valid JSON") from None
    if "libsvm" in kind:
        raise ValueError("it is not CSV, JSON or NPY")
    try:
        found = table_of(body, f"text/csv;{parameters}")
    except Refusal as refusal:
        raise ValueError(f"it is not CSV, JSON or NPY: {refusal}") from None
    for note in found.notes if len(notes) < MOST_NOTES else ():
        notes[f"In an answer or a label: {note}"] = None
    rows = [[it or "" for it in row] for row in found.cells if row != [None]]
    is_named = found.layout["has_header"]
    return [dict(zip(found.names, row, strict=True)) for row in rows] if is_named else rows


def table_of(body: bytes, content_type: str) -> reader.Table:
    """Classes are the user's texts, and can have any sign. So only numbers show a table's form."""
    read = partial(reader.parse, body, content_type, is_lenient=True, ragged="fill", skip=0)
    if b";" in body or b"\t" in body:
        with suppress(Refusal):
            found = read()
            separator, kinds = found.layout["separator"], [it["type"] for it in found.columns]
            if separator in ";\t" and len(kinds) > 1 and "number" in kinds:
                found.notes.append(f"{separator!r} is taken as the separator")
                return found
    found = read(separator=",", rest="text")
    # In one column, a class can stand above its score.
    is_doubtful = len(found.names) == 1 or any("header" in it for it in found.notes)
    if found.layout["has_header"] and is_doubtful:
        return read(separator=",", rest="text", header=False)
    return found


def is_json(body: bytes, content_type: str) -> bool:
    return "json" in content_type or body.removeprefix(codecs.BOM_UTF8).lstrip()[:1] in (b"{", b"[")


def is_nested(cell: Cell) -> bool:
    """Whether a cell that the reader has given was an object or a list of JSON."""
    return cell is not None and cell[:1] + cell[-1:] in ("{}", "[]")


def parse_json(text: str, content_type: str) -> Any:
    try:
        if not content_type.endswith(("lines", "jsonl")):
            return json.loads(text)
    except ValueError:
        pass
    return [json.loads(line) for line in text.split("\n") if line.strip()]


def body_of(part: Any) -> tuple[bytes, str]:
    """The bytes and the content type of a part of a captured record, such as `endpointInput`."""
    if not isinstance(part, dict) or part.get("data") is None:
        raise ValueError("it was not captured")
    data, encoding = part["data"], str(part.get("encoding", "")).lower()
    if not isinstance(data, str):
        return json.dumps(data).encode(), "application/json"
    content_type = str(part.get("observedContentType") or encoding).lower()
    if encoding != "base64":
        return data.encode(errors="replace"), content_type
    try:
        return base64.b64decode(data, validate=True), content_type
    except ValueError:
        raise ValueError("it is not valid Base64") from None


def decode(part: Any) -> Any:
    return parse(*body_of(part))


def records(document: Any) -> list[Any]:
    """One item for each row of a request."""
    if isinstance(document, dict):
        table = document.get("dataframe_split", document)
        if isinstance(table, dict) and isinstance(table.get("columns"), list) and "data" in table:
            try:
                return [dict(zip(table["columns"], it, strict=True)) for it in table["data"]]
            except (TypeError, ValueError):
                raise ValueError("its `data` do not fit its `columns`") from None
        for key in MANY:
            if isinstance(items := document.get(key), list):
                is_texts = key != "data" and all(isinstance(it, str) for it in items)
                return items if is_texts or key == "predictions" else records(items)
        items = next(iter(document.values())) if len(document) == 1 else None
        if items and isinstance(items, list) and all(isinstance(it, dict) for it in items):
            return items
    if isinstance(document, list) and all(isinstance(it, list | dict) for it in document):
        return document
    return [document]


def answers(document: Any, rows: int) -> list[Any]:
    """One item for each of the `rows` rows that a request had."""
    found = records(document)
    lists = (
        {k: v for k, v in document.items() if k != "labels"} if isinstance(document, dict) else {}
    )
    if (
        found == [document]
        and rows > 1
        and lists
        and all(isinstance(it, list) and len(it) == rows for it in lists.values())
    ):
        # A list for each field, as SageMaker's images of LightGBM and CatBoost answer.
        found = [dict(zip(lists, it, strict=True)) for it in zip(*lists.values(), strict=True)]
    elif len(found) == 1 and rows > 1:
        # All in one line, or in one list.
        found = found[0] if isinstance(found[0], list) else records(found[0])
    elif rows == 1 and len(found) > 1:
        found = [found]
    if len(found) != rows:
        raise ValueError("it does not have one value for each row of the request")
    return found


def cell(value: Any) -> Cell:
    if value is None or isinstance(value, str):
        return value
    return str(value).lower() if isinstance(value, bool) else str(value)


def leaves(
    value: Any, path: str, convert: Callable[[Any], Cell] = cell
) -> Iterator[tuple[str, Cell]]:
    if isinstance(value, dict):
        for key, item in value.items():
            yield from leaves(item, f"{path}.{key}" if path else str(key), convert)
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from leaves(item, f"{path}[{index}]", convert)
    else:
        yield path, convert(value)


def flatten(record: Any, keeps_types: bool = False) -> Row:
    """`keeps_types`: the values of JSON do not become texts."""
    while isinstance(record, dict) and len(record) == 1:
        ((key, inner),) = record.items()
        if key not in (*ONE, "data") or not isinstance(inner, list | dict):
            break
        record = inner
    kept, convert = (SCALARS, lambda it: it) if keeps_types else (CELL_TYPES, cell)
    if isinstance(record, dict):
        is_flat = kept.issuperset(map(type, record.values()))
        return record if is_flat else dict(leaves(record, "", convert))
    if isinstance(record, list) and kept.issuperset(map(type, record)):
        return record
    return [value for _, value in leaves(record, "", convert)]


@cache
def expression(path: str) -> Any:
    try:
        return jmespath.compile(path.removeprefix("$").removeprefix("."))
    except ValueError:
        raise Refusal(f"{shown(path)} is not an index, a name or a JMESPath expression") from None


def pick(record: Any, attribute: str | int) -> Any:
    """The part of a record that an index, a name or a path selects, or None."""
    # Up to `[*]`, a path selects the records.
    path = str(attribute).split("[*]", 1)[-1]
    if isinstance(record, dict) and path in record:
        return record[path]
    if not path or path in MANY:
        return record
    if path.removeprefix("_c").isdecimal():
        items = list(record.values()) if isinstance(record, dict) else record
        items, index = items if isinstance(items, list) else [items], int(path.removeprefix("_c"))
        return unquoted(items[index]) if index < len(items) else None
    return expression(path).search(record)


def unquoted(value: Any) -> Any:
    """A cell of CSV can hold a list, such as the probabilities of all classes."""
    try:
        return ast.literal_eval(value) if isinstance(value, str) and value[:1] == "[" else value
    except (ValueError, SyntaxError):
        return value
