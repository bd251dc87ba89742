"""Tables in DuckDB. SQL refers to columns only as c0, c1, …, so column names cannot inject code."""

import csv
import glob
import itertools
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import duckdb

from .. import table as reader
from ..files import InputError
from .partitions import PARTITION_MACRO, Partitions, earlier_total_sql

if TYPE_CHECKING:
    from typing_extensions import Self

Cell = str | None
# Queries spill to disk above this limit, which is raised for a query that cannot spill.
INITIAL_MEMORY_MIB = 96
MAX_MEMORY_MIB = 1 << 15
# The default memory limits are meant for this many threads, and grow with more.
THREADS_PER_DEFAULT_LIMIT = 4
CELLS_PER_ROW_GROUP = 500_000
MACROS = """
CREATE MACRO as_text(v) AS nullif(trim(CAST(v AS VARCHAR)), '');
CREATE MACRO as_number(v) AS
    CASE WHEN abs(TRY_CAST(v AS DOUBLE)) < 1e100 THEN TRY_CAST(v AS DOUBLE) END;
-- Programs write the same class as 1 or 1.0, as 0 or -0.0, and as true or True.
CREATE MACRO as_class(v) AS CASE
    WHEN lower(as_text(v)) IN ('true', 'false') THEN lower(as_text(v))
    WHEN regexp_full_match(as_text(v), '-0(\\.0*(e\\+0+)?)?') THEN '0'
    WHEN regexp_full_match(as_text(v), '-?[0-9]+\\.0*(e\\+0+)?') THEN split_part(as_text(v), '.', 1)
    ELSE as_text(v) END;
"""


def literal(text: str) -> str:
    return "'" + text.replace("'", "''") + "'"


def sql_path_list(files: Iterable[Path]) -> str:
    return "[" + ", ".join(literal(glob.escape(str(it.absolute()))) for it in files) + "]"


def varchar_columns(width: int) -> str:
    return "{" + ", ".join(f"c{index}: 'VARCHAR'" for index in range(width)) + "}"


def parquet_scan(files: Iterable[Path]) -> str:
    return f"read_parquet({sql_path_list(files)}, union_by_name = true, hive_partitioning = false)"


def clean_csv_query(width: int, file: Path) -> str:
    """Returns a query for the cells of a CSV file that the table reader wrote."""
    return (
        f"FROM read_csv({sql_path_list([file])}, auto_detect = false, header = false, delim = ',', "
        f"columns = {varchar_columns(width)}, new_line = '\\n', quote = '\"', escape = '\"', "
        f"buffer_size = {1 << 23}, hive_partitioning = false)"
    )


def granted_threads() -> int:
    """Returns the number of cores that the worker has given this process."""
    cores = len(os.sched_getaffinity(0))
    granted = os.environ.get("OMP_NUM_THREADS", "")
    return max(1, min(int(granted), cores)) if granted.isdecimal() else cores


def scale_with_threads(memory_mib: int) -> int:
    """Adapts a default memory limit to the number of threads, each of which needs buffers."""
    return max(memory_mib, memory_mib * granted_threads() // THREADS_PER_DEFAULT_LIMIT)


@dataclass(frozen=True)
class Table:
    # The SQL expression that follows FROM.
    source: str
    # Maps each user-facing column name to its SQL name.
    columns: dict[str, str]
    rows: int
    # False if the names are `_c0`, `_c1`, … because the data have none.
    is_named: bool = True
    # The layout that the table reader detected, if the table came from the reader.
    layout: dict[str, Any] = field(default_factory=dict)

    def find(self, name: object) -> str | None:
        """Returns the name of the column with this name or index, or None."""
        names = list(self.columns)
        text = str(name)
        if text in self.columns and not isinstance(name, int):
            return text
        return names[int(text)] if text.isdecimal() and int(text) < len(names) else None

    def only(self, names: Iterable[str]) -> "Table":
        return replace(self, columns={it: self.columns[it] for it in names})

    def without(self, names: Iterable[str | None]) -> "Table":
        dropped_names = set(names)
        return replace(
            self, columns={k: v for k, v in self.columns.items() if k not in dropped_names}
        )

    def rename_columns(self, names: Sequence[str | None]) -> "Table":
        """Renames the columns in order, and drops those whose new name is None."""
        pairs = zip(names, self.columns.values(), strict=True)
        return replace(self, columns={k: v for k, v in pairs if k is not None}, is_named=True)


class Database(Partitions):
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.memory = scale_with_threads(INITIAL_MEMORY_MIB)
        self.max_memory = MAX_MEMORY_MIB
        # Supplies unique names for temporary files.
        self.numbers = itertools.count()
        self.connection = duckdb.connect(
            config={
                "autoinstall_known_extensions": False,
                "autoload_known_extensions": False,
                "memory_limit": f"{self.memory}MiB",
                "temp_directory": str(folder / "spilled"),
                "threads": granted_threads(),
            }
        )
        self.connection.execute(
            "SET enable_progress_bar = false; SET parquet_metadata_cache = true; "
            "SET TimeZone = 'UTC'"
        )
        self.connection.execute(f"{MACROS} CREATE MACRO {PARTITION_MACRO} AS 0")

    def __enter__(self) -> "Self":
        return self

    def __exit__(self, *_: object) -> None:
        self.connection.close()

    def all(self, query: str, *parameters: object) -> list[Any]:
        while True:
            try:
                return list(self.connection.execute(query, parameters).fetchall())
            except duckdb.OutOfMemoryException:
                if self.memory >= self.max_memory:
                    raise
                self.memory *= 2
                self.connection.execute(f"SET memory_limit = '{self.memory}MiB'")

    def one(self, query: str, *parameters: object) -> Any:
        return self.all(query, *parameters)[0]

    def new_file(self, suffix: str) -> Path:
        return self.folder / f"{next(self.numbers)}.{suffix}"

    def cache(self, name: str, query: str) -> str:
        """Computes a query once, for several later ones. Reusing `name` frees the earlier result."""
        self.all(f"CREATE OR REPLACE TEMP TABLE {name} AS {query}")
        return name

    def scan_parquet(self, files: Sequence[Path], has_positions: bool = False) -> str:
        """Returns the rows of Parquet files. `has_positions` asks for `file_index` and `file_row_number`."""
        return parquet_scan(files)

    def parse_table(
        self, files: Sequence[Path], output: Path, root: Path, direct: bool, **options: Any
    ) -> reader.Table:
        """Runs the table reader. The rows and their notes are complete only after they have been loaded."""
        return reader.read(files, output, root, direct, **options)

    def load_parsed(self, table: reader.Table, output: Path) -> Table:
        """Loads the result of `parse_table` as text."""
        return self.load(output, table.names, table.rows)

    def store(self, query: str, names: Sequence[str], is_named: bool = True) -> Table:
        """Stores a query's result as Parquet, which makes reading single columns fast."""
        file = self.new_file("parquet")
        row_group_size = max(2048, CELLS_PER_ROW_GROUP // len(names))
        aliases = [f"c{index}" for index in range(len(names))]
        (row_count,) = self.one(
            f"COPY (FROM ({query}) t({', '.join(aliases)})) "
            f"TO {literal(str(file))} (ROW_GROUP_SIZE {row_group_size})"
        )
        source = f"read_parquet({sql_path_list([file])}, hive_partitioning = false)"
        return Table(source, dict(zip(names, aliases, strict=True)), row_count, is_named)

    def build(self, rows: Iterable[Mapping[str, Cell]], is_named: bool = True) -> Table:
        """Builds a table with a column for every key that occurs in `rows`."""
        file = self.new_file("csv")
        names = dict[str, None]()
        longest_row = 0
        with file.open("w", encoding="utf-8", errors="replace", newline="") as stream:
            writer = csv.writer(stream)
            for row in rows:
                if row.keys() != names.keys():
                    names.update(dict.fromkeys(row))
                # A dummy first cell stops a row of missing values from becoming an empty line.
                longest_row = max(longest_row, writer.writerow(["-", *map(row.get, names)]))

        if not names:
            return Table("(SELECT 1 WHERE false)", {}, 0, is_named)

        max_line_size = max(4 * longest_row, 1 << 18)
        table = self.store(
            f"SELECT * EXCLUDE (c0) FROM read_csv({sql_path_list([file])}, auto_detect = false, "
            f"columns = {varchar_columns(len(names) + 1)}, header = false, new_line = '\\r\\n', "
            "quote = '\"', escape = '\"', null_padding = true, parallel = false, "
            f"max_line_size = {max_line_size}, buffer_size = {4 * max_line_size}, hive_partitioning = false)",
            list(names),
            is_named,
        )
        file.unlink()
        return table

    def load(self, file: Path, names: Sequence[str], rows: int) -> Table:
        """Loads a CSV file that the table reader wrote, then deletes the file."""
        if not names or not file.stat().st_size:
            return Table("(SELECT 1 WHERE false)", {}, 0)

        table = self.store(clean_csv_query(len(names), file), names)

        # DuckDB silently drops a last row that is much longer than its buffer.
        if table.rows < rows and file.stat().st_size > 1 << 23:
            raise InputError("a row has more than 8 MiB: shorten or remove it")
        file.unlink()
        return table

    def first(self, table: Table, rows: int) -> Table:
        source = self.first_rows(f"FROM {table.source}", rows)
        return replace(table, source=source, rows=min(rows, table.rows))

    def concat_columns(self, left: Table, right: Table) -> Table:
        """Joins two tables of the same length side by side."""
        columns = [f"l.{it}" for it in left.columns.values()]
        columns += [f"r.{it}" for it in right.columns.values()]
        join_sql = f"(FROM {left.source}) l POSITIONAL JOIN (FROM {self.align(right.source, left.source)}) r"
        query = f"SELECT {', '.join(columns)} FROM {join_sql}"
        return self.store(query, [*left.columns, *right.columns], left.is_named)

    def sample(self, table: Table, rows: int) -> Table:
        """Returns a deterministic sample of at most `rows` rows."""
        if table.rows <= rows:
            return table
        earlier_rows = earlier_total_sql(self.partition_totals(table.source, "1"))
        numbered_sql = (
            f"SELECT *, row_number() OVER () + {earlier_rows} AS place FROM {table.source}"
        )
        selection = f"ORDER BY hash(place) LIMIT {rows}"
        candidates = self.gather(f"FROM ({numbered_sql}) {selection}")
        query = f"SELECT {', '.join(table.columns.values())} FROM {candidates} {selection}"
        return self.store(query, list(table.columns), table.is_named)

    def batches(self, table: Table, size: int = 1000) -> Iterator[list[tuple[Cell, ...]]]:
        """Yields the rows in order, in batches, with values as strings."""
        columns = ", ".join(f"CAST({it} AS VARCHAR)" for it in table.columns.values())
        rows = self.gather(f"SELECT {columns} FROM {table.source}", is_large=True)
        with self.connection.cursor() as cursor:
            cursor.execute(f"FROM {rows}")
            while batch := cursor.fetchmany(size):
                yield batch

    def rows(self, table: Table) -> Iterator[tuple[Cell, ...]]:
        return itertools.chain.from_iterable(self.batches(table))
