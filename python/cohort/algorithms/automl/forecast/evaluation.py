"""Scores a forecast, and compares it with simple methods."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy

from ...results import Evaluation
from .intervals import Ratio, comparison_margin, error_interval, fraction_interval
from .lags import SIMPLE_METHODS
from .prepared import ForecastSplit

# The search picks its models on the validation rows, which flatters them there. They must therefore remove this
# fraction of the best simple method's error to be preferred to it.
MIN_VALIDATION_GAIN = 0.02
# Errors below this fraction of the values come from rounding.
ROUNDING_ERROR = 1e-4
# A short test makes few differences significant. An error that exceeds the baseline's by more than this share fails
# the check regardless.
MAX_EXCESS_ERROR = 0.25


def compute_metrics(truth: numpy.ndarray, scores: numpy.ndarray, metric: str) -> dict[str, float]:
    metrics = Evaluation("", truth, scores).metrics()
    metrics["mse"] = metrics["rmse"] ** 2
    if truth.any():
        # The weighted absolute percentage error.
        metrics["wape"] = metrics["mae"] / float(abs(truth).mean())
    # R² would mostly reflect the differences in scale between the series.
    return {name: it for name, it in metrics.items() if name != "r2" or name == metric}


def row_losses(truth: numpy.ndarray, scores: numpy.ndarray, metric: str) -> Any:
    return abs(truth - scores) if metric == "mae" else (truth - scores) ** 2


def baseline_forecasts(split: ForecastSplit, has_season: bool) -> dict[str, Any]:
    """Returns each baseline's forecast by name."""
    forecasts = {"the last value": split.lagged.simple_forecast("last-value")}
    if has_season:
        forecasts["the last season"] = split.lagged.simple_forecast("last-season")
    return forecasts | {"always 0": numpy.zeros(len(split.truth))}


def strongest_baseline(test: ForecastSplit, has_season: bool, metric: str) -> str:
    forecasts = baseline_forecasts(test, has_season)
    return min(forecasts, key=lambda name: row_losses(test.truth, forecasts[name], metric).mean())


def choose_simple_method(validation: ForecastSplit, scores: numpy.ndarray, metric: str) -> str:
    """Returns the best simple method if the ensemble's `scores` are hardly better, and otherwise an empty string."""

    def error(forecast: numpy.ndarray) -> float:
        loss = float(row_losses(validation.truth, forecast, metric).mean())
        return loss if metric == "mae" else math.sqrt(loss)

    errors = {it: error(validation.lagged.simple_forecast(it)) for it in SIMPLE_METHODS}
    best = min(errors, key=errors.__getitem__)
    return "" if error(scores) < (1 - MIN_VALIDATION_GAIN) * errors[best] else best


@dataclass
class ScoredSplit:
    """A split with the model's forecasts."""

    split: ForecastSplit
    scores: Any
    # One column per quantile level.
    quantiles: Any
    levels: Sequence[float]

    def ratio(self, numerators: numpy.ndarray, denominators: numpy.ndarray | float = 1.0) -> Ratio:
        denominators = numpy.broadcast_to(denominators, numerators.shape)
        return Ratio(self.split, numerators, denominators)

    def ratios(self) -> dict[str, Ratio]:
        """Expresses each metric as a ratio of sums. `unexplained` is 1 - R²."""
        truth = self.split.truth
        errors = truth - self.scores
        levels = numpy.array(self.levels)
        residuals = truth[:, None] - self.quantiles
        quantile_losses = numpy.maximum(residuals * levels, residuals * (levels - 1)).mean(axis=1)
        is_covered = (residuals[:, 0] >= 0) & (residuals[:, -1] <= 0)

        return {
            "mae": self.ratio(abs(errors)),
            "mse": self.ratio(errors**2),
            "wape": self.ratio(abs(errors), abs(truth)),
            "unexplained": self.ratio(errors**2, (truth - truth.mean()) ** 2),
            # The weighted quantile loss.
            "wql": self.ratio(2 * quantile_losses, abs(truth)),
            "coverage": self.ratio(is_covered.astype(float)),
        }

    def metrics(self, metric: str) -> dict[str, float]:
        metrics = compute_metrics(self.split.truth, self.scores, metric)
        if self.split.truth.any():
            metrics["wql"] = self.ratios()["wql"].value
        return metrics

    def advantage(self, baseline: numpy.ndarray, metric: str) -> Ratio:
        """The difference between the baseline's and the model's loss, divided by their sum.

        Unlike the gain, it lies between -1 and 1 even if the baseline is perfect.
        """
        model_losses = row_losses(self.split.truth, self.scores, metric)
        baseline_losses = row_losses(self.split.truth, baseline, metric)
        return self.ratio(baseline_losses - model_losses, baseline_losses + model_losses)


def score_intervals(
    test: ScoredSplit, validation: ScoredSplit, horizon: int
) -> dict[str, list[float]]:
    """Returns the 95 % interval of each test metric."""
    test_ratios = test.ratios()
    validation_ratios = validation.ratios()
    intervals = {
        name: error_interval(test_ratios[name], validation_ratios[name], horizon)
        for name in ("mae", "mse", "wape", "wql", "unexplained")
    }

    intervals["rmse"] = [math.sqrt(it) for it in intervals["mse"]]
    intervals["r2"] = [1 - it for it in reversed(intervals.pop("unexplained"))]
    intervals["coverage"] = fraction_interval(
        test_ratios["coverage"], validation_ratios["coverage"], horizon
    )
    return intervals


def is_far_behind(metric: str, score: float, baseline_score: float) -> bool:
    error, baseline_error = (1 - it if metric == "r2" else it for it in (score, baseline_score))
    return error > (1 + MAX_EXCESS_ERROR) * baseline_error


def check_against_baseline(
    test: ScoredSplit, validation: ScoredSplit, horizon: int, has_season: bool, metric: str
) -> dict[str, Any]:
    """Returns the report's `check`. A forecast fails it if it is significantly or much worse than a baseline."""
    name = strongest_baseline(test.split, has_season, metric)
    baseline = baseline_forecasts(test.split, has_season)[name]
    validation_baseline = baseline_forecasts(validation.split, has_season)[name]
    advantage = test.advantage(baseline, metric)
    margin = comparison_margin(
        advantage, validation.advantage(validation_baseline, metric), horizon
    )

    model_metrics = compute_metrics(test.split.truth, test.scores, metric)
    baseline_metrics = compute_metrics(test.split.truth, baseline, metric)
    # R² is undefined if all test values are equal.
    shown_metric = metric if metric in model_metrics else "mse"
    score = model_metrics[shown_metric]
    baseline_score = baseline_metrics[shown_metric]

    differs = abs(test.scores - baseline).mean() > ROUNDING_ERROR * abs(test.split.truth).mean()
    if differs and advantage.value > margin:
        verdict, relation = "better", "is significantly better than"
    elif differs and advantage.value < -margin:
        verdict, relation = "worse", "is significantly worse than"
    elif differs and is_far_behind(shown_metric, score, baseline_score):
        verdict, relation = "worse", "is much worse than"
    else:
        verdict, relation = "tie", "does not differ significantly from"

    return {
        "passed": verdict != "worse",
        "verdict": verdict,
        "reason": f"its {shown_metric} of {score:.4g} {relation} the {baseline_score:.4g} of {name}",
        "metric": shown_metric,
        "score": score,
        "baseline": {"name": name, "score": baseline_score},
    }
