"""The state of a flow's table as its steps are applied.

Two queries are built in parallel: one over the source data, and a serving query over a request's rows. A column's
*origins* are the source columns it derives from.
"""

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import replace

from ..files import MAX_COLUMNS, InputError, format_value
from ..reading import Column, Database, Frame
from ..reading.database import SQL_TYPES, cast_to_supported_type, is_wide_integer, unique
from .settings import STORED_READING, Settings, unknown_name_error

# Indexed by the value of the `part` column.
SPLIT_NAMES = ("train", "validation", "test")
# A new column: its name, its SQL, and its type.
NewColumn = tuple[str, str, str]


def double_literal(number: float) -> str:
    return f"CAST('{number!r}' AS DOUBLE)"


def to_supported_type(sql: str, sql_type: str) -> tuple[str, str]:
    """Converts the result of a user's SQL to a supported type. Returns the SQL and that type."""
    return (
        (f"CAST({sql} AS BIGINT)", "integer")
        if is_wide_integer(sql_type)
        else cast_to_supported_type(sql, sql_type)
    )


class FlowTable:
    def __init__(
        self, db: Database, source: Frame, other_tables: Mapping[str, Frame], flow: Settings
    ) -> None:
        self.db = db
        self.source = source
        self.others = other_tables
        self.target: str | None = flow.get("target") or None
        self.seed = int(flow.get("seed") or 0)
        # Supplies unique suffixes for generated SQL names.
        self.numbers = itertools.count()
        self.columns = {
            name: replace(it, origins=frozenset([name])) for name, it in source.columns.items()
        }

        # The table's FROM clause. Also provides `place`, the row index, and `part`, the split.
        self.sql = f"(SELECT *, 0 AS part FROM {source.sql})"
        self.rows = source.rows

        # The serving query's FROM clause, and the queries that fill the table behind its `look_up` calls.
        self.serving_sql = "request"
        self.lookups = list[str]()
        # Reader options for each `converted` call in the serving query.
        self.conversions: list[Settings] = []
        # The categories seen during training, for source columns.
        self.categories: dict[str, list[str]] = {}
        # For other columns: (name, SQL condition that a request's value is unknown).
        self.unknown: list[tuple[str, str]] = []
        # Source columns for which a request may not supply a fraction instead of an integer.
        self.whole = set((flow.get("source") or {}).get("types") or ())

        self.is_legacy = str((flow.get("source") or {}).get("legacy")).lower() == "true"
        # See `stored.py` for these two.
        self.has_stored_reading = flow.get("reading") == STORED_READING
        self.is_first_attempt = "is_first_attempt" in flow
        # The reason why the flow cannot be applied to requests, or empty if it can.
        self.unservable_reason = ""

        # SQL for values that are retained even if their columns are dropped.
        self.carried_columns: list[str] = []
        # The names of the splits. Empty until the rows are split.
        self.parts: list[str] = []
        # Whether a split by time and group keeps the rows that belong to no part.
        self.keeps_all_rows = False
        # Applies a later split step now, so that fitting sees only the training rows.
        self.split_early: Callable[[], None] = lambda: None
        self.notes: list[str] = []

    def column(self, name: str, types: Sequence[str] = ()) -> Column:
        if name not in self.columns:
            raise unknown_name_error("column", name, self.columns)

        found = self.columns[name]
        if types and found.type not in types:
            if "text" in types:
                self.check_text_use(name)
            reason = f" ({found.doubt})" if found.doubt else ""
            raise InputError(
                f"column {format_value(name)} has the type {found.type}{reason}, expected "
                f"{' or '.join(types)}; the `convert` step changes a type"
            )
        return found

    def selected_columns(self, settings: Settings, types: Sequence[str] = ()) -> dict[str, Column]:
        """Returns a step's `columns`, which default to all columns of `types` except the target."""
        matching_names = (
            name for name, it in self.columns.items() if not types or it.type in types
        )
        names = settings.get("columns") or [it for it in matching_names if it != self.target]
        return {name: self.column(name, types) for name in names}

    def check_text_use(self, name: str) -> None:
        """Rejects a column of amounts as text, which could mean either `$5.00` or `5.0`."""
        self.check_legacy_text_use(name)
        if self.columns[name].is_detected_amount and not self.has_stored_reading:
            raise InputError(
                f"column {format_value(name)} has amounts that were read as numbers, but is used as "
                'text: declare it in `types`, as "text" to keep the units or as "number" to drop them'
            )

    def check_legacy_text_use(self, name: str) -> None:
        """Ends a stored flow's first attempt if `legacy` would give a step text instead of this column."""
        if self.is_first_attempt and self.columns[name].is_legacy_text:
            raise InputError(f"column {format_value(name)} is used as text")

    def training(self) -> str:
        """Returns SQL for the training rows, splitting first if necessary."""
        self.split_early()
        return f"(FROM {self.sql} WHERE part = 0)"

    def compute(
        self,
        new_columns: Iterable[NewColumn],
        origins: frozenset[str],
        added: list[str],
        takes_fractions: bool,
    ) -> dict[str, Column]:
        """Defines new columns, appending their SQL to `added`.

        `takes_fractions` means that the SQL stays correct if a request supplies DOUBLE for its integers.
        """
        columns = {}
        for name, sql, column_type in new_columns:
            columns[name] = Column(f"d{next(self.numbers)}", column_type, origins=origins)
            value = f"CAST({sql} AS {SQL_TYPES[column_type]})"
            if not takes_fractions:
                self.whole |= origins
            elif column_type == "integer":
                # Widen by adding a BIGINT, because a cast would round fractional inputs.
                value = f"({sql}) + 0::BIGINT"
            added.append(f"{value} AS {columns[name].sql}")
        return columns

    def extend(self, expressions: Sequence[str]) -> None:
        if expressions:
            self.sql = f"(SELECT *, {', '.join(expressions)} FROM {self.sql})"
            self.serving_sql = f"(SELECT *, {', '.join(expressions)} FROM {self.serving_sql})"

    def change(
        self,
        new_columns: Mapping[str, Sequence[NewColumn]],
        keep_original: bool = False,
        takes_fractions: bool = False,
    ) -> None:
        """Replaces each column named in `new_columns` with its new columns, or inserts them after it if `keep_original`."""
        columns = dict[str, Column]()
        expressions = list[str]()
        if (
            len(self.columns) + sum(len(it) - (not keep_original) for it in new_columns.values())
            > MAX_COLUMNS
        ):
            raise InputError(f"the table would have more than {MAX_COLUMNS:,} columns")

        used_names = set(self.columns)
        for name, column in self.columns.items():
            if keep_original or name not in new_columns:
                columns[name] = column
            for new_name, sql, column_type in new_columns.get(name, ()):
                unique_name = (
                    new_name
                    if new_name == name and new_name not in columns
                    else unique(new_name, used_names)
                )
                used_names.add(unique_name)
                columns |= self.compute(
                    [(unique_name, sql, column_type)], column.origins, expressions, takes_fractions
                )
                if column_type == "timestamp":
                    columns[unique_name] = replace(columns[unique_name], offset=column.offset)

        self.extend(expressions)
        self.show(columns)

    def show(self, columns: dict[str, Column]) -> None:
        if not columns:
            raise InputError("no column is left")
        if len(columns) > MAX_COLUMNS:
            raise InputError(f"the table would have more than {MAX_COLUMNS:,} columns")
        self.columns = columns

    def check_name_available(self, name: str) -> None:
        if unique(name, self.columns) != name:
            raise InputError(
                f"column {format_value(name)} already exists; names are case-insensitive"
            )

    def filter_rows(self, condition: str) -> None:
        """Filters the table. The serving query is unaffected, since every request row needs a response."""
        self.sql = f"(FROM {self.sql} WHERE {condition})"
        self.rows = self.db.count(self.sql)

    def held(self) -> str:
        """Returns the SELECT list of everything to store for a row, apart from its index."""
        columns = (sql for it in self.columns.values() for sql in it.held())
        return ", ".join([*dict.fromkeys([*columns, *self.carried_columns]), "part"])

    def store(self, rest: str) -> None:
        """Materializes `SELECT ... FROM` followed by `rest`, which may reorder the rows."""
        self.sql, self.rows = self.db.keep(f"SELECT {self.held()} FROM {rest}")

    def ordered(self) -> dict[str, Column]:
        """Returns the columns with the target first, as SageMaker's algorithms expect."""
        return dict(sorted(self.columns.items(), key=lambda it: it[0] != self.target))

    def sizes(self) -> dict[str, int]:
        if not self.parts:
            return {}
        counts = [(f"count(*) FILTER (part = {SPLIT_NAMES.index(it)})", "sum") for it in self.parts]
        return dict(zip(self.parts, self.db.reduce(self.sql, counts), strict=True))
