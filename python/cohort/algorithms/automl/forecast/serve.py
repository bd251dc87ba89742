"""Answers rows of history with a row for each of their series and each step after its last value."""

import json
import math
from pathlib import Path
from typing import Any

import numpy

from ....files import Refusal, counted, shown
from ....reading.database import unique
from ....serving import formats, tables
from ....serving.formats import CSV, JSON, JSON_LINES, Answer, Refused
from ...flow import serve as flow
from .. import serve as table
from .forecaster import Forecaster
from .frequency import DAY, dates, seconds
from .lags import VALUES_MIN, Questions
from .series import Key, Points, Series, title

ANSWERS_MAX = 2_000_000


def note(keys: list[Key], text: str) -> None:
    if keys:
        more = f" and {len(keys) - 1:,} more" * (len(keys) > 1)
        tables.notes.append(f"{title(keys[0])}{more}: {text}")


def zone_of(text: str) -> str:
    """The `+01:00` of a time that the flow has written, or nothing."""
    return text[-6:] if len(text) > 19 and text[-6] in "+-" else ""


def ahead(zone: str) -> int:
    return int(f"{zone[0]}60") * (60 * int(zone[1:3]) + int(zone[4:])) if zone else 0


class Served(table.Served):
    answers_each_row = False

    def load(self, folder: Path) -> Any:
        self.forecaster, self.known = Forecaster.read(folder)
        return super().load(folder)

    def accept(self, model: Any) -> str:
        return JSON

    def layout(self, model: Any) -> dict[str, Any]:
        """By this kind, transforms and monitors know that the answers do not belong to single rows."""
        lags, step = self.forecaster.lags, str(self.forecaster.frequency)
        own = {"horizon": lags.horizon, "frequency": step, "history": lags.lookback}
        return {**self.inputs, "answers": {"kind": "forecast", **own}}

    def points(self, rows: list[Any]) -> tuple[Points, dict[Key, str]]:
        """Also the zone of the last time of each series."""
        *_, time, target = self.forecaster.columns
        kept = [it for it in rows if None not in it[-2:] and math.isfinite(float(it[-1]))]
        if not kept:
            raise Refusal(
                f"no row has both {shown(time)} and {shown(target)}: send the known history, "
                "and the answer has the steps after it"
            )
        if missing := len(rows) - len(kept):
            tables.notes.append(
                f"the time or the target is missing in {counted(missing, 'row')}: such rows are left out"
            )
        keys: dict[Key, int] = {}
        owners = numpy.array([keys.setdefault(tuple(it[:-2]), len(keys)) for it in kept])
        note(
            [*{tuple(it[:-2]): 0 for it in rows if tuple(it[:-2]) not in keys}],
            "no value, so no forecast",
        )
        texts = [it[-2] for it in kept]
        if wrong := [it for it in texts if not it[:4].isdigit() or it[4:5] not in ("", "-")]:
            raise Refusal(f"{shown(time)} is {shown(wrong[0])}, expected a year of four digits")
        times = seconds(numpy.array([it[:19] for it in texts], "datetime64[s]"))
        zones = [zone_of(it) for it in texts]
        if self.forecaster.frequency.length < DAY:
            times -= [ahead(it) for it in zones]
        last = {tuple(kept[at][:-2]): zones[at] for at in times.argsort()}
        return Points.of(
            list(keys), owners, times, numpy.array([float(it[-1]) for it in kept])
        ), last

    def series(self, points: Points) -> list[Series]:
        forecaster = self.forecaster
        if conflict := points.conflict():
            raise Refusal(conflict)
        if len(points.keys) * forecaster.lags.horizon > ANSWERS_MAX:
            most = ANSWERS_MAX // forecaster.lags.horizon
            raise Refusal(f"the request has {len(points.keys):,} series, expected at most {most:,}")
        sent, said = points.series(forecaster.frequency, forecaster.lags.lookback)
        tables.notes += said
        found = [
            forecaster.completed(it, self.known[it.key]) if it.key in self.known else it
            for it in sent
        ]
        note(
            [it.key for it, own in zip(found, sent, strict=True) if it is not own],
            "the values before the request's first one are taken from the table of the training",
        )
        note(
            [it.key for it in found if it.key not in self.known],
            "not known from training, so forecast only from the request",
        )
        return found

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        """It also forecasts, because only what is noted here reaches the caller."""
        forecaster, rows = self.forecaster, flow.Served.decode(self, body, content_type, model)
        step, lags = forecaster.frequency, forecaster.lags
        try:
            points, zones = self.points(rows)
            series = self.series(points)
        except Refusal as refusal:
            raise Refused(400, str(refusal)) from None
        counts = {it.key: int((~numpy.isnan(it.values[-lags.window :])).sum()) for it in series}
        note(
            [key for key, it in counts.items() if it < VALUES_MIN],
            f"fewer than {VALUES_MIN} recent values, so the forecast is their mean, without quantiles",
        )
        note(
            [key for key, it in counts.items() if VALUES_MIN <= it < lags.window / 2],
            f"few recent values, so the forecast is less sure; the model reads the last {lags.lookback:,} steps of {step}",
        )
        asked = Questions.every(
            range(len(series)), [len(it.values) - 1 for it in series], lags.horizon
        )
        lagged, known = lags(step, series, asked), self.features.codes[-1]
        codes = numpy.array([known.get(json.dumps(it.key), numpy.nan) for it in series])
        outputs = super().predict(forecaster.features(lagged, codes[asked.which]), model)
        scores = forecaster.scores(lagged, outputs)
        numbers = numpy.column_stack([scores, forecaster.quantiles(lagged, scores)])
        if numpy.isinf(numbers).any() or numpy.isnan(scores).any():
            raise Refused(400, "the values are too large for a forecast")
        cells = numpy.where(numpy.isnan(numbers), None, numbers)
        return [
            [*it.key, time, *own]
            for it, block in zip(series, cells.reshape(len(series), lags.horizon, -1), strict=True)
            for time, own in zip(self.future(it, zones[it.key]), block.tolist(), strict=True)
        ]

    def future(self, series: Series, zone: str) -> list[Any]:
        """The times of the forecast, written like those of the request."""
        step, kind = self.forecaster.frequency, self.forecaster.kind
        times = series.times(step, len(series.values) + numpy.arange(self.forecaster.lags.horizon))
        times += ahead(zone) * (step.length < DAY)
        unit = {"integer": "Y", "date": "D"}.get(kind, "s")
        texts = numpy.datetime_as_string(dates(times, unit)).tolist()
        return [int(it) if unit == "Y" else it + zone for it in texts]

    def predict(self, data: Any, model: Any) -> Any:
        return data

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        kind = formats.negotiate(accept, (JSON, JSON_LINES, CSV))
        columns, numbers = self.forecaster.columns[:-1], ["score", *self.forecaster.names]
        names = [unique(it, numbers) for it in columns] + numbers
        if kind == CSV:
            return formats.write_csv([names, *prediction]), CSV
        readers = [flow.READERS.get(self.flow["outputs"][it], str) for it in columns[:-1]]
        rows = [dict(zip(names, it, strict=True)) for it in prediction]
        for row in rows:
            row |= {it: row[it] and read(row[it]) for it, read in zip(names, readers, strict=False)}
        if kind == JSON_LINES:
            return "".join(formats.write_json(row) + "\n" for row in rows), JSON_LINES
        return formats.write_json({"predictions": rows}), JSON
