"""Tables with types. SQL knows columns only as c0, c1, …, so a user's name never becomes code."""

import re
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..monitor import tables
from ..monitor.tables import literal

TYPES = {
    "integer": "BIGINT",
    "number": "DOUBLE",
    "text": "VARCHAR",
    "boolean": "BOOLEAN",
    "date": "DATE",
    "timestamp": "TIMESTAMP",
}
NUMBERS = ("integer", "number")


def quoted(name: str) -> str:
    return '"' + name.replace('"', '""') + '"'


def explained(error: Exception) -> str:
    """An error of a database as one line, without the query, which the user has not written."""
    text = re.split(r"\n+LINE \d+:|\n\n|\n\s*(?:Candidate functions|CONTEXT:)", str(error))[0]
    return " ".join(re.sub(r"^[A-Za-z ]+ Error: ", "", text).split())[:500]


def unique(name: str, taken: Iterable[str]) -> str:
    """The name, with a number if it is taken. SQL and Parquet's readers ignore case."""
    known, found, number = {it.lower() for it in taken}, name, 1
    while found.lower() in known:
        number += 1
        found = f"{name}_{number}"
    return found


def typed(sql: str, own: str) -> tuple[str, str]:
    """A value of any type of DuckDB as one of ours, and that type."""
    if re.fullmatch("U?(TINYINT|SMALLINT|INTEGER)|BIGINT", own):
        return f"CAST({sql} AS BIGINT)", "integer"
    if re.fullmatch(r"FLOAT|DOUBLE|DECIMAL\(\d+,[1-9]\d*\)", own):
        # Through its text, 0.1 stays 0.1.
        number = f"CAST(CAST({sql} AS VARCHAR) AS DOUBLE)" if own != "DOUBLE" else sql
        return f"CASE WHEN isfinite({sql}) THEN {number} END", "number"
    if own in ("BOOLEAN", "DATE"):
        return sql, own.lower()
    if re.fullmatch("TIMESTAMP[A-Z_ ]*", own):
        return f"CAST({sql} AS TIMESTAMP)", "timestamp"
    is_nested = own.endswith("]") or own.startswith(("STRUCT", "MAP"))
    return f"nullif(CAST({f'to_json({sql})' if is_nested else sql} AS VARCHAR), '')", "text"


def is_wide_integer(own: str) -> bool:
    return bool(re.fullmatch(r"UBIGINT|U?HUGEINT|DECIMAL\(\d+,0\)", own))


@dataclass(frozen=True)
class Column:
    sql: str
    type: str
    # Why it is text although it looks like something else.
    doubt: str = ""
    # Whether release a4043d3 has read it as text.
    was_text: bool = False
    # For times with a zone: the hidden column with their minutes ahead of UTC.
    offset: str = ""
    # In a flow: the columns of the source from which it is computed.
    origins: frozenset[str] = frozenset()

    def held(self) -> list[str]:
        """Its columns in SQL."""
        return [self.sql, self.offset] if self.offset else [self.sql]


@dataclass(frozen=True)
class Frame:
    # What follows FROM. `place` numbers the rows, which are in this order.
    sql: str
    # By the user's names.
    columns: dict[str, Column]
    rows: int
    notes: list[str] = field(default_factory=list)
    # How it was read.
    layout: dict[str, Any] = field(default_factory=dict)

    def named(self) -> str:
        columns = (f"{it.sql} AS {quoted(name)}" for name, it in self.columns.items())
        return f"SELECT {', '.join(columns)} FROM {self.sql}"


class Database(tables.Database):
    def __init__(self, folder: Path, memory: int = 256) -> None:
        """`memory`: the MiB beyond which tables and queries spill to `folder`."""
        super().__init__(folder)
        self.memory, self.files = memory, [folder]
        self.all(f"SET memory_limit = '{memory}MiB'; SET TimeZone = 'UTC'")
        # Else a table's name in a user's query could mean a variable of this program.
        self.all("SET python_enable_replacements = false")

    def keep(self, query: str) -> tuple[str, int]:
        """Stores a result in its order, with a new `place`. Returns it, and its rows."""
        name = f"kept{next(self.numbers)}"
        (rows,) = self.one(f"CREATE TABLE {name} AS {query}")
        return f"(SELECT *, rowid AS place FROM {name})", rows

    def drop(self, kept: str) -> None:
        self.all(f"DROP TABLE {kept.split()[-1].rstrip(')')}")

    def types_of(self, query: str) -> list[tuple[str, str]]:
        return [(name, own) for name, own, *_ in self.all(f"DESCRIBE {query}")]

    @contextmanager
    def in_order(self) -> Iterator[None]:
        """With one thread, sums and groups are the same each time."""
        (threads,) = self.one("SELECT current_setting('threads')")
        self.all("SET threads = 1")
        try:
            yield
        finally:
            self.all(f"SET threads = {threads}")

    def lock(self, more: Iterable[Path] = ()) -> None:
        """From now on, SQL reaches only the files that were read, the own folder, and these."""
        known = [it.absolute() for it in (*self.files, *more)]
        for setting, is_folder in (("allowed_directories", True), ("allowed_paths", False)):
            chosen = (literal(str(it)) for it in known if it.is_dir() == is_folder)
            self.all(f"SET {setting} = [{', '.join(chosen)}]")
        self.all("SET enable_external_access = false")
