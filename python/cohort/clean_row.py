"""Recognises a request with one row in which the reader of tables would change nothing.

Most requests are such, and asking the reader takes longer than a small model does. Nothing is
decided here: the columns are those that the reader has found in an earlier request of this form.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping, Sequence
from typing import Any

WHOLE = "(?:0|-?[1-9][0-9]{0,14})"
DAY = (
    "(?:19|20)[0-9]{2}-(?:(?:0[1-9]|1[0-2])-(?:0[1-9]|1[0-9]|2[0-8])|(?:0[13-9]|1[0-2])-(?:29|30))"
)
# Only the commonest clean cells. The reader gets all others.
CELLS = {
    "integer": WHOLE,
    "number": rf"{WHOLE}(?:\.[0-9]{{1,20}})?|-0\.[0-9]{{1,20}}",
    "boolean": "true|false",
    "date": DAY,
    "timestamp": DAY + " (?:[01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9]",
    "text": r"[\w<>][\w .:/+()&<>=@-]*(?<! )",
}
# A value of JSON. The reader's first answer shows whether these are the cells.
VALUE = re.compile(r'(?<=[:,[])( ?(?:"[^",]*"|[-.0-9a-z]+))(?=[]},])')
SIGNS = str.maketrans("", "", " _-.")


def squeezed(name: str) -> str:
    return name.translate(SIGNS).lower()


def split(body: bytes) -> tuple[tuple[str, ...], list[str], bool]:
    """What stands around the cells, these as they are written, and whether it is JSON."""
    text = body.decode("latin-1")
    if text.startswith(("{", "[")):
        parts = VALUE.split(text)
        return tuple(parts[::2]), [it.lstrip() for it in parts[1::2]], True
    header, end, line = text.removesuffix("\n").rpartition("\n")
    return (header + end,), line.removesuffix("\r").split(","), False


def unquoted(values: Sequence[str]) -> list[str]:
    return ["" if it == "null" else it.strip('"') for it in values]


def pattern(kind: str, is_json: bool) -> str:
    quote = '"' * (is_json and kind in ("text", "date", "timestamp"))
    return f"(?:{quote}(?:{CELLS[kind]}){quote}|{'null' * is_json}),"


class CleanRow:
    def __init__(self, names: Sequence[str], options: Mapping[str, Any], is_json: bool) -> None:
        """`names`: those that the reader has given the cells. `options`: with the model's `like`."""
        layout, types = options["like"]["layout"], options.get("types", {})
        known = {column["name"]: column for column in layout["columns"]}
        columns = [known.get(name, {}) for name in names]
        kinds = [types.get(it.get("name")) or it.get("type") for it in columns]
        # A model with its own conventions may read even such cells otherwise, or with a note.
        is_plain = (
            set(options) <= {"like", "types", "asks", "is_lenient"}
            and layout.get("separator", ",") == ","
            and not layout.get("missing")
            and not any(it.get("date_format") for it in known.values())
            and not any(it.get("unit") == "%" or it.get("decimal") == "," for it in columns)
            and not any(it.get("zone") for it in columns)
            and len(names) > 1
            and all(kinds)
        )
        runs = itertools.groupby(kinds) if is_plain else ()
        cells = "".join(f"(?:{pattern(it, is_json)}){{{len(list(run))}}}" for it, run in runs)
        self.pattern = re.compile(cells or "(?!)", re.ASCII)
        self.is_json = is_json
        # A row with one of these could be a header.
        self.names = {*known, *map(squeezed, known)}
        self.categories = {
            at: {"", *(text for text in it["categories"] if squeezed(text) not in self.names)}
            for at, it in enumerate(columns)
            if it.get("categories") is not None
        }
        texts = (at for at, kind in enumerate(kinds) if kind == "text")
        self.texts = [at for at in texts if at not in self.categories]

    def cells(self, written: list[str]) -> list[str | None] | None:
        """None if the reader has to look at it."""
        cells = unquoted(written) if self.is_json else written
        if not self.pattern.fullmatch(",".join(written) + ","):
            return None
        # These could name a separator, and end with one.
        if cells[0].startswith("sep=") or not cells[-1]:
            return None
        for at, known in self.categories.items():
            if cells[at] not in known:
                return None
        if not self.names.isdisjoint([*cells, *(squeezed(cells[at]) for at in self.texts)]):
            return None
        return [it or None for it in cells]
