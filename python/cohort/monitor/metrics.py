"""Computes model quality metrics from aggregated sums. Each array's first axis indexes bootstrap replicates."""

import numpy as np
from numpy.typing import NDArray

from .drift import REPLICATES, Estimate, bootstrap_counts
from .profile import Floats

BETAS = {"f0_5": 0.5, "f1": 1.0, "f2": 2.0}
CONSTANT_CLASSIFIER_SUFFIX = "_best_constant_classifier"
LOWER_IS_BETTER = ("mae", "mse", "rmse", "false_positive_rate", "false_negative_rate")


def ratio(numerator: Floats, denominator: Floats) -> Floats:
    """Divides elementwise, giving NaN where the denominator is not positive."""
    with np.errstate(all="ignore"):
        return np.where(denominator > 0, numerator / denominator, np.nan)


def precision_recall_metrics(
    true_positives: Floats, actual: Floats, predicted: Floats
) -> dict[str, Floats]:
    metrics = {
        "recall": ratio(true_positives, actual),
        "precision": ratio(true_positives, predicted),
    }
    for name, beta in BETAS.items():
        metrics[name] = ratio((1 + beta**2) * true_positives, beta**2 * actual + predicted)
    return metrics


def to_estimates(metrics: dict[str, Floats]) -> dict[str, Estimate]:
    return {name: Estimate.of(values) for name, values in metrics.items()}


def regression_metrics(groups: Floats) -> dict[str, Estimate]:
    """Estimates metrics from random row groups.

    Each group has its row count and its sums of |e|, e², y and y², where e is the error and y the label.
    """
    weights = np.random.default_rng(0).exponential(size=(REPLICATES + 1, len(groups)))
    weights[0] = 1
    rows, absolute_error, squared_error, label_sum, label_square_sum = (weights @ groups).T
    mse = squared_error / rows
    r2 = 1 - ratio(squared_error, label_square_sum - label_sum**2 / rows)
    return to_estimates({"mae": absolute_error / rows, "mse": mse, "rmse": np.sqrt(mse), "r2": r2})


def binary_metrics(confusion: Floats) -> dict[str, Estimate]:
    """Estimates metrics from a confusion matrix indexed by label and prediction, negative class first."""
    # The prior adds half a count to each cell.
    tn, fp, fn, tp = bootstrap_counts(confusion.ravel(), 0.5).T
    rows = tn + fp + fn + tp
    positives = tp + fn
    metrics = precision_recall_metrics(tp, positives, tp + fp) | {
        "accuracy": (tp + tn) / rows,
        "true_positive_rate": ratio(tp, positives),
        "true_negative_rate": ratio(tn, tn + fp),
        "false_positive_rate": ratio(fp, tn + fp),
        "false_negative_rate": ratio(fn, positives),
    }

    majority_class = float(positives[0] > rows[0] / 2)
    constant_metrics = precision_recall_metrics(
        majority_class * positives, positives, majority_class * rows
    )
    constant_metrics["accuracy"] = (positives if majority_class else rows - positives) / rows
    return to_estimates(
        metrics
        | {k + CONSTANT_CLASSIFIER_SUFFIX: np.nan_to_num(v) for k, v in constant_metrics.items()}
    )


def auc(bins: Floats, exact_auc: float) -> Estimate:
    """Estimates the AUC's uncertainty from negative and positive counts in ascending score bins."""
    prior = np.zeros_like(bins)
    prior[[0, -1]] = 0.5
    negatives, positives = np.moveaxis(bootstrap_counts(bins, prior), -1, 0)
    pairs = (positives * (negatives.cumsum(1) - negatives / 2)).sum(1)
    binned_estimate = Estimate.of(ratio(pairs, positives.sum(1) * negatives.sum(1)))
    return Estimate(exact_auc, binned_estimate.replicates + exact_auc - binned_estimate.value)


def multiclass_metrics(
    pairs: NDArray[np.int64], counts: Floats, class_count: int
) -> dict[str, Estimate]:
    """Estimates metrics from the counts of the observed (label, prediction) pairs."""
    # Add pseudo-counts for one correct and one wrong prediction, so that a small sample stays uncertain.
    class_count = max(class_count, 2)
    labels, predictions = np.vstack([pairs, [[0, 0], [0, 1]]]).T
    draws = bootstrap_counts(
        np.append(counts, [0, 0]), np.append(np.zeros_like(counts), [0.5, 0.5])
    )

    actual = np.array([np.bincount(labels, it, class_count) for it in draws], float)
    predicted = np.array([np.bincount(predictions, it, class_count) for it in draws], float)
    true_positives = np.array(
        [np.bincount(labels, it * (labels == predictions), class_count) for it in draws], float
    )
    rows = actual.sum(1, keepdims=True)

    def weighted_metrics(
        true_positives: Floats, predicted: Floats, suffix: str
    ) -> dict[str, Floats]:
        metrics = {f"accuracy{suffix}": (true_positives / rows).sum(1)}
        for name, values in precision_recall_metrics(true_positives, actual, predicted).items():
            metrics[f"weighted_{name}{suffix}"] = (np.nan_to_num(values) * actual / rows).sum(1)
        return metrics

    majority_class = np.arange(class_count) == actual[0].argmax()
    constant_metrics = weighted_metrics(
        actual * majority_class, rows * majority_class, CONSTANT_CLASSIFIER_SUFFIX
    )
    return to_estimates(weighted_metrics(true_positives, predicted, "") | constant_metrics)
