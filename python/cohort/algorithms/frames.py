"""Loads files into a pandas DataFrame through Cohort's shared table reader."""

from __future__ import annotations

import bisect
import itertools
import os
import re
import tempfile
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy
import pandas

from .. import table
from ..files import InputError

if TYPE_CHECKING:
    import pyarrow

NUMERIC_TYPES = ("integer", "number", "boolean")
# The Arrow types whose values the table reader leaves unchanged.
PASSTHROUGH_ARROW_TYPES = re.compile(r"int\d+|uint(8|16|32)|float|double")
# Number of Parquet rows sampled to learn how the reader matches and types the columns.
PARQUET_SAMPLE_ROWS = 200
NO_ROWS_MESSAGE = "there are no rows; with ShardedByS3Key, each instance needs a file"


@dataclass
class Frame:
    # A DataFrame whose columns are labeled 0, 1, … and hold floats or strings.
    cells: Any
    layout: dict[str, Any]
    notes: list[str]
    # Maps a row index to its file and line, for error messages.
    place: Callable[[int], str]

    @property
    def columns(self) -> list[dict[str, Any]]:
        return list(self.layout["columns"])

    @property
    def names(self) -> list[str]:
        """The column names, or an empty list if the table has no header."""
        return [column["name"] for column in self.columns if self.layout["has_header"]]


def read(files: Sequence[Path], **options: Any) -> Frame:
    """Reads the files as one table. `options` are passed to `table.read`."""
    options["ragged"] = "fill"
    frame = files and (read_parquet_directly(files, options) or read_via_csv(files, options))
    if not frame or not len(frame.cells):
        raise InputError(NO_ROWS_MESSAGE)
    return frame


def read_via_csv(files: Sequence[Path], options: Mapping[str, Any]) -> Frame:
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "rows.csv")
        result = table.read(files, path, **options)
        if not result.rows:
            return Frame(pandas.DataFrame(), result.layout, result.notes, result.place)

        cells = convert_booleans(read_normalized_csv(path, result), result)
    return Frame(cells, result.layout, result.notes, result.place)


def read_normalized_csv(path: Path, result: table.Table, batch_rows: int | None = None) -> Any:
    """Loads the table reader's output as a DataFrame or, with `batch_rows`, as an iterator of them."""
    return pandas.read_csv(
        path,
        names=range(len(result.columns)),
        dtype={
            index: float if column["type"] in NUMERIC_TYPES[:2] else object
            for index, column in enumerate(result.columns)
        },
        skip_blank_lines=False,
        keep_default_na=False,
        na_values=[""],
        chunksize=batch_rows,
    )


def convert_booleans(cells: pandas.DataFrame, result: table.Table) -> pandas.DataFrame:
    for index, column in enumerate(result.columns):
        if column["type"] == "boolean":
            cells[index] = (cells[index] == "true").astype(float).mask(cells[index].isna())
    return cells


def read_parquet_directly(files: Sequence[Path], options: Mapping[str, Any]) -> Frame | None:
    """Reads numeric Parquet columns without a round trip through text. Other columns use the table reader.

    Returns None if the table reader must handle everything: for other formats, and for numbers that need a
    conversion or a diagnostic.
    """
    with files[0].open("rb") as file:
        if file.read(4) != b"PAR1":
            return None

    import pyarrow
    from pyarrow import parquet

    try:
        schemas = [parquet.read_schema(it) for it in files]
        sample = table.read(files, None, limit=PARQUET_SAMPLE_ROWS, **options)
    except (InputError, OSError, pyarrow.ArrowException):
        return None

    schema = schemas[0]
    # `like` describes the input columns of an existing model, which the table must match.
    model_inputs = options.get("like")
    fields = [it for it in schema if not it.name.startswith("__index_level_")]
    # Leave columns with a unit to the reader, which warns about numbers that lack it.
    unit_columns = (
        {it["name"] for it in model_inputs["layout"]["columns"] if it.get("unit")}
        if model_inputs
        else ()
    )
    numeric_names = [
        field.name
        for field, column in zip(fields, sample.columns)
        if PASSTHROUGH_ARROW_TYPES.fullmatch(str(field.type))
        and column["type"] in NUMERIC_TYPES[:2]
        and not column["is_index"]
    ]
    numeric_names = [name for name in numeric_names if name not in unit_columns]
    schemas_match = all(it.equals(schema) for it in schemas)
    if not (
        numeric_names
        and schemas_match
        and sample.names[: len(fields)] == [it.name for it in fields]
    ):
        return None

    other_names = [name for name in sample.names if name not in numeric_names]
    other_stored_names = [name for name in other_names if name in schema.names]
    try:
        parts = [parquet.ParquetFile(it).read() for it in files]
    except (OSError, pyarrow.ArrowException):
        return None

    arrow_table = pyarrow.concat_tables(parts)
    cells = {name: to_float_series(arrow_table[name]) for name in numeric_names}
    if (other_names and not other_stored_names) or any(
        numpy.isinf(it).any() for it in cells.values()
    ):
        return None

    columns = {it["name"]: it for it in sample.columns}
    # A column that is blank in the sample may have values later on.
    if any(columns[name]["is_blank"] and cells[name].notna().any() for name in numeric_names):
        return None

    notes = sample.notes
    if other_names:
        if model_inputs:
            names = [it["name"] for it in model_inputs["layout"]["columns"]]
            model_inputs = model_inputs | {
                "needed": [
                    index for index in model_inputs["needed"] if names[index] not in numeric_names
                ]
            }
        with tempfile.TemporaryDirectory() as folder:
            # Mirror the original paths, which supply partition columns and appear in messages.
            copies = [Path(folder + os.path.abspath(it)) for it in files]
            root = options.get("root") and Path(folder + os.path.abspath(options["root"]))
            for part, copy in zip(parts, copies):
                copy.parent.mkdir(parents=True, exist_ok=True)
                parquet.write_table(part.select(other_stored_names), copy, compression="none")
            try:
                other_frame = read_via_csv(copies, {**options, "like": model_inputs, "root": root})
            except InputError:
                return None

        if other_frame.names != other_names or len(other_frame.cells) != len(arrow_table):
            return None
        cells |= {name: other_frame.cells[index] for index, name in enumerate(other_names)}
        columns |= dict(zip(other_names, other_frame.columns))
        notes = other_frame.notes

    file_offsets = list(itertools.accumulate(map(len, parts), initial=0))

    def locate_row(row: int) -> str:
        index = bisect.bisect_right(file_offsets, row) - 1
        return f"{sample.places[index]}{row - file_offsets[index] + 1}"

    layout = sample.layout | {"columns": list(columns.values())}
    frame = pandas.DataFrame({index: cells[name] for index, name in enumerate(columns)}, copy=False)
    return Frame(frame, layout, notes, locate_row)


def to_float_series(cells: pyarrow.Array | pyarrow.ChunkedArray) -> pandas.Series:
    # Cast float32 through a string, so that 0.1 stays 0.1 in float64.
    cells = cells.cast("string") if str(cells.type) == "float" else cells
    return pandas.Series(cells.cast("float64", safe=False).to_numpy(), copy=False)
