"""Typed tables. SQL refers to columns only as c0, c1, …, so column names cannot inject code."""

import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from .. import table as reader
from ..monitor import tables
from ..monitor.tables import literal

SQL_TYPES = {
    "integer": "BIGINT",
    "number": "DOUBLE",
    "text": "VARCHAR",
    "boolean": "BOOLEAN",
    "date": "DATE",
    "timestamp": "TIMESTAMP",
}
NUMERIC_TYPES = ("integer", "number")
MIN_MIB_PER_THREAD = 64


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def format_database_error(error: Exception) -> str:
    """Formats a database error as one line, omitting the query, which the user did not write."""
    text = re.split(r"\n+LINE \d+:|\n\n|\n\s*(?:Candidate functions|CONTEXT:)", str(error))[0]
    return " ".join(re.sub(r"^[A-Za-z ]+ Error: ", "", text).split())[:500]


def unique(name: str, existing_names: Iterable[str]) -> str:
    """Appends a number to `name` if it is in use. Ignores case, as SQL and Parquet readers do."""
    lowercase_names = {it.lower() for it in existing_names}
    candidate = name
    number = 1
    while candidate.lower() in lowercase_names:
        number += 1
        candidate = f"{name}_{number}"
    return candidate


def cast_to_supported_type(sql: str, duckdb_type: str) -> tuple[str, str]:
    """Returns SQL that casts a value of any DuckDB type to a supported type, and that type's name."""
    if re.fullmatch("U?(TINYINT|SMALLINT|INTEGER)|BIGINT", duckdb_type):
        return f"CAST({sql} AS BIGINT)", "integer"
    if re.fullmatch(r"FLOAT|DOUBLE|DECIMAL\(\d+,[1-9]\d*\)", duckdb_type):
        # Casting through a string keeps 0.1 from gaining extra digits.
        number = f"CAST(CAST({sql} AS VARCHAR) AS DOUBLE)" if duckdb_type != "DOUBLE" else sql
        return f"CASE WHEN isfinite({sql}) THEN {number} END", "number"
    if duckdb_type in ("BOOLEAN", "DATE"):
        return sql, duckdb_type.lower()
    if re.fullmatch("TIMESTAMP[A-Z_ ]*", duckdb_type):
        return f"CAST({sql} AS TIMESTAMP)", "timestamp"
    is_nested = duckdb_type.endswith("]") or duckdb_type.startswith(("STRUCT", "MAP"))
    return f"nullif(CAST({f'to_json({sql})' if is_nested else sql} AS VARCHAR), '')", "text"


def is_wide_integer(duckdb_type: str) -> bool:
    return bool(re.fullmatch(r"UBIGINT|U?HUGEINT|DECIMAL\(\d+,0\)", duckdb_type))


@dataclass(frozen=True)
class Column:
    sql: str
    type: str
    # The reason that the column is text although it resembles another type.
    doubt: str = ""
    # Whether the reader removed a unit such as `$` or `%`, although no type was declared.
    is_detected_amount: bool = False
    # Whether the `legacy` option would read this column as text.
    is_legacy_text: bool = False
    # For zoned timestamps: the hidden column with their UTC offset in minutes.
    offset: str = ""
    # In a data preparation flow: the source columns from which this column is computed.
    origins: frozenset[str] = frozenset()

    def held(self) -> list[str]:
        """Returns the SQL columns that store this column."""
        return [self.sql, self.offset] if self.offset else [self.sql]


@dataclass(frozen=True)
class Frame:
    # The SQL expression that follows FROM. Its rows are numbered and ordered by the column `place`.
    sql: str
    # The columns, by user-facing name.
    columns: dict[str, Column]
    rows: int
    notes: list[str] = field(default_factory=list)
    # The layout with which the source was read.
    layout: dict[str, Any] = field(default_factory=dict)

    def named(self) -> str:
        columns = (f"{it.sql} AS {quoted(name)}" for name, it in self.columns.items())
        return f"SELECT {', '.join(columns)} FROM {self.sql}"


class Database(tables.Database):
    def __init__(self, folder: Path, memory: int = 256) -> None:
        """Opens a database that spills tables and queries to `folder` above `memory` MiB."""
        super().__init__(folder)
        self.memory = memory
        self.files = [folder]
        self.all(f"SET memory_limit = '{memory}MiB'; SET TimeZone = 'UTC'")
        # More threads than the memory allows would only make queries spill or fail.
        max_threads = max(tables.THREADS_PER_DEFAULT_LIMIT, memory // MIN_MIB_PER_THREAD)
        self.all(f"SET threads = {min(tables.granted_threads(), max_threads)}")
        # Otherwise, a table name in a user's query could resolve to a Python variable.
        self.all("SET python_enable_replacements = false")

    def keep(self, query: str) -> tuple[str, int]:
        """Stores a query's result in order, with a new `place` column. Returns its SQL and row count."""
        name = f"kept{next(self.numbers)}"
        (rows,) = self.one(f"CREATE TABLE {name} AS {query}")
        return f"(SELECT *, rowid AS place FROM {name})", rows

    def keep_parsed(
        self, table: reader.Table, output: Path, query_for: Callable[[Path], str]
    ) -> tuple[str, int]:
        """Keeps the result of `parse_table`. `query_for` returns the query for a file of its rows."""
        return self.keep(query_for(output))

    def copy_to(self, query: str, file: Path, has_header: bool = True, options: str = "") -> int:
        """Writes a result as CSV, or as Parquet with these `options`. Returns the number of rows."""
        is_parquet = file.suffix == ".parquet"
        file_format = (
            f"parquet{options and ', '}{options}" if is_parquet else f"csv, HEADER {has_header}"
        )
        return int(self.one(f"COPY ({query}\n) TO {literal(str(file))} (FORMAT {file_format})")[0])

    def drop(self, table_sql: str) -> None:
        # Extract the table name from the SQL that `keep` returned.
        self.all(f"DROP TABLE {table_sql.split()[-1].rstrip(')')}")

    def describe_columns(self, query: str) -> list[tuple[str, str]]:
        return [(name, duckdb_type) for name, duckdb_type, *_ in self.all(f"DESCRIBE {query}")]

    @contextmanager
    def in_order(self) -> Iterator[None]:
        """Uses one thread within the context, which makes sums and group order deterministic."""
        (threads,) = self.one("SELECT current_setting('threads')")
        self.all("SET threads = 1")
        try:
            yield
        finally:
            self.all(f"SET threads = {threads}")

    def lock(self, more: Iterable[Path] = ()) -> None:
        """Restricts SQL to the files already read, the database's folder and `more`."""
        allowed_paths = [it.absolute() for it in (*self.files, *more)]
        for setting, is_folder in (("allowed_directories", True), ("allowed_paths", False)):
            literals = (literal(str(it)) for it in allowed_paths if it.is_dir() == is_folder)
            self.all(f"SET {setting} = [{', '.join(literals)}]")
        self.all("SET enable_external_access = false")
