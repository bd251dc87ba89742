"""The errors of a model, as `api/job/src/picture.rs` describes them for the console."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy

POINTS_MAX, CLASSES_MAX, BARS_MAX = 2500, 50, 200
CURVE_POINTS_MAX = 500


def confusion(channel: str, truth: Any, guesses: Any, classes: Sequence[str]) -> dict[str, Any]:
    """`truth` and `guesses` are indices of `classes`."""
    truth, guesses = numpy.asarray(truth, dtype=int), numpy.asarray(guesses, dtype=int)
    labels = list(classes)
    if len(labels) > CLASSES_MAX:
        sizes = numpy.bincount(truth, minlength=len(labels))
        kept = numpy.sort((-sizes).argsort(kind="stable")[: CLASSES_MAX - 1])
        places = numpy.full(len(labels), len(kept))
        places[kept] = range(len(kept))
        truth, guesses = places[truth], places[guesses]
        labels = [*(labels[at] for at in kept), "others"]
    counts = numpy.zeros((len(labels), len(labels)), dtype=int)
    numpy.add.at(counts, (truth, guesses), 1)
    title = f"Confusion matrix ({channel})"
    return {"title": title, "type": "confusion", "labels": labels, "counts": counts.tolist()}


def roc(channel: str, curves: Sequence[tuple[str, float, Any]]) -> dict[str, Any]:
    """`curves`: the class, the area and the points of each."""

    def thinned(points: Any) -> Any:
        # At even distances along the curve, which keeps its corners, too.
        steps = numpy.linspace(0, 2, CURVE_POINTS_MAX // 2)
        after = numpy.searchsorted(points.sum(axis=1), steps).clip(1, len(points) - 1)
        return points[numpy.union1d(after - 1, after)].round(4).tolist()

    drawn = [
        {"label": label, "area": area, "points": thinned(points)} for label, area, points in curves
    ]
    return {"title": f"ROC curve ({channel})", "type": "roc", "curves": drawn}


def bars(title: str, amounts: Sequence[tuple[str, float]]) -> dict[str, Any]:
    """`amounts`: the largest first."""
    which = f" (the largest {BARS_MAX} of {len(amounts):,})" * (len(amounts) > BARS_MAX)
    return {"title": title + which, "type": "bars", "bars": list(amounts[:BARS_MAX])}


def residuals(channel: str, truth: Any, predictions: Any) -> dict[str, Any]:
    points = numpy.column_stack([predictions, truth])
    points = points[numpy.isfinite(points).all(axis=1)]
    points = points[:: max(1, -(-len(points) // POINTS_MAX))]
    return {"title": f"Residuals ({channel})", "type": "residuals", "points": points.tolist()}
