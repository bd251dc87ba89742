"""Finds the columns of a forecast in a table, and reads its rows."""

import itertools
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import numpy

from ....files import Refusal, listed, shown
from ....flows.table import Table
from ....reading import zones
from ....reading.database import NUMBERS
from ..draft import names_in
from .series import Points

TIMES = ("date", "timestamp")
# For repeated times, pairs are tried among so many columns.
PAIRED_MAX = 8


@dataclass
class Columns:
    series: list[str]
    time: str
    target: str

    @property
    def names(self) -> list[str]:
        return [*self.series, self.time, self.target]


def has_years(table: Table, name: str) -> bool:
    column = table.column(name)
    test = f"SELECT bool_and({column.sql} BETWEEN 1000 AND 2999) FROM {table.sql}"
    return column.type == "integer" and bool(table.db.one(test)[0])


def find(table: Table, settings: Mapping[str, Any]) -> Columns:
    target, time = table.target or "", settings["time_column"]
    series = list(dict.fromkeys(names_in(table, settings["series_columns"])))
    if (column := table.column(target)).type not in NUMBERS:
        why = column.doubt or f"it has the type {column.type}"
        raise Refusal(
            f"the target {shown(target)} does not consist of numbers ({why}): a forecast needs them"
        )
    free = {it: own for it, own in table.columns.items() if it not in (*series, target)}
    found = [name for name, it in free.items() if it.type in TIMES]
    found = found or [it for it in free if re.search("(?i)year", it) and has_years(table, it)]
    if not time and len(found) > 1:
        raise Refusal(
            f"several columns have dates ({listed(found)}): choose one with --time-column"
        )
    if not time and not found:
        doubts = (f" ({shown(name)} is text: {it.doubt})" for name, it in free.items() if it.doubt)
        raise Refusal(
            f"no column has dates{next(doubts, '')}, expected one with times such as 2024-01-31"
        )
    column = table.column(time := time or found[0])
    if time in (*series, target) or target in series:
        raise Refusal("the target, the time column and --series must be different columns")
    if column.type not in TIMES and not has_years(table, time):
        why = column.doubt or f"it has the type {column.type}"
        raise Refusal(
            f"the time column {shown(time)} has no dates ({why}), expected times such as 2024-01-31"
        )
    return Columns(series, time, target)


def read(table: Table, columns: Columns, is_local: bool) -> Points:
    """`is_local`: times with a zone are those of their clocks, instead of UTC."""
    time, value = table.column(columns.time), table.column(columns.target).sql
    moment = zones.local(time) if is_local else time.sql
    if time.type not in TIMES:
        moment = f"make_date({moment}::INTEGER, 1, 1)"
    rows = f"{table.sql} WHERE {time.sql} NOT NULL AND isfinite({value}::DOUBLE)"
    cells = (f"{zones.written(table.column(it))}::VARCHAR" for it in columns.series)
    key = f"[{', '.join(cells)}]::VARCHAR[]"
    keys = table.db.all(f"SELECT DISTINCT {key} FROM {rows} ORDER BY 1")
    if not keys:
        raise Refusal(f"no row has both {shown(columns.time)} and {shown(columns.target)}")
    found = table.db.connection.execute(
        f"SELECT dense_rank() OVER (ORDER BY {key}) - 1 AS owner, "
        f"floor(epoch({moment}))::BIGINT AS time, {value}::DOUBLE AS value FROM {rows}"
    ).fetchnumpy()
    return Points.of([tuple(it) for (it,) in keys], *map(numpy.asarray, found.values()))


def advice(table: Table, columns: Columns) -> str:
    """What to do about repeated times: the columns with which they would be unique, if there are any."""
    given = [table.column(it).sql for it in (*columns.series, columns.time)]
    rows = f"(FROM {table.sql} ORDER BY {given[-1]} LIMIT 200000)"

    def count(*cells: str) -> int:
        return int(table.db.one(f"SELECT count(DISTINCT ({', '.join(cells)}, 0)) FROM {rows}")[0])

    others = {
        name: it
        for name, it in table.columns.items()
        if name not in columns.names and it.type in ("text", "integer", "boolean")
    }
    wanted = 0.99 * count(*given, table.column(columns.target).sql)
    sizes = {name: count(it.sql) for name, it in itertools.islice(others.items(), 50)}
    # An id of the rows makes them unique, too.
    names = [it for it in sizes if 1 < sizes[it] < wanted / 10]
    names.sort(key=lambda it: (others[it].type != "text", sizes[it]))
    for tried in (*zip(names), *itertools.combinations(names[:PAIRED_MAX], 2)):
        if count(*given, *(others[it].sql for it in tried)) >= wanted:
            return f"--series is probably missing; try {shown(','.join([*columns.series, *tried]))}"
    return "name the columns that tell the series apart with --series, or add the rows up with a flow's step `aggregate`"
