"""Runs the search for a forecast, and judges it in the units of the target."""

from __future__ import annotations

import json
from typing import Any

import numpy

from ... import MARKER, pictures
from ...job import Job
from ...results import Measured
from ..training import Result, Training
from .forecaster import margins_of
from .prepared import PreparedSeries
from .series import title

PICTURES, SHUFFLED_ROWS = 4, 400
# The coverage of fewer values is mostly chance.
COVERED_MIN = 20


class Forecasting(Training):
    def __init__(self, job: Job, rows: Any, started: float) -> None:
        super().__init__(job, rows, started)
        self.prepared: PreparedSeries = rows
        self.forecaster = self.prepared.forecaster

    def judged(self, truth: Any, scores: Any) -> dict[str, float]:
        found = Measured("", truth, scores).metrics()
        found["mse"] = found["rmse"] ** 2
        if truth.any():
            found["wape"] = found["mae"] / float(abs(truth).mean())
        # R² would mostly say that the series differ in size.
        return {name: it for name, it in found.items() if name != "r2" or name == self.metric}

    def measure(self, labels: Any, outputs: Any) -> dict[str, float]:
        """There is one fold, so these are the rows of the validation."""
        held = self.prepared.validation
        return self.judged(
            held.truth, self.forecaster.scores(held.lagged, self.model.finished(outputs))
        )

    def baseline(self) -> dict[str, Any]:
        tested = self.prepared.tested
        name = "the seasonal naive forecast" if self.forecaster.lags.seasons else "the last value"
        return {"name": name, "test": self.judged(tested.truth, tested.lagged.naive)}

    def importances(self) -> list[tuple[str, float]]:
        """As for a table, but of the whole forecast: the ensemble only corrects a simple one."""
        predict, features = self.model.predictor(self.job.model, 1), self.rows.train.features
        chosen = numpy.random.default_rng(0).integers(len(features), size=(2, SHUFFLED_ROWS))
        own, others = features[chosen]
        blocks = numpy.tile(own, (1 + len(self.rows.origins), 1, 1))
        for block, columns in zip(blocks[1:], self.rows.origins.values(), strict=True):
            block[:, columns] = others[:, columns]
        rows = blocks.reshape(-1, own.shape[1])
        forecasts = (rows[:, 0] + predict(rows)).reshape(len(blocks), -1)
        amounts = abs(forecasts[1:] - forecasts[0]).mean(axis=1)
        shares = (amounts / (amounts.sum() or 1)).round(4).tolist()
        return sorted(zip(self.rows.origins, shares, strict=True), key=lambda it: -it[1])

    def run(self) -> Result | None:
        """`test` of the result is in the target's units."""
        if not (result := super().run()):
            return None
        forecaster, held, tested = self.forecaster, self.prepared.validation, self.prepared.tested
        scores, levels = forecaster.scores(held.lagged, result.validation), forecaster.levels
        errors = (held.truth - scores) / held.lagged.spread
        forecaster.margins = margins_of(
            errors, held.asked.steps, forecaster.lags.horizon, levels, self.metric == "mae"
        )
        forecaster.save(self.job.model, self.prepared.series)
        result.test = forecaster.scores(tested.lagged, result.test)
        for name, part, own in (("validation", held, scores), ("test", tested, result.test)):
            result.report[name] = found = self.judged(part.truth, own)
            misses = part.truth[:, None] - forecaster.quantiles(part.lagged, own)
            if part.truth.any():
                losses = numpy.maximum(misses * levels, misses * (numpy.array(levels) - 1))
                found["wql"] = float(2 * losses.mean() / abs(part.truth).mean())
            # That of the validation is right by construction.
            if name == "test" and len(levels) > 1:
                found["coverage"] = float(((misses[:, 0] >= 0) & (misses[:, -1] <= 0)).mean())
                self.check_coverage(found["coverage"], levels[-1] - levels[0])
        return result

    def check_coverage(self, found: float, expected: float) -> None:
        names, report = self.forecaster.names, self.rows.report
        text = f"{found:.0%} of the test's values lie between {names[0]} and {names[-1]}, expected {expected:.0%}"
        self.job.say(text)
        if found < expected - 0.2 and len(self.prepared.tested.truth) >= COVERED_MIN:
            text += ": the quantiles may be too narrow"
            report["warnings"].append({"column": "", "kind": "quantiles", "message": text})

    def finish(self, result: Result) -> None:
        """Draws the test of the largest series."""
        tested, forecaster, drawn = self.prepared.tested, self.forecaster, []
        asked, lags = tested.asked, forecaster.lags
        quantiles = forecaster.quantiles(tested.lagged, result.test)
        for at in (-numpy.bincount(asked.which, abs(tested.truth))).argsort(kind="stable")[
            :PICTURES
        ]:
            series, is_own = self.prepared.series[asked.owners[at]], asked.which == at
            values = series.values[
                -lags.horizon - min(1000, max(2 * lags.horizon, 3 * lags.short)) :
            ]
            # Steps without a true value have no row.
            steps = numpy.arange(lags.horizon) + 1
            curves = [numpy.interp(steps, asked.steps[is_own], it) for it in quantiles[is_own].T]
            drawn.append(
                {
                    "title": f"Forecast of {title(series.key).replace('`', '')} (test)",
                    "type": "forecast",
                    "values": [None if numpy.isnan(it) else it for it in values.tolist()],
                    "start": len(values) - lags.horizon,
                    "quantiles": [
                        [it, own.tolist()]
                        for it, own in zip(forecaster.levels, curves, strict=True)
                    ],
                }
            )
        self.job.finish(
            [*drawn, pictures.bars("Importance of the columns", result.report["importances"])]
        )
        marker = {"cohort_module": self.job.module, "cohort_server": "forecast.serve"}
        (self.job.model / MARKER).write_text(json.dumps(marker))
