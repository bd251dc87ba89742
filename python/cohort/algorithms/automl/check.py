"""The check before a deployment: is a table model significantly better than the strongest simple baseline?"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy

from ...files import format_value
from .intervals import CONFIDENCE, Bootstrap, Predictions, advantage
from .training import Training, weighted_median

# With a split by time, this share of the training rows gives the latest level of the target.
RECENT_FRACTION = 0.1


@dataclass
class Baseline:
    """A model that gives the same answer for every row."""

    name: str
    # A number, or the probability of each class.
    value: Any
    guess: int | None = None

    def predict(self, rows: Predictions) -> Predictions:
        count = len(rows.labels)
        if self.guess is None:
            return replace(rows, values=numpy.full(count, self.value))
        values = numpy.broadcast_to(self.value, (count, len(self.value)))
        return replace(rows, values=values, guesses=numpy.full(count, self.guess))


@dataclass
class Comparison:
    # `better`, `tie`, `worse` or `untested`.
    verdict: str
    metric: str
    score: float
    interval: list[float]
    baseline_name: str
    baseline_score: float

    def describe(self) -> str:
        relation = {
            "better": "significantly better than",
            "worse": "significantly worse than",
        }.get(self.verdict, "not significantly better than")
        return (
            f"its {self.metric} of {format_score(self.score, self.interval)} is {relation} "
            f"the {self.baseline_score:.4g} of {self.baseline_name}"
        )


def format_score(score: float, interval: Sequence[float]) -> str:
    return f"{score:.4g} (95 % interval {interval[0]:.4g} to {interval[1]:.4g})"


def simple_baselines(training: Training) -> list[Baseline]:
    """Returns the constant models, fitted on the training rows."""
    data = training.rows
    labels = data.train.labels
    weights = data.train.all_weights()
    is_recent = None
    if data.method == "time":
        is_recent = data.ranks >= numpy.quantile(data.ranks, 1 - RECENT_FRACTION)

    if not data.classes:
        baselines = [
            Baseline("the mean", numpy.average(labels, weights=weights)),
            Baseline("the median", weighted_median(labels, weights)),
        ]
        if is_recent is not None:
            level = numpy.average(labels[is_recent], weights=weights[is_recent])
            baselines.append(Baseline("the mean of the latest training rows", level))
        return baselines

    priors: Any = training.class_priors
    baselines = [Baseline("the most frequent class", priors, int(priors.argmax()))]
    if is_recent is not None:
        # The priors count as one row, so that no class is impossible.
        counts = numpy.bincount(labels[is_recent], weights[is_recent], len(priors)) + priors
        name = "the most frequent class of the latest training rows"
        baselines.append(Baseline(name, counts / counts.sum(), int(counts.argmax())))
    if data.positive is not None:
        name = f"always answering {format_value(data.classes[data.positive])}"
        baselines.append(Baseline(name, priors, data.positive))
    return baselines


def compare(
    rows: Predictions, metric: str, baselines: Sequence[Baseline], confidence: float = CONFIDENCE
) -> Comparison | None:
    """Compares a model with the baseline that does best on these rows. Returns None if they cannot show a gain."""
    if rows.cluster_count < 2:
        return None

    bootstrap = Bootstrap(rows)
    scores = bootstrap.metrics(rows)
    has_classes = rows.guesses is not None
    # No model beats the recall of always answering the positive class, so only the ranking can be tested.
    if metric == "recall" and rows.positive is not None:
        metric = "auc"
    if (has_classes and "auc" not in scores) or numpy.isnan(scores[metric][0]):
        return None

    # R² orders models as the RMSE does, but is unstable in small resamples.
    tested_metric = "rmse" if metric == "r2" else metric
    results = [(it, bootstrap.metrics(it.predict(rows))) for it in baselines]
    # Rounding lets the first of equally good baselines win.
    baseline, baseline_scores = max(
        results, key=lambda it: advantage(tested_metric, float(f"{it[1][tested_metric][0]:.9g}"), 0)
    )

    gains = advantage(tested_metric, scores[tested_metric], baseline_scores[tested_metric])
    low, high = bootstrap.bounds(gains, confidence)
    verdict = "better" if low > 0 else "worse" if high < 0 else "tie"

    # Random guesses beat any constant on some metrics, such as the mean F1 over the classes.
    if has_classes and verdict == "better":
        margin = bootstrap.critical_value(confidence) * bootstrap.chance_deviation_of_auc()
        if scores["auc"][0] <= 0.5 + margin:
            interval = bootstrap.interval("auc", scores["auc"])
            name = f"random guessing, which can reach {min(1, 0.5 + margin):.2g} on so few rows"
            return Comparison("tie", "auc", float(scores["auc"][0]), interval, name, 0.5)

    return Comparison(
        verdict,
        metric,
        float(scores[metric][0]),
        bootstrap.interval(metric, scores[metric]),
        baseline.name,
        float(baseline_scores[metric][0]),
    )
