"""Limits a large table to the latest rows of each series, because a forecast holds its series in memory."""

import copy
from collections.abc import Callable

from ....flows.table import FlowTable
from .columns import ForecastColumns
from .rows import min_series_length

MAX_HISTORY_ROWS = 50_000_000


def keep_recent_rows(
    table: FlowTable, columns: ForecastColumns, horizon: int, may_sample: Callable[[], bool]
) -> tuple[FlowTable, list[str]]:
    """Returns the rows to use, and a warning if that is not all of them."""
    if table.rows <= MAX_HISTORY_ROWS or not may_sample():
        return table, []

    time = table.column(columns.time).sql
    value = table.column(columns.target).sql
    key = ", ".join(table.column(it).sql for it in columns.series) or "NULL"
    (series_count,) = table.db.one(f"SELECT count(*) FROM (SELECT DISTINCT {key} FROM {table.sql})")
    # Every series needs a forecast, so none is dropped or cut too short to train on.
    rows_per_series = max(MAX_HISTORY_ROWS // series_count, 2 * min_series_length(horizon))

    age = f"row_number() OVER (PARTITION BY {key} ORDER BY {value} IS NULL, {time} DESC NULLS LAST, place)"
    recent = copy.copy(table)
    recent.store(f"{table.sql} QUALIFY {age} <= {rows_per_series}")
    if recent.rows == table.rows:
        return table, []

    warning = (
        f"the table has more than {MAX_HISTORY_ROWS:,} rows, so the forecast uses the latest "
        f"{rows_per_series:,} of each series: {recent.rows:,} of {table.rows:,} rows"
    )
    return recent, [warning]
