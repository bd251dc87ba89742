"""Serves forecasts. A request holds history rows, and the response has one row per series and future step."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy

from ....files import InputError, format_count, format_value
from ....reading.database import unique
from ....serving import formats, tables
from ....serving.formats import CSV, JSON, JSON_LINES, EncodedResponse, RequestError
from ...flow import serve as flow
from .. import serve as table
from .forecaster import Forecaster
from .frequency import DAY, to_datetime64, to_epoch_seconds
from .known import UNSEEN, KnownRows
from .lags import MIN_RECENT_VALUES, ForecastQueries
from .series import Observations, Series, SeriesKey, describe_series

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

MAX_RESPONSE_ROWS = 2_000_000


def add_series_note(keys: list[SeriesKey], text: str) -> None:
    if keys:
        suffix = f" and {len(keys) - 1:,} more" * (len(keys) > 1)
        tables.notes.append(f"{describe_series(keys[0])}{suffix}: {text}")


def utc_offset_suffix(text: str) -> str:
    """Returns the offset suffix of a formatted time, such as `+01:00`, or an empty string."""
    return text[-6:] if len(text) > 19 and text[-6] in "+-" else ""


def utc_offset_seconds(zone: str) -> int:
    return int(f"{zone[0]}60") * (60 * int(zone[1:3]) + int(zone[4:])) if zone else 0


class Served(table.Served):
    answers_each_row = False

    def load(self, folder: Path) -> Any:
        self.forecaster, self.training_history = Forecaster.read(folder)
        return super().load(folder)

    def accept(self, model: DuckDBPyConnection) -> str:
        return JSON

    def layout(self, model: DuckDBPyConnection) -> dict[str, Any]:
        """Describes the model. The `forecast` kind signals to batch transforms and monitors that outputs do not map
        to input rows.
        """
        lags = self.forecaster.lags
        step = str(self.forecaster.frequency)
        details = {"horizon": lags.horizon, "frequency": step, "history": lags.lookback}
        if self.forecaster.known:
            details["known"] = [it.name for it in self.forecaster.known]
        return {**self.inputs, "answers": {"kind": "forecast", **details}}

    def points(self, rows: list[Any]) -> tuple[Observations, dict[SeriesKey, str]]:
        """Returns the valid observations, and the UTC offset of each series' latest time."""
        *_, time, target = self.forecaster.columns
        # Each row is [series key columns..., time, target].
        valid_rows = [row for row in rows if None not in row[-2:] and math.isfinite(float(row[-1]))]
        if not valid_rows:
            raise InputError(
                f"no row has both {format_value(time)} and {format_value(target)}: send the known history, at "
                "least the latest row of each series, and the response contains the steps that follow it"
            )
        # With known columns, rows without a target carry the future values.
        used_rows = (
            [it for it in rows if it[-2] is not None] if self.forecaster.known else valid_rows
        )
        if missing := len(rows) - len(used_rows):
            tables.notes.append(
                f"the time or the target is missing in {format_count(missing, 'row')}: these rows are dropped"
            )

        keys: dict[SeriesKey, int] = {}
        series_indices = numpy.array(
            [keys.setdefault(tuple(it[:-2]), len(keys)) for it in valid_rows]
        )
        add_series_note(
            [*{tuple(it[:-2]): 0 for it in rows if tuple(it[:-2]) not in keys}],
            "no value, so no forecast",
        )

        times, zones = self.parse_times([it[-2] for it in valid_rows])
        last_zone_by_series = {
            tuple(valid_rows[index][:-2]): zones[index] for index in times.argsort()
        }
        return Observations.of(
            list(keys), series_indices, times, numpy.array([float(it[-1]) for it in valid_rows])
        ), last_zone_by_series

    def parse_times(self, time_strings: list[str]) -> tuple[Any, list[str]]:
        """Returns the times on the model's clock, and the UTC offset of each."""
        time = self.forecaster.columns[-2]
        if invalid_times := [
            it for it in time_strings if not it[:4].isdigit() or it[4:5] not in ("", "-")
        ]:
            raise InputError(
                f"{format_value(time)} is {format_value(invalid_times[0])}, expected a four-digit year"
            )
        times = to_epoch_seconds(numpy.array([it[:19] for it in time_strings], "datetime64[s]"))
        zones = [utc_offset_suffix(it) for it in time_strings]
        # Steps shorter than a day are regular in UTC. Longer steps follow the local clock.
        if self.forecaster.frequency.length < DAY:
            times -= [utc_offset_seconds(it) for it in zones]
        return times, zones

    def known_rows(self, rows: list[Any]) -> KnownRows:
        """Reads the known columns, which follow the target in each row."""
        columns = self.forecaster.known
        time_index = len(self.forecaster.columns) - 2
        rows = [it for it in rows if it[time_index] is not None]
        keys: dict[SeriesKey, int] = {}
        owners = numpy.array([keys.setdefault(tuple(it[:time_index]), len(keys)) for it in rows])
        times, _ = self.parse_times([it[time_index] for it in rows])

        encoded = []
        for index, column in enumerate(columns, time_index + 2):
            encoded.append(column.encode([it[index] for it in rows]))
            if column.categories is not None:
                tables.unknown_categories[column.name] = int((encoded[-1] == UNSEEN).sum())
        return KnownRows(columns, list(keys), owners, times, numpy.column_stack(encoded))

    def series(self, points: Observations, rows: list[Any]) -> list[Series]:
        forecaster = self.forecaster
        if conflict := points.describe_conflict():
            raise InputError(conflict)
        if len(points.keys) * forecaster.lags.horizon > MAX_RESPONSE_ROWS:
            max_series = MAX_RESPONSE_ROWS // forecaster.lags.horizon
            raise InputError(
                f"the request has {len(points.keys):,} series, expected at most {max_series:,}"
            )

        request_series, warnings = points.series(
            forecaster.frequency, forecaster.lags.lookback, forecaster.sums_values
        )
        tables.notes += warnings
        if forecaster.known:
            known_rows = self.known_rows(rows)
            grid = (forecaster.frequency, forecaster.lags.horizon)
            request_series = known_rows.attach(request_series, *grid)
            known_rows.check_future(request_series, *grid)

        extended_series = [
            forecaster.completed(it, self.training_history[it.key])
            if it.key in self.training_history
            else it
            for it in request_series
        ]

        add_series_note(
            [
                it.key
                for it, original in zip(extended_series, request_series, strict=True)
                if it is not original
            ],
            "history before the first value in the request is taken from the training data",
        )
        add_series_note(
            [it.key for it in extended_series if it.key not in self.training_history],
            "not seen in training, so the forecast uses only the request",
        )
        return extended_series

    def decode(self, body: bytes, content_type: str, model: DuckDBPyConnection) -> Any:
        """Decodes the request and also runs the forecast, because only notes added during decoding reach the
        caller.
        """
        forecaster = self.forecaster
        rows = flow.Served.decode(self, body, content_type, model)
        step = forecaster.frequency
        lags = forecaster.lags
        try:
            points, zones = self.points([it[: len(forecaster.columns)] for it in rows])
            series = self.series(points, rows)
        except InputError as error:
            raise RequestError(400, str(error)) from None

        counts = {it.key: int((~numpy.isnan(it.values[-lags.window :])).sum()) for it in series}
        add_series_note(
            [key for key, it in counts.items() if it < MIN_RECENT_VALUES],
            f"fewer than {MIN_RECENT_VALUES} recent values, so the forecast is their mean, without quantiles",
        )
        add_series_note(
            [key for key, it in counts.items() if MIN_RECENT_VALUES <= it < lags.window / 2],
            f"few recent values, so the forecast is less certain; the model reads the last {lags.lookback:,} steps of {step}",
        )

        queries = ForecastQueries.every(
            range(len(series)), [len(it.values) - 1 for it in series], lags.horizon
        )
        lag_features = forecaster.featurize(series, queries)
        outputs = numpy.zeros(len(queries.which))
        if not forecaster.method:
            series_codes = self.features.codes[-1]
            codes = numpy.array([series_codes.get(json.dumps(it.key), numpy.nan) for it in series])
            features = forecaster.features(lag_features, codes[queries.which])
            outputs = super().predict(features, model)
        scores = forecaster.scores(lag_features, outputs)

        numbers = numpy.column_stack([scores, forecaster.quantiles(lag_features, scores)])
        if numpy.isinf(numbers).any() or numpy.isnan(scores).any():
            raise RequestError(400, "the values are too large for a forecast")

        cells = numpy.where(numpy.isnan(numbers), None, numbers)
        return [
            [*item.key, time, *values]
            for item, block in zip(
                series, cells.reshape(len(series), lags.horizon, -1), strict=True
            )
            for time, values in zip(self.future(item, zones[item.key]), block.tolist(), strict=True)
        ]

    def future(self, series: Series, zone: str) -> list[Any]:
        """Returns the forecast's times, in the same format as the request's."""
        step = self.forecaster.frequency
        time_type = self.forecaster.kind
        times = series.times(step, len(series.values) + numpy.arange(self.forecaster.lags.horizon))
        times += utc_offset_seconds(zone) * (step.length < DAY)
        unit = {"integer": "Y", "date": "D"}.get(time_type, "s")
        time_strings = numpy.datetime_as_string(to_datetime64(times, unit)).tolist()
        return [int(it) if unit == "Y" else it + zone for it in time_strings]

    def predict(self, data: Any, model: DuckDBPyConnection) -> Any:
        return data

    def encode(self, prediction: Any, accept: str, model: DuckDBPyConnection) -> EncodedResponse:
        response_type = formats.negotiate(accept, (JSON, JSON_LINES, CSV))
        columns = self.forecaster.columns[:-1]
        value_columns = ["score", *self.forecaster.names]
        names = [unique(it, value_columns) for it in columns] + value_columns
        if response_type == CSV:
            return formats.write_csv([names, *prediction]), CSV

        key_parsers = [
            flow.PARSER_BY_TYPE.get(self.flow["outputs"][it], str) for it in columns[:-1]
        ]
        rows = [dict(zip(names, it, strict=True)) for it in prediction]
        for row in rows:
            row |= {
                it: row[it] and parse(row[it])
                for it, parse in zip(names, key_parsers, strict=False)
            }
        if response_type == JSON_LINES:
            return "".join(formats.write_json(row) + "\n" for row in rows), JSON_LINES
        return formats.write_json({"predictions": rows}), JSON
