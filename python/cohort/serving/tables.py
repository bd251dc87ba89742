"""Parses tabular requests with the shared table reader, and reports its warnings in response headers."""

from __future__ import annotations

import string
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from ..files import InputError

if TYPE_CHECKING:
    from ..table import Table

# The layout of a model's training table, passed to the table reader as `like`. Mirrors the model input description
# in the `sniff` crate.
InputSchema = dict[str, Any]
MAX_HEADER_BYTES = 2000
# The maximum number of unnamed columns for which a layout is synthesized.
MAX_UNNAMED_COLUMNS = 2000
UNKNOWN_NAMES_NOTE = (
    "the model does not recognise the column names in the header, so positions count"
)
# All printable ASCII except `%` is left unescaped.
HEADER_SAFE_CHARS = " " + string.punctuation.replace("%", "")

# The reader's notes and unknown category counts for the current request.
notes: list[str] = []
unknown_categories: dict[str, int] = {}


class RequestError(Exception):
    """A failed request. The arguments are an HTTP status and a message."""


def read(body: bytes, content_type: str, **options: Any) -> Any:
    """Parses a request like `table.parse`, collecting notes and unknown categories for the response headers."""
    from .. import table

    try:
        parsed_table = table.parse(body, content_type, **options)
    except InputError as error:
        raise RequestError(400, str(error)) from None
    if not parsed_table.rows:
        raise RequestError(400, "the request has no rows")

    notes.extend(parsed_table.notes)
    is_unnamed = "like" in options and not options["like"]["layout"]["has_header"]
    if is_unnamed and parsed_table.layout["has_header"] and "exact=1" not in content_type:
        notes.append(UNKNOWN_NAMES_NOTE)
    unknown_categories.update(parsed_table.unknown)
    return parsed_table


def take_headers() -> dict[str, str]:
    """Returns and clears the collected warnings, keyed by their field in the response metadata."""
    if not notes and not unknown_categories:
        return {}

    encoded_notes = quote("; ".join(dict.fromkeys(notes)), HEADER_SAFE_CHARS, errors="replace")
    counts = list[str]()
    if len(encoded_notes) > MAX_HEADER_BYTES:
        encoded_notes = encoded_notes[: MAX_HEADER_BYTES - 3]
        # Do not cut in the middle of a percent-encoded character.
        encoded_notes = encoded_notes.rstrip("%0123456789ABCDEF") + "..."

    for name, count in unknown_categories.items():
        if count:
            counts.append(f"{quote(name, '', errors='replace')}={count}")

    notes.clear()
    unknown_categories.clear()

    headers = {"notes": encoded_notes, "unknown_categories": ", ".join(counts)}
    return {key: text for key, text in headers.items() if text}


def inputs(columns: Sequence[dict[str, Any]], has_header: bool) -> InputSchema:
    """Builds a schema that requires all `columns`, for a model that was saved without one."""
    layout = {"separator": ",", "has_header": has_header, "missing": [], "columns": list(columns)}
    return {"layout": layout, "needed": list(range(len(columns))), "label": None}


def needed_columns(like: InputSchema) -> list[dict[str, Any]]:
    return [like["layout"]["columns"][index] for index in like["needed"]]


def rows(parsed_table: Table, like: InputSchema) -> list[list[Any]]:
    """Returns the cells that the model needs from each row of a table parsed with its schema."""
    positions = {name: index for index, name in enumerate(parsed_table.names)}
    indices = [positions[column["name"]] for column in needed_columns(like)]
    return [[row[index] for index in indices] for row in parsed_table.cells]


def columns(parsed_table: Table, like: InputSchema) -> list[list[Any]]:
    """Returns the cells that the model needs, grouped by column."""
    return list(map(list, zip(*rows(parsed_table, like))))  # noqa: B905
