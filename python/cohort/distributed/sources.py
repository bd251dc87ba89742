"""Divides input files among the partitions, and reads one partition's share on its executor."""

import itertools
import shutil
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from .. import table as reader
from ..files import InputError
from ..monitor.tables import parquet_scan, sql_path_list
from ..reading import Database, quoted
from .channels import ChannelPath
from .chunks import Record, Summary
from .schema import Schema
from .tasks import Partition, StoredView, store_rows

Json = dict[str, Any]
POSITION_COLUMNS = [("file_index", "UBIGINT"), ("file_row_number", "BIGINT")]


@dataclass(frozen=True)
class TextSource:
    """Files that the table reader parses. Its planner cuts them into tasks."""

    files: Sequence[ChannelPath]
    # None if the source is a single file.
    root: ChannelPath | None
    options: Mapping[str, Any]

    def run(self, task: Json, output: Path | None = None) -> Json:
        file = self.files[task["file"]].resolve()
        root = self.root.resolve() if self.root else file.parent
        return reader.run_task(file, root, task, output, **self.options)


def scan_files(
    source: TextSource, tasks: Mapping[str, Json], partition: Partition
) -> Iterator[Record]:
    """Runs the partition's share of the scans that type inference needs."""
    own_tasks = {key: it for key, it in tasks.items() if it["partition"] == partition.index}
    results = {key: source.run(task)["result"] for key, task in own_tasks.items()}
    yield partition.index, Summary(partition.index, 0, results)


def load_files(
    source: TextSource,
    tasks: Sequence[Json],
    query_for: Callable[[Path], str],
    view: StoredView,
    partition: Partition,
) -> Iterator[Record]:
    """Stores the result of a query over the partition's normalized rows."""
    csv_file = partition.db.new_file("csv")
    csv_file.touch()
    summaries = list[Json]()
    for task in (it for it in tasks if it["partition"] == partition.index):
        # The first piece, which is often the only one, needs no copy.
        piece = partition.db.new_file("csv") if summaries else csv_file
        summary = source.run(task, piece)["read"]
        summaries.append({key: summary[key] for key in ("rows", "skipped", "notes")})
        if piece != csv_file:
            with piece.open("rb") as rows, csv_file.open("ab") as destination:
                shutil.copyfileobj(rows, destination)
            piece.unlink()

    parsed_rows = sum(it["rows"] for it in summaries)
    query = query_for(csv_file) if parsed_rows else view.schema.empty_query()
    for key, item in store_rows(query, view, partition, summaries):
        # DuckDB silently drops a last row that is longer than its buffer.
        if isinstance(item, Summary) and item.rows < parsed_rows:
            raise InputError("a row has several MiB: shorten or remove it")
        yield key, item


@dataclass(frozen=True)
class ParquetPiece:
    file_index: int
    path: ChannelPath
    # None stands for the whole file.
    rows: range | None


@dataclass(frozen=True)
class ParquetView:
    """Parquet files that DuckDB reads directly, with their columns matched by name."""

    name: str
    schema: Schema
    has_positions: bool
    pieces_by_partition: Sequence[Sequence[ParquetPiece]]

    def full_schema(self) -> Schema:
        if not self.has_positions:
            return self.schema

        # A user's column may have the name of a position column.
        columns = [(f"p{index}", it) for index, (_, it) in enumerate(self.schema.columns)]
        return Schema([*columns, *POSITION_COLUMNS])

    def query(self, partition: Partition) -> str:
        queries = [self.full_schema().empty_query()]
        # Consecutive whole files share one scan, since a feature group has thousands.
        for rows, group in itertools.groupby(
            self.pieces_by_partition[partition.index], key=cut_key
        ):
            queries.append(self.scan(partition.db, list(group), rows and rows[1]))
        return " UNION ALL ".join(queries)

    def scan(self, db: Database, pieces: list[ParquetPiece], rows: range | None) -> str:
        scan = parquet_scan([it.path.resolve() for it in pieces])
        present_names = {name.lower() for name, _ in db.describe_columns(f"FROM {scan}")}
        values = [
            f"CAST({quoted(name) if name.lower() in present_names else 'NULL'} AS {sql_type})"
            for name, sql_type in self.schema.columns
        ]
        if self.has_positions:
            values += [f"file_index + {pieces[0].file_index}::UBIGINT", "file_row_number"]

        condition = f"file_row_number BETWEEN {rows[0]} AND {rows[-1]}" if rows else "true"
        return f"SELECT {', '.join(values)} FROM {scan} WHERE {condition}"


def cut_key(piece: ParquetPiece) -> tuple[int, range] | None:
    return (piece.file_index, piece.rows) if piece.rows else None


def divide_parquet(
    db: Database, files: Sequence[Path], paths: Sequence[ChannelPath], partition_count: int
) -> list[list[ParquetPiece]]:
    """Gives each partition consecutive row groups, of about the same number of bytes."""
    sizes = [it.stat().st_size for it in files]
    partition_bytes = sum(sizes) // partition_count + 1
    pieces = [list[ParquetPiece]() for _ in range(partition_count)]

    start = 0
    for index, (file, path, size) in enumerate(zip(files, paths, sizes, strict=True)):
        if start // partition_bytes == (start + size) // partition_bytes:
            pieces[start // partition_bytes].append(ParquetPiece(index, path, None))
        else:
            for partition, rows in cut_file(db, file, range(start, start + size), partition_bytes):
                pieces[partition].append(ParquetPiece(index, path, rows))
        start += size
    return pieces


def cut_file(
    db: Database, file: Path, span: range, partition_bytes: int
) -> Iterator[tuple[int, range]]:
    """Yields the rows of each partition that overlaps `span`, the file's bytes among those of all files."""
    groups = db.all(
        f"SELECT DISTINCT row_group_id, row_group_num_rows FROM parquet_metadata({sql_path_list([file])}) "
        "WHERE row_group_num_rows > 0 ORDER BY 1"
    )
    ends = list(itertools.accumulate(rows for _, rows in groups))
    row_ranges = [range(start, end) for start, end in itertools.pairwise([0, *ends])]

    def partition_of(rows: range) -> int:
        middle_row = rows[len(rows) // 2]
        return int((span.start + len(span) * middle_row // ends[-1]) // partition_bytes)

    for partition, group in itertools.groupby(row_ranges, key=partition_of):
        own_ranges = list(group)
        yield partition, range(own_ranges[0].start, own_ranges[-1].stop)
