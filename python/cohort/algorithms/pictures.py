"""Builds evaluation charts for the web console, in the format defined by `api/job/src/chart.rs`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy

if TYPE_CHECKING:
    from numpy.typing import ArrayLike

MAX_POINTS = 2500
MAX_CLASSES = 50
MAX_BARS = 200
MAX_CURVE_POINTS = 500


def confusion_matrix_chart(
    channel: str, truth: ArrayLike, predictions: ArrayLike, classes: Sequence[str]
) -> dict[str, Any]:
    """Builds a confusion matrix. `truth` and `predictions` are indices into `classes`."""
    truth = numpy.asarray(truth, dtype=int)
    predictions = numpy.asarray(predictions, dtype=int)
    labels = list(classes)
    if len(labels) > MAX_CLASSES:
        sizes = numpy.bincount(truth, minlength=len(labels))
        top_classes = numpy.sort((-sizes).argsort(kind="stable")[: MAX_CLASSES - 1])
        new_indices = numpy.full(len(labels), len(top_classes))
        new_indices[top_classes] = range(len(top_classes))
        truth = new_indices[truth]
        predictions = new_indices[predictions]
        labels = [*(labels[index] for index in top_classes), "others"]

    counts = numpy.zeros((len(labels), len(labels)), dtype=int)
    numpy.add.at(counts, (truth, predictions), 1)
    title = f"Confusion matrix ({channel})"
    return {"title": title, "type": "confusion", "labels": labels, "counts": counts.tolist()}


def roc_chart(channel: str, curves: Sequence[tuple[str, float, Any]]) -> dict[str, Any]:
    """Builds a ROC chart from (class name, AUC, points) tuples."""

    def downsample(points: numpy.ndarray) -> Any:
        # Sample at even distances along the curve, which also preserves its corners.
        steps = numpy.linspace(0, 2, MAX_CURVE_POINTS // 2)
        # The distance is the sum of both coordinates, which runs from 0 to 2.
        next_indices = numpy.searchsorted(points.sum(axis=1), steps).clip(1, len(points) - 1)
        return points[numpy.union1d(next_indices - 1, next_indices)].round(4).tolist()

    series = [
        {"label": label, "area": area, "points": downsample(points)}
        for label, area, points in curves
    ]
    return {"title": f"ROC curve ({channel})", "type": "roc", "curves": series}


def bar_chart(title: str, values: Sequence[tuple[str, float]]) -> dict[str, Any]:
    """Builds a bar chart. `values` must be sorted in descending order."""
    suffix = f" (the largest {MAX_BARS} of {len(values):,})" * (len(values) > MAX_BARS)
    return {"title": title + suffix, "type": "bars", "bars": list(values[:MAX_BARS])}


def importance_chart(noun: str, shares: Sequence[tuple[str, float]]) -> dict[str, Any]:
    """Builds the importance chart. Its title is part of the stored format: the CLI finds the chart by its first word."""
    return bar_chart(f"Importance of the {noun}", shares)


def residuals_chart(channel: str, truth: ArrayLike, predictions: ArrayLike) -> dict[str, Any]:
    points = numpy.column_stack([predictions, truth])
    points = points[numpy.isfinite(points).all(axis=1)]
    points = points[:: max(1, -(-len(points) // MAX_POINTS))]
    return {"title": f"Residuals ({channel})", "type": "residuals", "points": points.tolist()}
