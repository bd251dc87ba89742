"""Stores a query's rows as Parquet, and reads them back with exactly the same types."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from ..monitor.tables import literal, sql_path_list
from ..reading import Database, quoted

# Parquet would round these.
WIDE_TYPES = ("HUGEINT", "UHUGEINT")
# Dictionaries would merge -0.0 with 0.0. Small row groups keep the writer's memory low.
PARQUET_OPTIONS = (
    "FORMAT parquet, COMPRESSION lz4, DICTIONARY_SIZE_LIMIT 0, WRITE_BLOOM_FILTER false"
)
CELLS_PER_ROW_GROUP = 1_000_000


@dataclass(frozen=True)
class Schema:
    # Each column's name and SQL type.
    columns: Sequence[tuple[str, str]]

    @classmethod
    def of(cls, db: Database, query: str) -> "Schema":
        columns = db.describe_columns(f"FROM ({query})")
        return cls([(name, "INTEGER" if "NULL" in it else it) for name, it in columns])

    def write(self, db: Database, query: str, file: Path) -> int:
        """Returns the number of rows."""
        aliases = [f"c{index}" for index in range(len(self.columns))]
        values = [
            f"{alias}::VARCHAR AS {alias}" if sql_type in WIDE_TYPES else alias
            for alias, (_, sql_type) in zip(aliases, self.columns, strict=True)
        ]
        rows = f"SELECT {', '.join(values)} FROM ({query}\n) t({', '.join(aliases)})"

        row_group_size = max(2048, CELLS_PER_ROW_GROUP // len(aliases))
        options = f"{PARQUET_OPTIONS}, ROW_GROUP_SIZE {row_group_size}"
        return int(db.one(f"COPY ({rows}) TO {literal(str(file))} ({options})")[0])

    def read_query(self, files: Sequence[Path], first_place: int | None = None) -> str:
        """With `first_place`, the column `place` numbers the rows of the only file."""
        if not files:
            return self.empty_query(first_place is not None)

        values = [
            f"CAST(c{index} AS {sql_type}) AS {quoted(name)}"
            for index, (name, sql_type) in enumerate(self.columns)
        ]
        if first_place is not None:
            values.append(f"file_row_number + {first_place} AS place")
        scan = f"read_parquet({sql_path_list(files)}, hive_partitioning = false)"
        return f"SELECT {', '.join(values)} FROM {scan}"

    def empty_query(self, has_place: bool = False) -> str:
        return f"SELECT {self.select_list('NULL', has_place)} WHERE false"

    def placeholder_query(self, has_place: bool) -> str:
        """Returns a query that can be described, but fails if it runs."""
        # Neither the values nor the condition may be constant, or DuckDB could answer without them.
        failure = "error('internal error: a partitioned table was read on the driver' || range)"
        return f"SELECT {self.select_list(failure, has_place)} FROM range(1) WHERE {failure}"

    def select_list(self, value: str, has_place: bool) -> str:
        columns = [*self.columns, *([("place", "BIGINT")] if has_place else [])]
        return ", ".join(f"CAST({value} AS {it}) AS {quoted(name)}" for name, it in columns)
