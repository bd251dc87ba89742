"""Runs the model search for a forecast, and evaluates it in the target's units."""

from __future__ import annotations

import json
from typing import Any

import numpy

from ... import ALGORITHM_FILE, pictures
from ...job import Job
from ...peers import Peers
from ...results import Evaluation
from ..training import Training, TrainingResult
from .forecaster import compute_quantile_margins
from .prepared import PreparedSeries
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

    def compute_metrics(self, truth: numpy.ndarray, scores: numpy.ndarray) -> dict[str, float]:
        metrics = Evaluation("", truth, scores).metrics()
        metrics["mse"] = metrics["rmse"] ** 2
        if truth.any():
            # The weighted absolute percentage error.
            metrics["wape"] = metrics["mae"] / float(abs(truth).mean())
        # R² would mostly reflect the differences in scale between the series.
        return {name: it for name, it in metrics.items() if name != "r2" or name == self.metric}

    def measure(self, labels: numpy.ndarray, outputs: numpy.ndarray) -> dict[str, float]:
        """Scores the validation split, which is the only fold."""
        validation = self.prepared.validation
        return self.compute_metrics(
            validation.truth,
            self.forecaster.scores(validation.lagged, self.model.finished(outputs)),
        )

    def baseline(self) -> dict[str, Any]:
        test_split = self.prepared.tested
        name = "the seasonal naive forecast" if self.forecaster.lags.seasons else "the last value"
        return {
            "name": name,
            "test": self.compute_metrics(test_split.truth, test_split.lagged.naive),
        }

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
        test_split = self.prepared.tested
        scores = forecaster.scores(validation.lagged, result.validation)
        levels = forecaster.levels
        errors = (validation.truth - scores) / validation.lagged.spread
        forecaster.margins = compute_quantile_margins(
            errors, validation.queries.steps, forecaster.lags.horizon, levels, self.metric == "mae"
        )
        forecaster.save(self.job.model, self.prepared.series)

        result.test = forecaster.scores(test_split.lagged, result.test)
        for name, split, forecasts in (
            ("validation", validation, scores),
            ("test", test_split, result.test),
        ):
            result.report[name] = metrics = self.compute_metrics(split.truth, forecasts)
            residuals = split.truth[:, None] - forecaster.quantiles(split.lagged, forecasts)
            if split.truth.any():
                losses = numpy.maximum(residuals * levels, residuals * (numpy.array(levels) - 1))
                # The weighted quantile loss.
                metrics["wql"] = float(2 * losses.mean() / abs(split.truth).mean())
            # The quantiles were calibrated on the validation split, so their coverage is informative only on the
            # test split.
            if name == "test" and len(levels) > 1:
                metrics["coverage"] = float(
                    ((residuals[:, 0] >= 0) & (residuals[:, -1] <= 0)).mean()
                )
                self.check_coverage(metrics["coverage"], levels[-1] - levels[0])
        return result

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
