"""Reads the table in a request with the one reader, and tells the caller what it has noticed."""

from __future__ import annotations

import string
from collections.abc import Sequence
from typing import Any
from urllib.parse import quote

from ..files import Refusal

# What a model remembers of its table: `Inputs` of the crate `sniff`.
Inputs = dict[str, Any]
HEADER_BYTES_MAX = 2000
# The most columns without names for which a layout is made up.
UNNAMED_MAX = 2000
UNKNOWN_NAMES = "the model does not know the names in the header, so positions count"
# All printable ASCII but `%`.
PLAIN = " " + string.punctuation.replace("%", "")

# The notes and the unknown categories of the request that is being read.
notes: list[str] = []
unknown: dict[str, int] = {}


class Refused(Exception):
    """A mistake of the caller: an HTTP status and a text."""


def read(body: bytes, content_type: str, **options: Any) -> Any:
    """As `table.parse`. Its notes and unknown categories become headers of the answer."""
    from .. import table

    try:
        found = table.parse(body, content_type, **options)
    except Refusal as refusal:
        raise Refused(400, str(refusal)) from None
    if not found.rows:
        raise Refused(400, "the request has no rows")
    notes.extend(found.notes)
    is_unnamed = "like" in options and not options["like"]["layout"]["has_header"]
    if is_unnamed and found.layout["has_header"] and "exact=1" not in content_type:
        notes.append(UNKNOWN_NAMES)
    unknown.update(found.unknown)
    return found


def take_headers() -> dict[str, str]:
    """Those for what was noticed since the last call, by their keys in the head of a reply."""
    if not notes and not unknown:
        return {}
    said, counts = quote("; ".join(dict.fromkeys(notes)), PLAIN, errors="replace"), list[str]()
    if len(said) > HEADER_BYTES_MAX:
        said = said[: HEADER_BYTES_MAX - 3]
        # Not within an encoded letter.
        said = said.rstrip("%0123456789ABCDEF") + "..."
    for name, count in unknown.items():
        if count:
            counts.append(f"{quote(name, '', errors='replace')}={count}")
    notes.clear()
    unknown.clear()
    found = {"notes": said, "unknown_categories": ", ".join(counts)}
    return {key: text for key, text in found.items() if text}


def inputs(columns: Sequence[dict[str, Any]], has_header: bool) -> Inputs:
    """For a model that was stored without them, and needs all these columns."""
    layout = {"separator": ",", "has_header": has_header, "missing": [], "columns": list(columns)}
    return {"layout": layout, "needed": list(range(len(columns))), "label": None}


def needed(like: Inputs) -> list[dict[str, Any]]:
    return [like["layout"]["columns"][at] for at in like["needed"]]


def rows(found: Any, like: Inputs) -> list[list[Any]]:
    """The needed cells of each row, of a table that was read `like` a model's."""
    places = {name: at for at, name in enumerate(found.names)}
    wanted = [places[column["name"]] for column in needed(like)]
    return [[row[at] for at in wanted] for row in found.cells]


def columns(found: Any, like: Inputs) -> list[list[Any]]:
    """The same by column."""
    return list(map(list, zip(*rows(found, like))))  # noqa: B905
