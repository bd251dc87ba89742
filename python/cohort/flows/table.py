"""The table of a flow after some of its steps."""

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from ..files import MOST_COLUMNS, Refusal, shown
from ..reading import Column, Database, Frame
from ..reading.database import TYPES, is_wide_integer, typed, unique
from .settings import Keys, unknown

# By the value of the column `part`.
PARTS = ("train", "validation", "test")
# A new column: its name, its SQL, and its type.
Made = tuple[str, str, str]


def real(number: float) -> str:
    return f"CAST('{number!r}' AS DOUBLE)"


def adopted(sql: str, own: str) -> tuple[str, str]:
    """A value that a user's SQL has computed, and its type."""
    return (f"CAST({sql} AS BIGINT)", "integer") if is_wide_integer(own) else typed(sql, own)


class Table:
    def __init__(
        self, db: Database, source: Frame, others: Mapping[str, Frame], flow: Keys
    ) -> None:
        self.db, self.source, self.others = db, source, others
        self.target: str | None = flow.get("target") or None
        self.seed, self.numbers = int(flow.get("seed") or 0), itertools.count()
        self.columns = {
            name: replace(it, origins=frozenset([name])) for name, it in source.columns.items()
        }
        # What follows FROM. Besides the columns, it has `place` and `part`.
        self.sql = f"(SELECT *, 0 AS part FROM {source.sql})"
        self.rows = source.rows
        # The same columns for the rows of a request, and queries for what its `look_up` finds.
        self.served, self.lookups = "request", list[str]()
        # The options of the reader for each call of `converted` in it.
        self.conversions: list[Keys] = []
        # What training has seen in columns of the source.
        self.categories: dict[str, list[str]] = {}
        # For other columns: their names, and SQL for whether a request has an unknown value.
        self.unknown: list[tuple[str, str]] = []
        # The columns of the source for which a request cannot have a fraction in place of an integer.
        self.whole = set((flow.get("source") or {}).get("types") or ())
        self.is_legacy = str((flow.get("source") or {}).get("legacy")).lower() == "true"
        # Whether `uses_as_text` refuses.
        self.is_strict = False
        # Why a request cannot be prepared like this.
        self.unserved = ""
        # SQL for values that stay with the rows even if their columns are dropped.
        self.carried: list[str] = []
        # Empty before the split.
        self.parts: list[str] = []
        # Makes the split of a later step now, because something is fitted.
        self.split_early: Callable[[], None] = lambda: None
        self.notes: list[str] = []

    def column(self, name: str, types: Sequence[str] = ()) -> Column:
        if name not in self.columns:
            raise unknown("column", name, self.columns)
        found = self.columns[name]
        if types and found.type not in types:
            why = f" ({found.doubt})" if found.doubt else ""
            raise Refusal(
                f"column {shown(name)} has the type {found.type}{why}, expected "
                f"{' or '.join(types)}; the step `convert` changes a type"
            )
        return found

    def chosen(self, keys: Keys, types: Sequence[str] = ()) -> dict[str, Column]:
        """The `columns` of a step; by default, all of these types except the target."""
        fitting = (name for name, it in self.columns.items() if not types or it.type in types)
        names = keys.get("columns") or [it for it in fitting if it != self.target]
        return {name: self.column(name, types) for name in names}

    def uses_as_text(self, name: str) -> None:
        """For a step that also takes numbers, but has another result with them."""
        if self.is_strict and self.columns[name].was_text:
            raise Refusal(f"column {shown(name)} is used as text")

    def training(self) -> str:
        """The rows on which something is fitted."""
        self.split_early()
        return f"(FROM {self.sql} WHERE part = 0)"

    def compute(
        self, made: Iterable[Made], origins: frozenset[str], added: list[str], takes_fractions: bool
    ) -> dict[str, Column]:
        """`takes_fractions`: the SQL is also right if its integers are DOUBLE in a request."""
        found = {}
        for name, sql, kind in made:
            found[name] = Column(f"d{next(self.numbers)}", kind, origins=origins)
            value = f"CAST({sql} AS {TYPES[kind]})"
            if not takes_fractions:
                self.whole |= origins
            elif kind == "integer":
                # A cast would round.
                value = f"({sql}) + 0::BIGINT"
            added.append(f"{value} AS {found[name].sql}")
        return found

    def extend(self, added: Sequence[str]) -> None:
        if added:
            self.sql = f"(SELECT *, {', '.join(added)} FROM {self.sql})"
            self.served = f"(SELECT *, {', '.join(added)} FROM {self.served})"

    def change(
        self, made: Mapping[str, Sequence[Made]], keeps: bool = False, takes_fractions: bool = False
    ) -> None:
        """Puts new columns in the place of each of these, or with `keeps` behind it."""
        found, added = dict[str, Column](), list[str]()
        if len(self.columns) + sum(len(it) - (not keeps) for it in made.values()) > MOST_COLUMNS:
            raise Refusal(f"the table would have more than {MOST_COLUMNS:,} columns")
        taken = set(self.columns)
        for name, column in self.columns.items():
            if keeps or name not in made:
                found[name] = column
            for new, sql, kind in made.get(name, ()):
                own = new if new == name and new not in found else unique(new, taken)
                taken.add(own)
                found |= self.compute([(own, sql, kind)], column.origins, added, takes_fractions)
                if kind == "timestamp":
                    found[own] = replace(found[own], offset=column.offset)
        self.extend(added)
        self.show(found)

    def show(self, columns: dict[str, Column]) -> None:
        if not columns:
            raise Refusal("no column is left")
        if len(columns) > MOST_COLUMNS:
            raise Refusal(f"the table would have more than {MOST_COLUMNS:,} columns")
        self.columns = columns

    def check_free(self, name: str) -> None:
        if unique(name, self.columns) != name:
            raise Refusal(f"there is a column {shown(name)} already; case does not count")

    def keep_rows(self, condition: str) -> None:
        """Requests keep all their rows, because each needs an answer."""
        self.sql = f"(FROM {self.sql} WHERE {condition})"
        (self.rows,) = self.db.one(f"SELECT count(*) FROM {self.sql}")

    def held(self) -> str:
        """What must be stored of a row, besides its place."""
        columns = (sql for it in self.columns.values() for sql in it.held())
        return ", ".join([*dict.fromkeys([*columns, *self.carried]), "part"])

    def store(self, rest: str) -> None:
        """Stores the rows of a query that can change their order. `rest` follows FROM."""
        self.sql, self.rows = self.db.keep(f"SELECT {self.held()} FROM {rest}")

    def ordered(self) -> dict[str, Column]:
        """The target comes first, as SageMaker's algorithms expect it."""
        return dict(sorted(self.columns.items(), key=lambda it: it[0] != self.target))

    def sizes(self) -> dict[str, int]:
        counts: dict[int, Any] = (
            dict(self.db.all(f"SELECT part, count(*) FROM {self.sql} GROUP BY 1"))
            if self.parts
            else {}
        )
        return {name: counts.get(PARTS.index(name), 0) for name in self.parts}
