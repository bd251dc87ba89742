"""Supports flow models (fitted data preparation steps) in the legacy format of release a4043d3.

These models store no table layout, and their query expects cells as the source file spelled them.
"""

import re
from typing import Any

from ... import table

SQL_STRING_PATTERN = "'((?:[^']|'')*)'"
# Matches the start of a cell read in the query, which is wrapped in one `nullif` per missing value marker.
CELL_READ_PATTERN = r"((?:nullif\()*)CASE WHEN starts_with\(cells\[{0}\], .*? ELSE cells\[{0}\] END"


def missing_value_markers(query: str) -> list[str]:
    match = re.search(CELL_READ_PATTERN.format(1), query)
    markers = (
        re.findall(SQL_STRING_PATTERN, query[match.end() :])[: match[1].count("(")] if match else []
    )
    return [it.replace("''", "'") for it in markers]


def describe_column(flow: dict[str, Any], name: str) -> dict[str, Any]:
    required_columns = flow["needed"]
    column = {"name": name, "type": required_columns.get(name, "text")}
    column["decimal"] = "," if name in flow.get("commas", ()) else "."

    if column["type"] in ("date", "timestamp"):
        cell = CELL_READ_PATTERN.format(list(required_columns).index(name) + 1)
        strptime_pattern = (
            rf"try_strptime\({cell}(?:, {SQL_STRING_PATTERN}\))*, (?P<list>\[?)'(?P<format>[^']*)"
        )
        if match := re.search(strptime_pattern, flow["query"]):
            if not match["list"]:
                # The query tries the user's format first, which could misread a normalized date.
                column["type"] = "text"
            elif "/" in match["format"]:
                column["date_format"] = match["format"]

    return column


def reconstruct_inputs(flow: dict[str, Any]) -> dict[str, Any]:
    names = flow["names"]
    required_columns = flow["needed"]
    target = flow["target"]
    layout = {
        # The separator was not stored. With decimal commas, `1.234` meant 1234, as in semicolon-separated files.
        "separator": ";" if flow.get("commas") else ",",
        "has_header": True,
        "missing": missing_value_markers(flow["query"]),
        "columns": [describe_column(flow, name) for name in names],
    }

    label = names.index(target) if target in names and target not in required_columns else None
    return table.inputs(layout, [*map(names.index, required_columns)], label)


def adapt_cells(cells: list[str | None], column_type: str) -> list[str | None]:
    """Adds an exponent to numbers, so that a decimal-comma query does not read the point in 1.234 as a thousands
    separator.
    """
    if column_type != "number":
        return cells
    return [it if it is None or "e" in it.lower() else f"{it}e0" for it in cells]
