"""Parses an instance's share of a table, and keeps the cells on disk until they can be encoded."""

from __future__ import annotations

import json
import pickle
import re
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy
import pandas

from ... import table
from ...files import InputError
from .. import frames, tables
from ..frames import NUMERIC_TYPES, Frame
from . import agreement, totals
from .agreement import LINE_NUMBER, QUOTED_VALUE, NeedsWholeTable
from .group import InstanceGroup
from .partitions import ParsedBatch, PartitionParser, assign_partitions, parse_files

PROGRESS_SECONDS = 30
MAX_NOTES = 50
# The reader does not count these strings towards its limit for merging spellings.
NUMBER_OR_DATE = re.compile(r"[-+\d/.:TZ ]+")


@dataclass
class SpooledBatch:
    """A file of pickles: the function that locates a row, then each column."""

    path: Path
    column_offsets: list[int]
    row_count: int
    notes: list[str]
    # The file from which the batch was cut, and how many lines of data precede it there.
    file_index: int | None
    preceding_lines: int
    header_lines: int

    def load(self, offset: int) -> Any:
        with self.path.open("rb") as file:
            file.seek(offset)
            return pickle.load(file)

    def renumber(self, message: str) -> str:
        """Converts the line numbers in a message to those of the whole file."""

        def shift(match: re.Match[str]) -> str:
            line = int(match[2])
            return f"{match[1]} {line + self.preceding_lines * (line > self.header_lines)}"

        return LINE_NUMBER.sub(shift, message)

    def locate_row(self, row: int) -> str:
        return self.renumber(self.load(0)(row))


class TableScan:
    """This instance's parsed rows, with the layout of the whole table.

    It stands in for the `cells` of a `Frame` while classes and categories are inferred: its length is
    its row count, and indexing returns a column's distinct values.
    """

    def __init__(self, files: Sequence[Path], group: InstanceGroup) -> None:
        self.files = files
        self.group = group
        self.folder = group.new_folder()
        self.batches: list[SpooledBatch] = []
        self.layout: dict[str, Any] = {}
        self._file_indices = {path: index for index, path in enumerate(files)}
        # The distinct layouts as JSON, in order of appearance.
        self._layouts: dict[str, None] = {}
        # These three are keyed by the index of a file that was cut.
        self._line_counts: Counter[int | None] = Counter()
        self._column_sums: dict[int, numpy.ndarray] = {}
        self._last_rows: dict[int, list[list[float]]] = {}

    def __len__(self) -> int:
        return sum(batch.row_count for batch in self.batches)

    def __getitem__(self, column: int) -> pandas.Series:
        values = self._distinct(column, tables.MAX_CATEGORIES, lambda _: True)
        return pandas.Series(values, dtype=object)

    def summary(self) -> Frame:
        """Returns a frame with the layout and the first note of each kind, but without rows."""
        own_notes = [batch.renumber(note) for batch in self.batches for note in batch.notes]
        notes = [
            note for notes in self.group.gather(first_of_each_kind(own_notes)) for note in notes
        ]
        return Frame(self, self.layout, first_of_each_kind(notes), str)

    def drain(self) -> Iterator[Frame]:
        """Yields the batches, and deletes them from the disk."""
        width = len(self.layout["columns"])
        for batch in self.batches:
            cells = {column: self._load_column(batch, column) for column in range(width)}
            yield Frame(pandas.DataFrame(cells, copy=False), self.layout, [], batch.locate_row)
            batch.path.unlink()

    def has_words(self) -> bool:
        """Returns whether a column has strings that are neither missing values nor codes such as `01`."""
        has_own_words = any(
            column["type"] == "text"
            and not column["doubt"]
            and not tables.is_all_missing(self[index])
            for index, column in enumerate(self.layout["columns"])
        )
        return any(self.group.gather(has_own_words))

    def delete(self) -> None:
        shutil.rmtree(self.folder)

    def parse_share(self, options: Mapping[str, Any], log: Callable[[str], None]) -> None:
        """Parses this instance's partitions. Raises an `InputError` if any instance has a doubt."""
        partitions = assign_partitions(self.files, self.group.rank, self.group.count)
        parser = PartitionParser({**options, "merges": False})
        last_report = time.monotonic()
        with self.group.failing_together():
            for index, partition in enumerate(partitions):
                try:
                    for batch in parser.parse(partition):
                        agreement.check_cut(batch)
                        self._add(batch)
                        self._record_layout(batch.frame)
                except NeedsWholeTable:
                    raise
                except InputError:
                    # The cut may have caused the error, and its line number would be wrong.
                    raise NeedsWholeTable(f"a part of {partition.path.name} is irregular") from None

                if time.monotonic() - last_report > PROGRESS_SECONDS:
                    log(f"parsed {(index + 1) / len(partitions):.0%}")
                    last_report = time.monotonic()

        layouts = [it for texts in self.group.gather(list(self._layouts)) for it in texts]
        if not layouts:
            raise NeedsWholeTable("no rows were found")
        self.layout = agreement.merge_layouts(list(map(json.loads, layouts)))

        self._number_lines()
        self._check_totals()
        if options.get("merges"):
            self._check_spellings()

    def parse_whole(self, options: Mapping[str, Any]) -> None:
        """Parses all files on the first instance."""
        with self.group.failing_together():
            if self.group.rank == 0:
                for frame in parse_files(self.files, options):
                    self._add(ParsedBatch(frame))
                    self.layout = frame.layout
                if not self.batches:
                    raise InputError(frames.NO_ROWS_MESSAGE)
        self.layout = self.group.gather(self.layout)[0]

    def _add(self, batch: ParsedBatch) -> None:
        frame = batch.frame
        file_index = self._file_indices[batch.cut_from] if batch.cut_from else None
        preceding_lines = self._line_counts[file_index]
        self._line_counts[file_index] += batch.line_count
        if frame.cells.empty:
            return

        path = self.folder / str(len(self.batches))
        offsets = []
        with path.open("wb") as file:
            pickle.dump(frame.place, file)
            for column in range(len(frame.columns)):
                offsets.append(file.tell())
                pickle.dump(frame.cells[column].to_numpy(), file, pickle.HIGHEST_PROTOCOL)
        self.batches.append(
            SpooledBatch(
                path,
                offsets,
                len(frame.cells),
                frame.notes,
                file_index,
                preceding_lines,
                batch.header_lines,
            )
        )

        if file_index is not None and batch.may_have_totals:
            self._add_sums(file_index, frame)

    def _add_sums(self, file_index: int, frame: Frame) -> None:
        sums = self._column_sums.setdefault(file_index, numpy.zeros(len(frame.columns)))
        last_rows = numpy.full((min(len(frame.cells), totals.TAIL_ROWS), len(sums)), numpy.nan)
        # A batch with other columns is rejected later, when the layouts are merged.
        for index, column in enumerate(frame.columns[: len(sums)]):
            if column["type"] in ("integer", "number"):
                values = frame.cells[index].to_numpy()
                values = numpy.where(numpy.isinf(values), numpy.nan, values)
                sums[index] += numpy.nansum(values)
                last_rows[:, index] = values[-len(last_rows) :]

        earlier_rows = self._last_rows.get(file_index, [])
        self._last_rows[file_index] = (earlier_rows + last_rows.tolist())[-totals.TAIL_ROWS :]

    def _record_layout(self, frame: Frame) -> None:
        if frame.cells.empty:
            return

        columns = frame.columns
        for index, column in enumerate(columns):
            if column["type"] == "text" and tables.is_all_missing(frame.cells[index]):
                columns[index] = column | {"is_all_missing": True}
        self._layouts[json.dumps(frame.layout | {"columns": columns})] = None

    def _number_lines(self) -> None:
        """Accounts for the lines that the preceding instances have parsed."""
        preceding_lines: Counter[int | None] = Counter()
        for line_counts in self.group.gather(list(self._line_counts.items()))[: self.group.rank]:
            preceding_lines.update(dict(line_counts))
        for batch in self.batches:
            batch.preceding_lines += preceding_lines[batch.file_index]

    def _check_totals(self) -> None:
        own_entries = [
            [index, sums.tolist(), self._last_rows[index]]
            for index, sums in self._column_sums.items()
        ]
        file_sums: dict[int, Any] = {}
        file_tails: dict[int, list[list[float]]] = {}
        last_readers = {}
        for rank, entries in enumerate(self.group.gather(own_entries)):
            for index, sums, rows in entries:
                file_sums[index] = file_sums.get(index, 0) + numpy.array(sums)
                file_tails[index] = (file_tails.get(index, []) + rows)[-totals.TAIL_ROWS :]
                last_readers[index] = rank

        separator = self.layout["separator"]
        with self.group.failing_together():
            for index, rank in last_readers.items():
                path = self.files[index]
                if rank == self.group.rank and not table.is_json(path):
                    last_rows = numpy.array(file_tails[index])
                    totals.check_totals(path, separator, file_sums[index], last_rows)

    def _check_spellings(self) -> None:
        for index, column in enumerate(self.layout["columns"]):
            if column["type"] == "text":
                own_texts = self._distinct(
                    index,
                    agreement.MAX_MERGED_SPELLINGS,
                    lambda it: not NUMBER_OR_DATE.fullmatch(it),
                )
                agreement.check_spellings(
                    column["name"], set().union(*self.group.gather(own_texts))
                )

    def _distinct(self, column: int, limit: int, is_wanted: Callable[[Any], bool]) -> list[Any]:
        """Returns a column's distinct values, but at most one more than `limit`."""
        values: dict[Any, None] = {}
        for batch in self.batches:
            batch_values = self._load_column(batch, column).dropna().unique()
            values.update(dict.fromkeys(filter(is_wanted, batch_values)))
            if len(values) > limit:
                break
        return list(values)[: limit + 1]

    def _load_column(self, batch: SpooledBatch, column: int) -> pandas.Series:
        values = batch.load(batch.column_offsets[column])
        if values.dtype == object and self.layout["columns"][column]["type"] in NUMERIC_TYPES:
            # The layouts agree, so this batch has only missing values.
            values = numpy.full(len(values), numpy.nan)
        return pandas.Series(values, dtype=values.dtype, copy=False)


def first_of_each_kind(notes: Sequence[str]) -> list[str]:
    """Drops the notes that differ from an earlier one only in their examples and numbers."""
    note_by_kind: dict[tuple[str, str], str] = {}
    for note in notes:
        subject = note.partition(": ")[0] if note.startswith("column ") else ""
        wording = re.sub(r" ?\([^)]*\)|\d+", "", QUOTED_VALUE.sub("", note))
        # A count would cover only one batch.
        note_by_kind.setdefault(
            (subject, wording), re.sub(r"\((\d+ times)\)$", r"(at least \1)", note)
        )
    return list(note_by_kind.values())[:MAX_NOTES]


def scan_table(
    files: Sequence[Path],
    options: Mapping[str, Any],
    group: InstanceGroup,
    log: Callable[[str], None],
) -> TableScan:
    """Parses a table that all instances of `group` can read."""
    if not files:
        raise InputError(frames.NO_ROWS_MESSAGE)

    options = {**options, "ragged": "fill"}
    scan = TableScan(files, group)
    try:
        scan.parse_share(options, log)
    except InputError as reason:
        log(f"one instance parses the whole table, which takes longer, because {reason}")
        scan.delete()
        scan = TableScan(files, group)
        scan.parse_whole(options)
    return scan
