"""Runs the model search for a forecast, and evaluates it in the target's units."""

from __future__ import annotations

import json
from typing import Any

import numpy

from ... import ALGORITHM_FILE, pictures
from ...job import Job
from ...peers import Peers
from ..training import Training, TrainingResult
from . import evaluation
from .evaluation import ScoredSplit
from .forecaster import compute_quantile_margins
from .prepared import ForecastSplit, PreparedSeries
from .series import describe_series

MAX_CHARTS = 4
PERMUTATION_ROWS = 400
# Coverage measured on fewer values is mostly noise.
MIN_COVERAGE_SAMPLES = 20


class ForecastTraining(Training):
    def __init__(self, job: Job, data: Any, start_time: float, may_sample: bool) -> None:
        super().__init__(job, data, start_time, may_sample)
        self.prepared: PreparedSeries = data
        self.forecaster = self.prepared.forecaster
        self.has_season = bool(self.forecaster.lags.seasons)

    def compute_metrics(self, truth: numpy.ndarray, scores: numpy.ndarray) -> dict[str, float]:
        return evaluation.compute_metrics(truth, scores, self.metric)

    def measure(self, labels: numpy.ndarray, outputs: numpy.ndarray) -> dict[str, float]:
        """Scores the validation split, which is the only fold."""
        validation = self.prepared.validation
        return self.compute_metrics(
            validation.truth,
            self.forecaster.scores(validation.lagged, self.model.finished(outputs)),
        )

    def baseline(self) -> dict[str, Any]:
        """Scores the baseline that does best in the test."""
        test_split = self.prepared.tested
        name = evaluation.strongest_baseline(test_split, self.has_season, self.metric)
        forecast = evaluation.baseline_forecasts(test_split, self.has_season)[name]
        return {"name": name, "test": self.compute_metrics(test_split.truth, forecast)}

    def seasonal_baseline(self) -> dict[str, Any]:
        """Scores the baseline of the metric `gain`, which saved pipelines compare with their `min_gain`."""
        test_split = self.prepared.tested
        name = "the last season" if self.has_season else "the last value"
        forecast = test_split.lagged.simple_forecast("last-season")
        return {"name": name, "test": self.compute_metrics(test_split.truth, forecast)}

    def importances(self) -> list[tuple[str, float]]:
        """Returns permutation importances for the whole forecast, not just the ensemble's correction."""
        # Load only one model per ensemble member.
        predict = self.model.predictor(self.job.model, 1)
        features = self.rows.train.features
        sample = numpy.random.default_rng(0).integers(len(features), size=(2, PERMUTATION_ROWS))
        original_rows, donor_rows = features[sample]
        blocks = numpy.tile(original_rows, (1 + len(self.rows.origins), 1, 1))
        for block, columns in zip(blocks[1:], self.rows.origins.values(), strict=True):
            block[:, columns] = donor_rows[:, columns]

        rows = blocks.reshape(-1, original_rows.shape[1])
        # The first feature is the base forecast, and the ensemble predicts its correction.
        forecasts = (rows[:, 0] + predict(rows)).reshape(len(blocks), -1)
        mean_changes = abs(forecasts[1:] - forecasts[0]).mean(axis=1)
        shares = (mean_changes / (mean_changes.sum() or 1)).round(4).tolist()
        return sorted(zip(self.rows.origins, shares, strict=True), key=lambda it: -it[1])

    def run(self, peers: Peers) -> TrainingResult | None:
        """Trains, and calibrates the quantiles. The result's test predictions are in the target's units."""
        if not (result := super().run(peers)):
            return None

        forecaster = self.forecaster
        validation = self.prepared.validation
        ensemble_scores = forecaster.scores(validation.lagged, result.validation)
        if method := evaluation.choose_simple_method(validation, ensemble_scores, self.metric):
            self.use_simple_method(method, result.report)

        scores = forecaster.scores(validation.lagged, result.validation)
        errors = (validation.truth - scores) / validation.lagged.spread
        forecaster.margins = compute_quantile_margins(
            errors,
            validation.queries.steps,
            forecaster.lags.horizon,
            forecaster.levels,
            self.metric == "mae",
        )
        forecaster.save(self.job.model, self.prepared.series)

        result.test = forecaster.scores(self.prepared.tested.lagged, result.test)
        result.report |= self.evaluate(
            self.scored(self.prepared.tested, result.test), self.scored(validation, scores)
        )
        return result

    def use_simple_method(self, method: str, report: dict[str, Any]) -> None:
        """Replaces the ensemble with a simple method, in the forecaster and in the search's report."""
        self.forecaster.method = method
        validation = self.prepared.validation
        scores = validation.lagged.simple_forecast(method)
        candidate = {
            "name": method,
            "family": "simple",
            "settings": {},
            "validation": self.compute_metrics(validation.truth, scores),
            "weight": 1.0,
            "seconds": 0.0,
        }
        report["candidates"] = [candidate, *(it | {"weight": 0} for it in report["candidates"])]
        target = self.rows.target.name
        report["importances"] = [(name, float(name == target)) for name in self.rows.origins]

        message = f"no trained model was clearly better in validation, so the forecast uses the simple method `{method}`"
        is_mostly_zero = self.metric == "mae" and numpy.mean(scores == 0) > 0.5
        if self.forecaster.known:
            message += ", which ignores the known columns"
        if is_mostly_zero:
            message += "; it is mostly 0, so use --metric rmse if you need the mean"

        if self.forecaster.known or is_mostly_zero:
            self.job.log(f"warning: {message}")
            self.rows.report["warnings"].append(
                {"column": "", "kind": "method", "message": message}
            )
        else:
            self.job.log(f"note: {message}")
            self.rows.report["notes"].append(message)

    def scored(self, split: ForecastSplit, scores: numpy.ndarray) -> ScoredSplit:
        quantiles = self.forecaster.quantiles(split.lagged, scores)
        return ScoredSplit(split, scores, quantiles, self.forecaster.levels)

    def evaluate(self, test: ScoredSplit, validation: ScoredSplit) -> dict[str, Any]:
        """Returns the report's scores, their intervals and the deployment check."""
        horizon = self.forecaster.lags.horizon
        levels = self.forecaster.levels
        test_metrics = test.metrics(self.metric)
        # The quantiles were calibrated on the validation split, so their coverage is informative only on the test
        # split.
        if len(levels) > 1:
            test_metrics["coverage"] = test.ratios()["coverage"].value
            self.check_coverage(test_metrics["coverage"], levels[-1] - levels[0])

        intervals = evaluation.score_intervals(test, validation, horizon)
        return {
            "validation": validation.metrics(self.metric),
            "test": test_metrics,
            "intervals": {name: intervals[name] for name in test_metrics if name in intervals},
            "seasonal_baseline": self.seasonal_baseline(),
            "check": evaluation.check_against_baseline(
                test, validation, horizon, self.has_season, self.metric
            ),
        }

    def check_coverage(self, coverage: float, expected: float) -> None:
        names = self.forecaster.names
        report = self.rows.report
        message = f"{coverage:.0%} of the test values lie between {names[0]} and {names[-1]}, expected {expected:.0%}"
        self.job.log(message)
        if coverage < expected - 0.2 and len(self.prepared.tested.truth) >= MIN_COVERAGE_SAMPLES:
            message += ": the quantiles may be too narrow"
            report["warnings"].append({"column": "", "kind": "quantiles", "message": message})

    def finish(self, result: TrainingResult) -> None:
        """Finishes the job with charts of the largest series' test forecasts."""
        test_split = self.prepared.tested
        forecaster = self.forecaster
        charts = []
        queries = test_split.queries
        lags = forecaster.lags
        quantiles = forecaster.quantiles(test_split.lagged, result.test)

        for origin_index in (-numpy.bincount(queries.which, abs(test_split.truth))).argsort(
            kind="stable"
        )[:MAX_CHARTS]:
            series = self.prepared.series[queries.owners[origin_index]]
            row_mask = queries.which == origin_index
            values = series.values[
                -lags.horizon - min(1000, max(2 * lags.horizon, 3 * lags.short)) :
            ]
            # Steps without a true value have no row, so interpolate their quantiles.
            steps = numpy.arange(lags.horizon) + 1
            curves = [
                numpy.interp(steps, queries.steps[row_mask], it) for it in quantiles[row_mask].T
            ]
            charts.append(
                {
                    "title": f"Forecast of {describe_series(series.key).replace('`', '')} (test)",
                    "type": "forecast",
                    "values": [None if numpy.isnan(it) else it for it in values.tolist()],
                    "start": len(values) - lags.horizon,
                    "quantiles": [
                        [level, curve.tolist()]
                        for level, curve in zip(forecaster.levels, curves, strict=True)
                    ],
                }
            )

        self.job.finish(
            [*charts, pictures.importance_chart("columns", result.report["importances"])]
        )
        marker = {"cohort_module": self.job.module, "cohort_server": "forecast.serve"}
        (self.job.model / ALGORITHM_FILE).write_text(json.dumps(marker))
