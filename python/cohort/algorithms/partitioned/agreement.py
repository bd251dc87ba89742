"""Checks that parsing a table in partitions gave the same result as parsing it whole would.

The table reader infers types, headers and footers from all the rows that it sees. These checks raise
`NeedsWholeTable` wherever the rows of other partitions could have changed its decision.
"""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Iterable, Sequence
from typing import Any

from ...files import InputError, format_value
from .partitions import ParsedBatch

# This follows `tally.rs` in store/table-reader.
MAX_MERGED_SPELLINGS = 1000

LINE_NUMBER = re.compile(r"\b(line|row) (\d+)")
QUOTED_VALUE = re.compile(r"`[^`]*`")


class NeedsWholeTable(InputError):
    """The partitions cannot be parsed independently."""


def check_cut(batch: ParsedBatch) -> None:
    """Rejects a batch in which the reader made a decision that concerns the whole file."""
    if not batch.cut_from:
        return

    for note in batch.frame.notes:
        wording = QUOTED_VALUE.sub("", note)
        line = LINE_NUMBER.search(wording)
        is_about_header = "header again" in wording or (line and int(line[2]) <= batch.header_lines)
        if re.search("skipped|a quote|UTF-8", wording) and not is_about_header:
            raise NeedsWholeTable(
                f"{batch.cut_from.name} has a footer, a stray quote or text that is not UTF-8"
            )


def check_spellings(name: str, texts: Iterable[str]) -> None:
    """Rejects a column in which the reader might replace a rare spelling with the common one."""
    spellings = sorted(set(texts))
    if len(spellings) > MAX_MERGED_SPELLINGS:
        return

    first_spellings: dict[str, str] = {}
    for text in spellings:
        key = " ".join(unicodedata.normalize("NFKC", text).split())
        first = first_spellings.setdefault(key.lower() if len(key) > 2 else key, text)
        if first != text:
            raise NeedsWholeTable(
                f"column {format_value(name)} has both {format_value(first)} and {format_value(text)}"
            )


def merge_layouts(layouts: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Returns the table's layout, given the layouts of its batches in order."""
    structures = {
        (layout["has_header"], layout["separator"], *(it["name"] for it in layout["columns"]))
        for layout in layouts
    }
    if len(structures) > 1:
        raise NeedsWholeTable("its parts have different columns, headers or separators")

    columns = [
        merge_column([layout["columns"][index] for layout in layouts])
        for index in range(len(layouts[0]["columns"]))
    ]
    return layouts[0] | {"columns": columns}


def merge_column(views: Sequence[dict[str, Any]]) -> dict[str, Any]:
    views = [view for view in views if not view["is_blank"]] or views
    if any(view["type"] in ("integer", "number") for view in views):
        # Cells such as `NA` are text on their own, but missing values in a column of numbers.
        views = [view for view in views if not view.get("is_all_missing")]

    types = {view["type"] for view in views}
    if types == {"integer", "number"}:
        types = {"number"}
    decimal_marks = {view["decimal"] for view in views} - {None}
    formats = {(view["date_format"], view["unit"], view["zone"]) for view in views}

    is_mixed = any(view["usual"] for view in views)
    if is_mixed or max(len(types), len(decimal_marks), len(formats)) > 1:
        name = format_value(views[0]["name"])
        raise NeedsWholeTable(f"the type or format of column {name} varies between rows")

    column = views[0] | {"type": types.pop(), "decimal": next(iter(decimal_marks), None)}
    column.pop("is_all_missing", None)
    return column
