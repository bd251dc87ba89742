"""A fast path for single-row requests that are *clean*: the table reader would not change them.

Most requests are clean, and the reader takes longer than a small model. This module infers nothing itself; it
reuses the columns that the reader found in an earlier request of the same form.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping, Sequence
from typing import Any

INTEGER_PATTERN = "(?:0|-?[1-9][0-9]{0,14})"
DATE_PATTERN = (
    "(?:19|20)[0-9]{2}-(?:(?:0[1-9]|1[0-2])-(?:0[1-9]|1[0-9]|2[0-8])|(?:0[13-9]|1[0-2])-(?:29|30))"
)
# Only the most common clean formats are covered. Anything else goes to the reader.
CELL_PATTERNS = {
    "integer": INTEGER_PATTERN,
    "number": rf"{INTEGER_PATTERN}(?:\.[0-9]{{1,20}})?|-0\.[0-9]{{1,20}}",
    "boolean": "true|false",
    "date": DATE_PATTERN,
    "timestamp": DATE_PATTERN + " (?:[01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9]",
    "text": r"[\w<>][\w .:/+()&<>=@-]*(?<! )",
}
# Finds likely cell values in a JSON body. The matches are trusted only after they have agreed with the full
# reader's result for a first request.
JSON_VALUE = re.compile(r'(?<=[:,[])( ?(?:"[^",]*"|[-.0-9a-z]+))(?=[]},])')
STRIP_SEPARATORS = str.maketrans("", "", " _-.")


def normalize_name(name: str) -> str:
    return name.translate(STRIP_SEPARATORS).lower()


def split(body: bytes) -> tuple[tuple[str, ...], list[str], bool]:
    """Returns the text around the cells, the raw cells, and whether the body is JSON."""
    text = body.decode("latin-1")
    if text.startswith(("{", "[")):
        parts = JSON_VALUE.split(text)
        return tuple(parts[::2]), [it.lstrip() for it in parts[1::2]], True
    header, newline, line = text.removesuffix("\n").rpartition("\n")
    return (header + newline,), line.removesuffix("\r").split(","), False


def unquote_values(values: Sequence[str]) -> list[str]:
    return ["" if it == "null" else it.strip('"') for it in values]


def cell_pattern(column_type: str, is_json: bool) -> str:
    quote = '"' * (is_json and column_type in ("text", "date", "timestamp"))
    return f"(?:{quote}(?:{CELL_PATTERNS[column_type]}){quote}|{'null' * is_json}),"


class CleanRowMatcher:
    def __init__(self, names: Sequence[str], options: Mapping[str, Any], is_json: bool) -> None:
        """Takes the column names that the reader assigned, and its options, with the model's layout in `like`."""
        layout = options["like"]["layout"]
        types = options.get("types", {})
        columns_by_name = {column["name"]: column for column in layout["columns"]}
        columns = [columns_by_name.get(name, {}) for name in names]
        column_types = [types.get(column.get("name")) or column.get("type") for column in columns]

        # With custom conventions, the reader might parse even clean cells differently or add a note.
        has_default_format = (
            set(options) <= {"like", "types", "asks", "is_lenient"}
            and layout.get("separator", ",") == ","
            and not layout.get("missing")
            and not any(column.get("date_format") for column in columns_by_name.values())
            and not any(
                column.get("unit") == "%" or column.get("decimal") == "," for column in columns
            )
            and not any(column.get("zone") for column in columns)
            and len(names) > 1
            and all(column_types)
        )

        same_type_runs = itertools.groupby(column_types) if has_default_format else ()
        cells = "".join(
            f"(?:{cell_pattern(column_type, is_json)}){{{len(list(run))}}}"
            for column_type, run in same_type_runs
        )
        # `(?!)` never matches, which sends every row to the full reader.
        self.pattern = re.compile(cells or "(?!)", re.ASCII)
        self.is_json = is_json

        # A row containing a column name could be a header.
        self.names = {*columns_by_name, *map(normalize_name, columns_by_name)}
        self.categories = {
            index: {
                "",
                *(text for text in column["categories"] if normalize_name(text) not in self.names),
            }
            for index, column in enumerate(columns)
            if column.get("categories") is not None
        }
        text_indices = (
            index for index, column_type in enumerate(column_types) if column_type == "text"
        )
        self.texts = [index for index in text_indices if index not in self.categories]

    def cells(self, raw_cells: list[str]) -> list[str | None] | None:
        """Returns the parsed cells, or None if the row needs the full reader."""
        cells = unquote_values(raw_cells) if self.is_json else raw_cells
        if not self.pattern.fullmatch(",".join(raw_cells) + ","):
            return None
        # The line could be a `sep=` directive, or have a trailing separator.
        if cells[0].startswith("sep=") or not cells[-1]:
            return None

        for index, categories in self.categories.items():
            if cells[index] not in categories:
                return None
        if not self.names.isdisjoint(
            [*cells, *(normalize_name(cells[index]) for index in self.texts)]
        ):
            return None
        return [it or None for it in cells]
