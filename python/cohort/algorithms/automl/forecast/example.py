"""Builds the example request that a forecast's report shows."""

import numpy

from ....flows.settings import Settings
from ....flows.table import FlowTable
from ....reading import zones
from ....reading.database import NUMERIC_TYPES
from .columns import ForecastColumns
from .forecaster import Forecaster
from .frequency import to_datetime64, to_epoch_seconds


def example_request(
    table: FlowTable, forecast_columns: ForecastColumns, required_columns: list[str]
) -> Settings:
    """Returns the latest row as an example request. The model extends it with its stored history."""
    source = (table.source.columns[it] for it in required_columns)
    cells = ", ".join(
        it.sql if it.type in NUMERIC_TYPES else f"{zones.text_output_sql(it)}::VARCHAR"
        for it in source
    )
    time, value = (table.column(it).sql for it in (forecast_columns.time, forecast_columns.target))
    # Prefer a row with all known values, because the example's future rows repeat them.
    empty_counts = (f"({table.column(it).sql} IS NULL)::INTEGER" for it in forecast_columns.known)
    order = ", ".join([*empty_counts, f"{time} DESC NULLS LAST", "place"])
    rows = f"{table.sql} WHERE {value} NOT NULL ORDER BY {order} LIMIT 1"
    query = f"SELECT {cells} FROM {table.source.sql} WHERE place = (SELECT place FROM {rows})"
    return dict(zip(required_columns, table.db.one(query), strict=True))


def example_rows(latest_row: Settings, forecaster: Forecaster) -> list[Settings]:
    """Returns `latest_row` and a row for each forecast step, which repeats its known values.

    Returns nothing if a flow computes the time or the target, because their source cells are then unknown.
    """
    *_, time, target = forecaster.columns
    if time not in latest_row or target not in latest_row:
        return []

    text = str(latest_row[time])
    clock, zone = text[:19], text[19:]
    try:
        latest_time = to_epoch_seconds(numpy.array([clock], "datetime64[s]"))
    except ValueError:
        return []

    step = forecaster.frequency
    times = step.times(step.rounded(latest_time)[0], numpy.arange(1, forecaster.lags.horizon + 1))
    # The length of the text tells a year, a month, a day and a time apart.
    unit = {4: "Y", 7: "M", 10: "D"}.get(len(clock), "s")
    texts = numpy.datetime_as_string(to_datetime64(times, unit)).tolist()
    cells = [int(it) if unit == "Y" else it + zone for it in texts]
    return [latest_row, *(latest_row | {time: cell, target: None} for cell in cells)]
