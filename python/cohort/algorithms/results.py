"""Evaluates trained models: final metrics, charts and feature importances."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy

from . import pictures
from .job import Job

MAX_LOGGED_IMPORTANCES = 10
MAX_ROC_CURVES = 10
# A ROC curve takes about 100 bytes per row.
MAX_EVALUATED_TRAINING_ROWS = 1_000_000


@dataclass
class Evaluation:
    """A model's predictions for one channel, with the true labels."""

    channel: str
    # Regression targets or class indices.
    labels: Any
    # One value per row for regression, or one probability per row and class.
    predictions: Any
    weights: Any = None

    def roc_curves(self) -> dict[int, tuple[float, Any]]:
        """Returns (AUC, ROC points) by class. A binary problem only has a curve for the second class."""
        class_count = self.predictions.shape[1]
        curves = {
            class_id: roc_curve(
                self.labels == class_id, self.predictions[:, class_id], self.weights
            )
            for class_id in range(class_count == 2, class_count)
        }
        return {class_id: curve for class_id, curve in curves.items() if curve}

    def mean(self, values: numpy.ndarray) -> float:
        return float(numpy.average(values, weights=self.weights))

    def metrics(self) -> dict[str, float]:
        if self.predictions.ndim == 1:
            errors = self.predictions - self.labels
            mse = self.mean(errors**2)
            variance = self.mean((self.labels - self.mean(self.labels)) ** 2)
            scores = {"rmse": mse**0.5, "mae": self.mean(abs(errors))}
            # Also compare the extremes, because rounding errors can give identical labels a nonzero variance.
            labels_vary = variance and self.labels.min() < self.labels.max()
            return scores | ({"r2": 1 - mse / variance} if labels_vary else {})

        scores = {"accuracy": self.mean(self.predictions.argmax(axis=1) == self.labels)}
        if curves := self.roc_curves():
            # Weight each class by its row count, as XGBoost does.
            class_weights = [self.mean(self.labels == class_id) for class_id in curves]
            scores["auc"] = float(
                numpy.average([it[0] for it in curves.values()], weights=class_weights)
            )
        return scores

    def build_charts(self, classes: Sequence[str]) -> list[dict[str, Any]]:
        if self.predictions.ndim == 1:
            return [pictures.residuals_chart(self.channel, self.labels, self.predictions)]

        predicted_classes = self.predictions.argmax(axis=1)
        charts = [
            pictures.confusion_matrix_chart(self.channel, self.labels, predicted_classes, classes)
        ]

        curves = self.roc_curves()
        largest_classes = sorted(curves, key=lambda class_id: -(self.labels == class_id).sum())[
            :MAX_ROC_CURVES
        ]
        if curves:
            title_suffix = f", the {MAX_ROC_CURVES} largest classes" * (
                len(curves) > MAX_ROC_CURVES
            )
            named_curves = [
                (classes[class_id], *curves[class_id]) for class_id in sorted(largest_classes)
            ]
            charts.append(pictures.roc_chart(self.channel + title_suffix, named_curves))
        return charts


def evaluation_sample(
    job: Job, channel: str, row_count: int, gather: Callable[[int], list[int]] = lambda it: [it]
) -> numpy.ndarray | slice:
    """Selects the rows of a large table to evaluate. Only training rows are ever left out."""
    total_rows = sum(gather(row_count))
    if channel != "train" or total_rows <= MAX_EVALUATED_TRAINING_ROWS:
        return slice(None)

    job.log(
        "the charts, and the metrics that the library does not compute, use about "
        f"{MAX_EVALUATED_TRAINING_ROWS:,} of the training rows"
    )
    draws = numpy.random.default_rng(job.rank).random(row_count, dtype=numpy.float32)
    return draws < MAX_EVALUATED_TRAINING_ROWS / total_rows


def roc_curve(
    is_positive: numpy.ndarray, scores: numpy.ndarray, weights: numpy.ndarray | None = None
) -> tuple[float, Any] | None:
    """Returns (AUC, ROC points), or None unless there are both positive and negative rows."""
    order = numpy.argsort(-scores)
    weights = 1.0 if weights is None else weights[order, None]
    counts = (numpy.column_stack([~is_positive, is_positive])[order] * weights).cumsum(axis=0)
    if not counts[-1].all():
        return None

    # No threshold can separate tied scores, so keep only the last point of each tie.
    is_last = numpy.append(scores[order][1:] != scores[order][:-1], True)
    points = numpy.vstack([[0, 0], counts[is_last] / counts[-1]])
    return float(numpy.diff(points[:, 0]) @ (points[1:, 1] + points[:-1, 1]) / 2), points


def format_metrics_line(prefix: str, metrics: Mapping[str, float]) -> str:
    """Formats a log line that SageMaker metric patterns such as `auc: ([0-9.]+)` can match."""
    return "\t".join([prefix, *(f"{name}: {value:.6f}" for name, value in metrics.items())])


def report(
    job: Job,
    step: int,
    library_metrics: Mapping[str, float],
    evaluations: Sequence[Evaluation],
    names: Mapping[str, str],
    is_added: bool = True,
) -> None:
    """Reports the library's final metrics together with those computed here.

    `names` maps Cohort's metric names to the library's, where they differ. If `is_added` is false, the metrics
    computed here are only logged, except for the test channel's.
    """
    metrics = dict(library_metrics)
    for evaluation in evaluations:
        for name, value in evaluation.metrics().items():
            metrics.setdefault(f"{evaluation.channel}:{names.get(name, name)}", value)
        if evaluation.predictions.ndim == 2 and len(numpy.unique(evaluation.labels)) == 1:
            job.log(f"channel {evaluation.channel} has only one class, so it has no ROC curve")

    test_metrics = {name: metrics.pop(name) for name in list(metrics) if name.startswith("test:")}
    if metrics:
        recorded_metrics = {
            name: it for name, it in metrics.items() if is_added or name in library_metrics
        }
        job.report(step, recorded_metrics, format_metrics_line("the model:", metrics))
    if test_metrics:
        # Use a different format, so that no metric pattern mistakes these for validation metrics.
        pairs = " ".join(f"{name}={value:.6f}" for name, value in test_metrics.items())
        job.report(step, test_metrics, f"the model: {pairs}")


def report_importances(job: Job, gains: Sequence[tuple[str, float]]) -> list[dict[str, Any]]:
    """Logs the normalized feature importances and returns their chart, or no chart if the trees have no splits."""
    if not (total := sum(gain for _, gain in gains)):
        job.log("warning: the model uses no features, so all rows get the same prediction")
        return []

    shares = sorted(((name, float(gain / total)) for name, gain in gains), key=lambda it: -it[1])
    top_features = ", ".join(
        f"`{name}` {share:.1%}" for name, share in shares[:MAX_LOGGED_IMPORTANCES]
    )
    suffix = f" and {len(shares) - MAX_LOGGED_IMPORTANCES:,} more" * (
        len(shares) > MAX_LOGGED_IMPORTANCES
    )
    job.log(f"importances: {top_features}{suffix}")
    return [pictures.importance_chart("features", shares)]
