"""Puts the rows of the one reader into a table of pandas."""

from __future__ import annotations

import tempfile
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pandas

from .. import table
from ..files import Refusal

NUMERIC = ("integer", "number", "boolean")


@dataclass
class Frame:
    # Its columns are 0, 1, …, each with floats or with texts.
    cells: Any
    layout: dict[str, Any]
    notes: list[str]
    # The file and the line of a row.
    place: Callable[[int], str]

    @property
    def columns(self) -> list[dict[str, Any]]:
        return list(self.layout["columns"])

    @property
    def names(self) -> list[str]:
        """Empty without a header."""
        return [column["name"] for column in self.columns if self.layout["has_header"]]


def read(files: Sequence[Path], **options: Any) -> Frame:
    """`options`: those of `table.read`."""
    if not files:
        raise Refusal("there are no rows; with ShardedByS3Key, each instance needs a file")
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "rows.csv")
        found = table.read(files, path, ragged="fill", **options)
        if not found.rows:
            raise Refusal("there are no rows; with ShardedByS3Key, each instance needs a file")
        kinds = [column["type"] for column in found.columns]
        cells = pandas.read_csv(
            path,
            names=range(len(kinds)),
            dtype={at: float if it in NUMERIC[:2] else object for at, it in enumerate(kinds)},
            skip_blank_lines=False,
            keep_default_na=False,
            na_values=[""],
        )
    for at in (at for at, kind in enumerate(kinds) if kind == "boolean"):
        cells[at] = (cells[at] == "true").astype(float).mask(cells[at].isna())
    return Frame(cells, found.layout, found.notes, found.place)
