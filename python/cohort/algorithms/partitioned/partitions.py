"""Divides files into partitions by their sizes alone, and parses a partition in batches."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from ... import table
from ...files import InputError
from .. import frames
from ..frames import Frame

# A table gets about this many partitions, if the size limits allow it.
TARGET_PARTITIONS = 64
MIN_PARTITION_BYTES = 64 << 10
MAX_PARTITION_BYTES = 16 << 20
# A batch of numbers takes 16 MiB.
BATCH_CELLS = 2 << 20
# Limits a batch of a few columns, which may hold long strings.
MAX_BATCH_ROWS = 100_000


@dataclass(frozen=True)
class Partition:
    """A byte range of a file. The parser moves both ends to the boundaries of rows or row groups."""

    path: Path
    start: int
    end: int


@dataclass
class ParsedBatch:
    frame: Frame
    # Set if the batch was cut out of a file. Its line numbers then count from the cut.
    cut_from: Path | None = None
    # How far the batch advances that file's line or row numbers.
    line_count: int = 0
    # The lines of the file's title and header, which were parsed above the batch.
    header_lines: int = 0
    may_have_totals: bool = False


def assign_partitions(files: Sequence[Path], rank: int, count: int) -> list[Partition]:
    """Returns an instance's consecutive partitions. The cuts do not depend on `count`."""
    sizes = {path: path.stat().st_size for path in files}
    total_bytes = sum(sizes.values())
    limit = min(max(total_bytes // TARGET_PARTITIONS, MIN_PARTITION_BYTES), MAX_PARTITION_BYTES)

    partitions = []
    preceding_bytes = 0
    for path, size in sizes.items():
        partition_count = -(-size // limit)
        for index in range(partition_count):
            start = size * index // partition_count
            end = size * (index + 1) // partition_count
            middle = preceding_bytes + (start + end) // 2
            if middle * count // total_bytes == rank:
                partitions.append(Partition(path, start, end))
        preceding_bytes += size
    return partitions


class PartitionParser:
    """Parses partitions. The first partition of a file that cannot be cut gets all of its rows."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self.options = options
        self.indivisible_files: set[Path] = set()

    def parse(self, partition: Partition) -> Iterator[ParsedBatch]:
        path = partition.path
        with path.open("rb") as file:
            is_parquet = file.read(4) == b"PAR1"

        if is_parquet:
            yield from parse_row_groups(partition, self.options)
        elif aligned := self.align_to_rows(partition):
            rows, header_bytes = aligned
            if rows.start < rows.end:
                yield from parse_text_range(rows, header_bytes, self.options)
        elif partition.start == 0:
            yield from map(ParsedBatch, parse_files([path], self.options))

    def align_to_rows(self, partition: Partition) -> tuple[Partition, int] | None:
        """Returns a range of whole rows and the size of the header, or None if the file is not cut."""
        path = partition.path
        is_whole_file = partition.end - partition.start == path.stat().st_size
        if is_whole_file or path in self.indivisible_files:
            return None

        cuts = []
        for offset in (partition.start, partition.end):
            if not (boundary := table.row_start(path, offset, **self.options)):
                self.indivisible_files.add(path)
                return None
            header_bytes, row_start = boundary
            cuts.append(max(header_bytes, row_start))

        if cuts[0] > cuts[1]:
            raise InputError(f"{path.name} has no clear boundaries between its rows")
        return Partition(path, *cuts), header_bytes


def parse_files(files: Sequence[Path], options: Mapping[str, Any]) -> Iterator[Frame]:
    """Parses whole files as one table. The table reader spills to disk, so they can have any size."""
    with tempfile.NamedTemporaryFile() as output:
        result = table.read(files, Path(output.name), **options)
        if not result.rows:
            return

        batch_rows = rows_per_batch(len(result.columns))
        with frames.read_normalized_csv(Path(output.name), result, batch_rows) as batches:
            for index, cells in enumerate(batches):
                cells = frames.convert_booleans(cells.reset_index(drop=True), result)
                locate_row = result.locator(index * batch_rows, len(cells))
                yield Frame(cells, result.layout, result.notes, locate_row)


def parse_text_range(
    rows: Partition, header_bytes: int, options: Mapping[str, Any]
) -> Iterator[ParsedBatch]:
    with rows.path.open("rb") as file:
        header = file.read(header_bytes)
        file.seek(rows.start)
        text = file.read(rows.end - rows.start)

    with temporary_copy_path(rows.path, options) as (copy, copy_options):
        with copy.open("wb") as output:
            output.writelines([header, text])
        frame = frames.read_via_csv([copy], copy_options)
    yield ParsedBatch(
        frame, rows.path, text.count(b"\n"), header.count(b"\n"), may_have_totals=True
    )


def parse_row_groups(partition: Partition, options: Mapping[str, Any]) -> Iterator[ParsedBatch]:
    import pyarrow
    from pyarrow import parquet

    path = partition.path
    try:
        # Without a buffer size, Arrow would load a whole row group, which can be the whole file.
        file = parquet.ParquetFile(path, buffer_size=1 << 16, pre_buffer=False)
        index_columns = (file.schema_arrow.pandas_metadata or {}).get("index_columns", [])
        if any(isinstance(index, dict) and index["name"] for index in index_columns):
            # A named range index is a column that exists only in the whole file's metadata.
            if partition.start == 0:
                yield from map(ParsedBatch, parse_files([path], options))
            return

        row_groups = select_row_groups(file.metadata, partition)
        batch_rows = rows_per_batch(file.metadata.num_columns)
        for batch in file.iter_batches(batch_rows, row_groups, use_threads=False):
            with temporary_copy_path(path, options) as (copy, copy_options):
                arrow_table = pyarrow.Table.from_batches([batch])
                parquet.write_table(arrow_table, copy, compression="none", use_dictionary=False)
                frame = frames.read([copy], **copy_options)

            locate_row = partial(format_row, frame.place(0).removesuffix("1"))
            yield ParsedBatch(replace(frame, place=locate_row), path, len(batch))
    except (pyarrow.ArrowException, OSError) as error:
        raise InputError(f"{path.name} cannot be read: {error}") from None


def select_row_groups(metadata: Any, partition: Partition) -> list[int]:
    """Returns the row groups whose middle is in the partition, assuming rows of equal size."""
    file_bytes = partition.path.stat().st_size
    row_counts = [metadata.row_group(index).num_rows for index in range(metadata.num_row_groups)]
    total_rows = max(1, sum(row_counts))

    selected = []
    preceding_rows = 0
    for index, row_count in enumerate(row_counts):
        middle = (preceding_rows + row_count // 2) * file_bytes // total_rows
        if row_count and partition.start <= middle < partition.end:
            selected.append(index)
        preceding_rows += row_count
    return selected


def rows_per_batch(width: int) -> int:
    return min(1 + BATCH_CELLS // width, MAX_BATCH_ROWS)


def format_row(prefix: str, row: int) -> str:
    return f"{prefix}{row + 1}"


@contextmanager
def temporary_copy_path(
    path: Path, options: Mapping[str, Any]
) -> Iterator[tuple[Path, dict[str, Any]]]:
    """Yields a path for some of a file's rows, and the options for reading it."""
    with tempfile.TemporaryDirectory() as folder:
        # Mirror the original path, which supplies partition columns and appears in messages.
        copy = Path(folder + os.path.abspath(path))
        copy.parent.mkdir(parents=True)
        root = options.get("root") and Path(folder + os.path.abspath(options["root"]))
        yield copy, {**options, "root": root}
