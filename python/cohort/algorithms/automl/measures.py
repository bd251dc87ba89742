"""Evaluation metrics for AutoML models."""

import numpy

from ..results import Evaluation
from .ensemble import Ensemble

MINIMIZED_METRICS = ("log_loss", "rmse", "mse", "mae")
# These metrics can improve if rare classes are predicted more or less often.
THRESHOLD_SENSITIVE_METRICS = ("balanced_accuracy", "f1", "precision", "recall")


def positive_class(class_priors: numpy.ndarray) -> int:
    """Returns the default positive class of a binary problem: the one that is rarer in training."""
    return int(class_priors[1] <= class_priors[0])


def classification_metrics(
    labels: numpy.ndarray,
    predicted_classes: numpy.ndarray,
    class_priors: numpy.ndarray,
    weights: numpy.ndarray | None = None,
    positive: int | None = None,
) -> dict[str, float]:
    """Scores predicted classes. `class_priors` holds the class frequencies in training."""
    class_count = len(class_priors)
    positive = positive_class(class_priors) if positive is None else positive
    # Scale the weights so that no row counts less than 1, which the divisions below rely on.
    row_counts = numpy.ones(len(labels)) if weights is None else weights / weights.min()
    true_positives, actual_counts = (
        numpy.bincount(labels[it], row_counts[it], class_count)
        for it in (labels == predicted_classes, labels >= 0)
    )
    predicted_counts = numpy.bincount(predicted_classes, row_counts, class_count)
    scored_classes = [positive] if class_count == 2 else actual_counts + predicted_counts > 0
    recall = true_positives / actual_counts.clip(1)
    precision = true_positives / predicted_counts.clip(1)

    metrics = {
        "accuracy": true_positives.sum() / row_counts.sum(),
        "balanced_accuracy": recall[actual_counts > 0].sum() / max(1, (actual_counts > 0).sum()),
    }
    metrics |= {
        "f1": (2 * true_positives / (actual_counts + predicted_counts).clip(1))[
            scored_classes
        ].mean()
    }
    metrics |= {
        "precision": precision[scored_classes].mean(),
        "recall": recall[scored_classes].mean(),
    }
    return {name: float(it) for name, it in metrics.items()}


def measure(
    model: Ensemble,
    labels: numpy.ndarray,
    predictions: numpy.ndarray,
    class_priors: numpy.ndarray | None,
    weights: numpy.ndarray | None = None,
    positive: int | None = None,
) -> dict[str, float]:
    metrics = Evaluation("", labels, predictions, weights).metrics()
    if not model.classes:
        return metrics | {"mse": metrics["rmse"] ** 2}

    true_class_probability = numpy.where(
        labels < 0, 0, predictions[numpy.arange(len(labels)), labels]
    )
    log_likelihoods = numpy.log(true_class_probability.clip(1e-15))
    metrics["log_loss"] = float(-numpy.average(log_likelihoods, weights=weights))
    return metrics | classification_metrics(
        labels, model.guesses(predictions), class_priors, weights, positive
    )


def tune_class_factors(
    metric: str,
    labels: numpy.ndarray,
    predictions: numpy.ndarray,
    class_priors: numpy.ndarray,
    weights: numpy.ndarray | None = None,
    positive: int | None = None,
) -> list[float] | None:
    """Returns the `Ensemble.factors` that maximize the metric, searching over powers of the class priors."""
    if metric not in THRESHOLD_SENSITIVE_METRICS:
        return None

    # Powers of two equal priors stay equal and could not move the decision threshold. Binary problems therefore use
    # fixed, unequal values instead of the priors.
    base = class_priors
    if len(class_priors) == 2:
        is_symmetric = positive is None or metric == "balanced_accuracy"
        favored_class = positive_class(class_priors) if is_symmetric else positive
        base = numpy.array([1, 0.05] if favored_class else [0.05, 1])

    candidates = [base**-power for power in sorted(numpy.linspace(-0.5, 1.5, 41), key=abs)]
    best = max(
        candidates,
        key=lambda it: classification_metrics(
            labels, (predictions * it).argmax(axis=1), class_priors, weights, positive
        )[metric],
    )
    return [float(it) for it in best]
