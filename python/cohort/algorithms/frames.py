"""Puts the rows of the one reader into a table of pandas."""

from __future__ import annotations

import bisect
import itertools
import os
import re
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy
import pandas

from .. import table
from ..files import Refusal

NUMERIC = ("integer", "number", "boolean")
# The types of pyarrow whose values the reader gives as they are.
STORED_NUMBERS = re.compile(r"int\d+|uint(8|16|32)|float|double")
# So many rows of Parquet show how the reader matches and types the columns.
FIRST_ROWS = 200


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
    options["ragged"] = "fill"
    found = files and (of_parquet(files, options) or of_reader(files, options))
    if not found or not len(found.cells):
        raise Refusal("there are no rows; with ShardedByS3Key, each instance needs a file")
    return found


def of_reader(files: Sequence[Path], options: Mapping[str, Any]) -> Frame:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "rows.csv")
        found = table.read(files, path, **options)
        if not found.rows:
            return Frame(pandas.DataFrame(), found.layout, found.notes, found.place)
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


def of_parquet(files: Sequence[Path], options: Mapping[str, Any]) -> Frame | None:
    """Spares stored numbers the way through text. The reader gets the other columns.

    None if it has to see all: for other files, and for numbers that need a conversion or a message.
    """
    with files[0].open("rb") as file:
        if file.read(4) != b"PAR1":
            return None
    import pyarrow
    from pyarrow import parquet

    try:
        stored = [parquet.read_schema(it) for it in files]
        first = table.read(files, None, limit=FIRST_ROWS, **options)
    except (Refusal, OSError, pyarrow.ArrowException):
        return None
    schema, like = stored[0], options.get("like")
    fields = [it for it in schema if not it.name.startswith("__index_level_")]
    # The reader remarks on numbers that lack the model's unit.
    amounts = {it["name"] for it in like["layout"]["columns"] if it.get("unit")} if like else ()
    numbers = [
        field.name
        for field, column in zip(fields, first.columns)
        if STORED_NUMBERS.fullmatch(str(field.type))
        and column["type"] in NUMERIC[:2]
        and not column["is_index"]
    ]
    numbers = [name for name in numbers if name not in amounts]
    is_alike = all(it.equals(schema) for it in stored)
    if not (numbers and is_alike and first.names[: len(fields)] == [it.name for it in fields]):
        return None
    rest = [name for name in first.names if name not in numbers]
    own = [name for name in rest if name in schema.names]
    try:
        parts = [parquet.ParquetFile(it).read() for it in files]
    except (OSError, pyarrow.ArrowException):
        return None
    whole = pyarrow.concat_tables(parts)
    cells = {name: floats(whole[name]) for name in numbers}
    if (rest and not own) or any(numpy.isinf(it).any() for it in cells.values()):
        return None
    columns = {it["name"]: it for it in first.columns}
    # Later rows may have the first value.
    if any(columns[name]["is_blank"] and cells[name].notna().any() for name in numbers):
        return None
    notes = first.notes
    if rest:
        if like:
            names = [it["name"] for it in like["layout"]["columns"]]
            like = like | {"needed": [at for at in like["needed"] if names[at] not in numbers]}
        with tempfile.TemporaryDirectory() as folder:
            # With the same paths, for the folders that are columns and for messages.
            copies = [Path(folder + os.path.abspath(it)) for it in files]
            root = options.get("root") and Path(folder + os.path.abspath(options["root"]))
            for part, copy in zip(parts, copies):
                copy.parent.mkdir(parents=True, exist_ok=True)
                parquet.write_table(part.select(own), copy, compression="none")
            try:
                other = of_reader(copies, {**options, "like": like, "root": root})
            except Refusal:
                return None
        if other.names != rest or len(other.cells) != len(whole):
            return None
        cells |= {name: other.cells[at] for at, name in enumerate(rest)}
        columns |= dict(zip(rest, other.columns))
        notes = other.notes
    starts = list(itertools.accumulate(map(len, parts), initial=0))

    def place(row: int) -> str:
        at = bisect.bisect_right(starts, row) - 1
        return f"{first.places[at]}{row - starts[at] + 1}"

    layout = first.layout | {"columns": list(columns.values())}
    frame = pandas.DataFrame({at: cells[name] for at, name in enumerate(columns)}, copy=False)
    return Frame(frame, layout, notes, place)


def floats(cells: Any) -> Any:
    # Through its text, 0.1 of 32 bits stays 0.1.
    cells = cells.cast("string") if str(cells.type) == "float" else cells
    return pandas.Series(cells.cast("float64", safe=False).to_numpy(), copy=False)
