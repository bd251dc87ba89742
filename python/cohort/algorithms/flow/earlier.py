"""The model of a flow that release a4043d3 has stored. It has no layout, and its query reads texts
as the source had them."""

import re
from typing import Any

from ... import table

TEXT = "'((?:[^']|'')*)'"
# How its query begins to read a cell. A `nullif` around that has each word for a missing value.
CELL = r"((?:nullif\()*)CASE WHEN starts_with\(cells\[{0}\], .*? ELSE cells\[{0}\] END"


def missing_words(query: str) -> list[str]:
    found = re.search(CELL.format(1), query)
    words = re.findall(TEXT, query[found.end() :])[: found[1].count("(")] if found else []
    return [it.replace("''", "'") for it in words]


def described(flow: dict[str, Any], name: str) -> dict[str, Any]:
    needed = flow["needed"]
    column = {"name": name, "type": needed.get(name, "text")}
    column["decimal"] = "," if name in flow.get("commas", ()) else "."
    if column["type"] in ("date", "timestamp"):
        cell = CELL.format(list(needed).index(name) + 1)
        parsed = rf"try_strptime\({cell}(?:, {TEXT}\))*, (?P<list>\[?)'(?P<format>[^']*)"
        if found := re.search(parsed, flow["query"]):
            if not found["list"]:
                # The user's own format is tried first, and could misread a clean date.
                column["type"] = "text"
            elif "/" in found["format"]:
                column["date_format"] = found["format"]
    return column


def inputs(flow: dict[str, Any]) -> dict[str, Any]:
    names, needed, target = flow["names"], flow["needed"], flow["target"]
    layout = {
        # It was not stored. With decimal commas, `1.234` was 1234 between semicolons.
        "separator": ";" if flow.get("commas") else ",",
        "has_header": True,
        "missing": missing_words(flow["query"]),
        "columns": [described(flow, name) for name in names],
    }
    label = names.index(target) if target in names and target not in needed else None
    return table.inputs(layout, [*map(names.index, needed)], label)


def for_query(cells: list[str | None], kind: str) -> list[str | None]:
    """With decimal commas, it would take the point of a clean 1.234 for one between thousands."""
    if kind != "number":
        return cells
    return [it if it is None or "e" in it.lower() else f"{it}e0" for it in cells]
