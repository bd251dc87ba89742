"""The model of a flow that release a4043d3 has stored. It has no layout, and its query reads texts
as the source had them."""

import re
from typing import Any

from ... import table

# Its query names the user's words for a missing value after each trimmed cell.
WORDS = re.compile(r" ELSE cells\[1\] END((?:, '(?:[^']|'')*'\))*)")


def inputs(flow: dict[str, Any]) -> dict[str, Any]:
    names, needed, target = flow["names"], flow["needed"], flow["target"]
    # Only the query knows the forms of other dates.
    kept = ("date", "timestamp") if "try_strptime(" in flow["query"] else ()
    columns = []
    for name in names:
        kind, decimal = needed.get(name, "text"), "," if name in flow.get("commas", ()) else "."
        columns.append({"name": name, "type": "text" if kind in kept else kind, "decimal": decimal})
    found = WORDS.search(flow["query"])
    words = re.findall("'((?:[^']|'')*)'", found[1] if found else "")
    layout = {"columns": columns, "missing": [it.replace("''", "'") for it in words]}
    label = names.index(target) if target in names and target not in needed else None
    return table.inputs(layout, [*map(names.index, needed)], label)


def for_query(cells: list[str | None], kind: str) -> list[str | None]:
    """With decimal commas, it would take the point of a clean 1.234 for one between thousands."""
    if kind != "number":
        return cells
    return [it if it is None or "e" in it.lower() else f"{it}e0" for it in cells]
