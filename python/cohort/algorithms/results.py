"""What is said about trained trees: their final metrics, their errors and what they rely on."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy

from . import pictures
from .job import Job

# The importances in the log.
LISTED_MAX = 10
CURVES_MAX = 10


@dataclass
class Measured:
    """What a model makes of the rows of a channel."""

    channel: str
    # Amounts, or indices of classes.
    labels: Any
    # An amount for each row, or the probability of each class.
    predictions: Any
    weights: Any = None

    def curves(self) -> dict[int, tuple[float, Any]]:
        """The area and the points of the ROC curves, by class. Of two, only the second has one."""
        count = self.predictions.shape[1]
        found = {
            at: roc(self.labels == at, self.predictions[:, at], self.weights)
            for at in range(count == 2, count)
        }
        return {at: curve for at, curve in found.items() if curve}

    def mean(self, values: Any) -> float:
        return float(numpy.average(values, weights=self.weights))

    def metrics(self) -> dict[str, float]:
        if self.predictions.ndim == 1:
            errors = self.predictions - self.labels
            squares = self.mean(errors**2)
            variance = self.mean((self.labels - self.mean(self.labels)) ** 2)
            found = {"rmse": squares**0.5, "mae": self.mean(abs(errors))}
            # Equal labels can have a variance by rounding.
            differ = variance and self.labels.min() < self.labels.max()
            return found | ({"r2": 1 - squares / variance} if differ else {})
        found = {"accuracy": self.mean(self.predictions.argmax(axis=1) == self.labels)}
        if curves := self.curves():
            # As in XGBoost, a class counts by its rows.
            shares = [self.mean(self.labels == at) for at in curves]
            found["auc"] = float(numpy.average([it[0] for it in curves.values()], weights=shares))
        return found

    def drawn(self, classes: Sequence[str]) -> list[dict[str, Any]]:
        if self.predictions.ndim == 1:
            return [pictures.residuals(self.channel, self.labels, self.predictions)]
        guesses = self.predictions.argmax(axis=1)
        found = [pictures.confusion(self.channel, self.labels, guesses, classes)]
        curves = self.curves()
        largest = sorted(curves, key=lambda at: -(self.labels == at).sum())[:CURVES_MAX]
        if curves:
            which = f", the {CURVES_MAX} largest classes" * (len(curves) > CURVES_MAX)
            kept = [(classes[at], *curves[at]) for at in sorted(largest)]
            found.append(pictures.roc(self.channel + which, kept))
        return found


def roc(is_positive: Any, scores: Any, weights: Any = None) -> tuple[float, Any] | None:
    """The area and the points. None unless there are positive and negative rows."""
    order = numpy.argsort(-scores)
    weights = 1.0 if weights is None else weights[order, None]
    counts = (numpy.column_stack([~is_positive, is_positive])[order] * weights).cumsum(axis=0)
    if not counts[-1].all():
        return None
    # No threshold lies between equal scores.
    is_last = numpy.append(scores[order][1:] != scores[order][:-1], True)
    points = numpy.vstack([[0, 0], counts[is_last] / counts[-1]])
    return float(numpy.diff(points[:, 0]) @ (points[1:, 1] + points[:-1, 1]) / 2), points


def line_of(start: str, metrics: Mapping[str, float]) -> str:
    """In it, SageMaker's patterns such as `auc: ([0-9.]+)` find the values."""
    return "\t".join([start, *(f"{name}: {value:.6f}" for name, value in metrics.items())])


def report(
    job: Job,
    step: int,
    known: Mapping[str, float],
    measured: Sequence[Measured],
    names: Mapping[str, str],
    is_added: bool = True,
) -> None:
    """`known`: the metrics by the library. `names`: its words for ours, where they differ.

    Without `is_added`, ours are only in the log, except those of the channel test.
    """
    metrics = dict(known)
    for one in measured:
        for name, value in one.metrics().items():
            metrics.setdefault(f"{one.channel}:{names.get(name, name)}", value)
        if one.predictions.ndim == 2 and len(numpy.unique(one.labels)) == 1:
            job.say(f"channel {one.channel} has only one class, so it has no ROC curve")
    tested = {name: metrics.pop(name) for name in list(metrics) if name.startswith("test:")}
    if metrics:
        recorded = {name: it for name, it in metrics.items() if is_added or name in known}
        job.report(step, recorded, line_of("the model:", metrics))
    if tested:
        # In another form, so that no pattern takes them for those of the validation.
        pairs = " ".join(f"{name}={value:.6f}" for name, value in tested.items())
        job.report(step, tested, f"the model: {pairs}")


def importances(job: Job, gains: Sequence[tuple[str, float]]) -> list[dict[str, Any]]:
    """Logs the shares of the features, and returns their picture. Trees without a split have none."""
    if not (total := sum(gain for _, gain in gains)):
        job.say("warning: the model uses no feature, so all rows get the same answer")
        return []
    shares = sorted(((name, float(gain / total)) for name, gain in gains), key=lambda it: -it[1])
    listed = ", ".join(f"`{name}` {share:.1%}" for name, share in shares[:LISTED_MAX])
    more = f" and {len(shares) - LISTED_MAX:,} more" * (len(shares) > LISTED_MAX)
    job.say(f"importances: {listed}{more}")
    return [pictures.bars("Importance of the features", shares)]
