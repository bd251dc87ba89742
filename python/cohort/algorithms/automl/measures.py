"""What predictions are judged by."""

from typing import Any

import numpy

from ..results import Measured
from .ensemble import Ensemble

MINIMIZED = ("log_loss", "rmse", "mse", "mae")
# These gain if rare classes are predicted more often, or less.
BY_FACTORS = ("balanced_accuracy", "f1", "precision", "recall")


def positive(shares: Any) -> int:
    """Of two classes, the rarer one in training."""
    return int(shares[1] <= shares[0])


def of_guesses(labels: Any, guesses: Any, shares: Any) -> dict[str, float]:
    """`shares`: of the classes in training."""
    known, count = labels[labels >= 0], len(shares)
    right = numpy.bincount(labels[labels == guesses], minlength=count)
    true, guessed = (numpy.bincount(it, minlength=count) for it in (known, guesses))
    chosen = [positive(shares)] if count == 2 else true + guessed > 0
    recall, precision = right / true.clip(1), right / guessed.clip(1)
    found = {
        "accuracy": right.sum() / len(labels),
        "balanced_accuracy": recall[true > 0].sum() / max(1, (true > 0).sum()),
    }
    found |= {"f1": (2 * right / (true + guessed).clip(1))[chosen].mean()}
    found |= {"precision": precision[chosen].mean(), "recall": recall[chosen].mean()}
    return {name: float(it) for name, it in found.items()}


def measure(model: Ensemble, labels: Any, predictions: Any, shares: Any) -> dict[str, float]:
    found = Measured("", labels, predictions).metrics()
    if not model.classes:
        return found | {"mse": found["rmse"] ** 2}
    of_truth = numpy.where(labels < 0, 0, predictions[numpy.arange(len(labels)), labels])
    found["log_loss"] = float(-numpy.log(of_truth.clip(1e-15)).mean())
    return found | of_guesses(labels, model.guesses(predictions), shares)


def factors(metric: str, labels: Any, predictions: Any, shares: Any) -> list[float] | None:
    """For `Ensemble.factors`: the power of the classes' shares with which the metric is best."""
    if metric not in BY_FACTORS:
        return None
    # Equal shares have equal powers, so two classes get a threshold instead.
    base = (
        numpy.array([1, 0.05] if shares[1] <= shares[0] else [0.05, 1])
        if len(shares) == 2
        else shares
    )
    tried = [base**-power for power in sorted(numpy.linspace(-0.5, 1.5, 41), key=abs)]
    best = max(
        tried, key=lambda it: of_guesses(labels, (predictions * it).argmax(axis=1), shares)[metric]
    )
    return [float(it) for it in best]
