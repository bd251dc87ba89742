"""Identifies a table's series, time and target columns, and reads its observations."""

import itertools
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

import numpy

from ....files import InputError, format_list, format_value
from ....flows.table import FlowTable
from ....reading import zones
from ....reading.database import NUMERIC_TYPES
from ..draft import parse_column_names
from ..features import MAX_CATEGORIES
from .known import MIN_EMPTY_FRACTION, KnownColumn, KnownRows
from .series import Observations

TIME_TYPES = ("date", "timestamp")
# To suggest which columns identify a series, try pairs among at most this many columns.
MAX_PAIRED_COLUMNS = 8


@dataclass
class ForecastColumns:
    series: list[str]
    time: str
    target: str
    # The columns whose future values are known in advance.
    known: list[str] = field(default_factory=list)

    @property
    def history_names(self) -> list[str]:
        return [*self.series, self.time, self.target]

    @property
    def names(self) -> list[str]:
        return [*self.history_names, *self.known]


def is_year_column(table: FlowTable, name: str) -> bool:
    column = table.column(name)
    query = f"SELECT bool_and({column.sql} BETWEEN 1000 AND 2999) FROM {table.sql}"
    return column.type == "integer" and bool(table.db.one(query)[0])


def find_columns(table: FlowTable, settings: Mapping[str, Any]) -> ForecastColumns:
    target = table.target or ""
    time = settings["time_column"]
    series = list(dict.fromkeys(parse_column_names(table, settings["series_columns"])))
    if (column := table.column(target)).type not in NUMERIC_TYPES:
        # `doubt` is the reader's explanation of why the column's type is uncertain.
        reason = column.doubt or f"it has the type {column.type}"
        raise InputError(
            f"the target {format_value(target)} does not consist of numbers ({reason}): a forecast needs a numeric target"
        )

    other_columns = {
        name: other_column
        for name, other_column in table.columns.items()
        if name not in (*series, target)
    }
    time_candidates = [name for name, it in other_columns.items() if it.type in TIME_TYPES]
    time_candidates = time_candidates or [
        it for it in other_columns if re.search("(?i)year", it) and is_year_column(table, it)
    ]
    if not time and len(time_candidates) > 1:
        raise InputError(
            f"several columns have dates ({format_list(time_candidates)}): choose one with --time-column"
        )
    if not time and not time_candidates:
        parse_hints = (
            f" ({format_value(name)} is text: {it.doubt})"
            for name, it in other_columns.items()
            if it.doubt
        )
        raise InputError(
            f"no column has dates{next(parse_hints, '')}, expected one with times such as 2024-01-31"
        )

    column = table.column(time := time or time_candidates[0])
    if time in (*series, target) or target in series:
        raise InputError("the target, the time column and --series must be different columns")
    if column.type not in TIME_TYPES and not is_year_column(table, time):
        reason = column.doubt or f"it has the type {column.type}"
        raise InputError(
            f"the time column {format_value(time)} has no dates ({reason}), expected times such as 2024-01-31"
        )

    columns = ForecastColumns(series, time, target)
    columns.known = list(dict.fromkeys(parse_column_names(table, settings["known"])))
    check_known_columns(table, columns)
    return columns


def check_known_columns(table: FlowTable, columns: ForecastColumns) -> None:
    for name in columns.known:
        column = table.column(name)
        if name in columns.history_names:
            raise InputError(
                f"--known has {format_value(name)}, expected columns other than the target, the time column "
                "and --series"
            )
        if column.type not in (*NUMERIC_TYPES, "text", "boolean"):
            raise InputError(
                f"the known column {format_value(name)} has the type {column.type}, expected numbers or "
                "categories: remove it from --known, or derive a number from it in a flow"
            )


def time_sql(table: FlowTable, columns: ForecastColumns, is_local: bool) -> str:
    """Returns SQL for a row's Unix seconds. With `is_local`, zoned times use their local clock instead of UTC."""
    time = table.column(columns.time)
    sql = zones.local_time_sql(time) if is_local else time.sql
    if time.type not in TIME_TYPES:
        sql = f"make_date({sql}::INTEGER, 1, 1)"
    return f"floor(epoch({sql}))::BIGINT"


def key_sql(table: FlowTable, columns: ForecastColumns) -> str:
    cells = (f"{zones.text_output_sql(table.column(it))}::VARCHAR" for it in columns.series)
    return f"[{', '.join(cells)}]::VARCHAR[]"


def read(table: FlowTable, columns: ForecastColumns, is_local: bool) -> Observations:
    """Reads the rows that have both a time and a target value."""
    time = table.column(columns.time)
    value = table.column(columns.target).sql
    rows = f"{table.sql} WHERE {time.sql} NOT NULL AND isfinite({value}::DOUBLE)"
    key = key_sql(table, columns)
    keys = table.db.all(f"SELECT DISTINCT {key} FROM {rows} ORDER BY 1")
    if not keys:
        raise InputError(
            f"no row has both {format_value(columns.time)} and {format_value(columns.target)}"
        )

    arrays = table.db.connection.execute(
        f"SELECT dense_rank() OVER (ORDER BY {key}) - 1 AS owner, "
        f"{time_sql(table, columns, is_local)} AS time, {value}::DOUBLE AS value FROM {rows}"
    ).fetchnumpy()
    return Observations.of([tuple(it) for (it,) in keys], *map(numpy.asarray, arrays.values()))


def describe_known_column(table: FlowTable, name: str, rows: str) -> KnownColumn:
    """Collects a known column's categories from `rows`, and checks that it has values."""
    column = table.column(name)
    text = f"coalesce({zones.text_output_sql(column)}::VARCHAR, '')"
    (empty_fraction,) = table.db.one(f"SELECT avg(({text} = '')::INTEGER) FROM {rows}")
    if empty_fraction == 1:
        raise InputError(
            f"the known column {format_value(name)} is empty in all rows that have a target, expected its "
            "past values too"
        )

    allows_empty = empty_fraction >= MIN_EMPTY_FRACTION
    if column.type in NUMERIC_TYPES:
        return KnownColumn(name, None, allows_empty)

    counts = table.db.all(
        f"SELECT {text}, count(*) FROM {rows} GROUP BY 1 ORDER BY 2 DESC, 1 LIMIT {MAX_CATEGORIES}"
    )
    return KnownColumn(name, [it for it, _ in counts if it or allows_empty], allows_empty)


def read_known(table: FlowTable, columns: ForecastColumns, is_local: bool) -> KnownRows:
    rows = f"{table.sql} WHERE {table.column(columns.time).sql} NOT NULL"
    rows_with_target = f"{rows} AND {table.column(columns.target).sql} NOT NULL"
    known_columns = [describe_known_column(table, it, rows_with_target) for it in columns.known]

    key = key_sql(table, columns)
    keys = table.db.all(f"SELECT DISTINCT {key} FROM {rows} ORDER BY 1")
    selected = [f"dense_rank() OVER (ORDER BY {key}) - 1", time_sql(table, columns, is_local)]
    for known in known_columns:
        column = table.column(known.name)
        if known.categories is None:
            selected.append(f"coalesce({column.sql}::DOUBLE, 'NaN')")
        else:
            selected.append(f"coalesce({zones.text_output_sql(column)}::VARCHAR, '')")

    aliases = ", ".join(f"{sql} AS c{index}" for index, sql in enumerate(selected))
    arrays = table.db.connection.execute(f"SELECT {aliases} FROM {rows}").fetchnumpy()
    owners, times, *cells = map(numpy.asarray, arrays.values())
    encoded = [column.encode(it) for column, it in zip(known_columns, cells, strict=True)]
    return KnownRows(
        known_columns, [tuple(it) for (it,) in keys], owners, times, numpy.column_stack(encoded)
    )


def suggest_series_columns(table: FlowTable, columns: ForecastColumns) -> str:
    """Returns advice for duplicate timestamps, naming columns that would make them unique if any exist."""
    key_columns = [table.column(it).sql for it in (*columns.series, columns.time)]
    rows = f"(FROM {table.sql} ORDER BY {key_columns[-1]} LIMIT 200000)"

    def count_distinct(*cells: str) -> int:
        return int(table.db.one(f"SELECT count(DISTINCT ({', '.join(cells)}, 0)) FROM {rows}")[0])

    candidates = {
        name: it
        for name, it in table.columns.items()
        if name not in columns.history_names and it.type in ("text", "integer", "boolean")
    }
    min_distinct = 0.99 * count_distinct(*key_columns, table.column(columns.target).sql)
    cardinalities = {
        name: count_distinct(it.sql) for name, it in itertools.islice(candidates.items(), 50)
    }

    # Exclude row IDs, which would trivially make the rows unique.
    names = [it for it in cardinalities if 1 < cardinalities[it] < min_distinct / 10]
    names.sort(key=lambda it: (candidates[it].type != "text", cardinalities[it]))
    # Try single columns first, then pairs.
    for combination in (*zip(names), *itertools.combinations(names[:MAX_PAIRED_COLUMNS], 2)):
        if (
            count_distinct(*key_columns, *(candidates[it].sql for it in combination))
            >= min_distinct
        ):
            return f"--series is probably missing; try {format_value(','.join([*columns.series, *combination]))}"

    return "specify the columns that identify each series with --series, or sum the rows with an `aggregate` flow step"
