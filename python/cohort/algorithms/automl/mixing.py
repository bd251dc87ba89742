"""Chooses the ensemble weights of the candidates.

A single greedy selection (Caruana et al., 2004) would overfit the validation rows. Several selections are therefore
averaged, each on a sample of the rows and, for small datasets, of the candidates.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy

BAG_COUNT = 8
SELECTION_STEPS = 12
# The size limit of one sample, and the row count up to which AUC is cheap enough to optimize directly.
MAX_SAMPLE_CELLS = 200_000
SMALL_DATASET_ROWS = 6000
# A member with less weight is not worth its inference time.
MIN_WEIGHT = 0.03


def true_class_probability(outputs: numpy.ndarray, labels: numpy.ndarray) -> Any:
    """Returns the predicted probability of each row's true class, clipped away from 0."""
    if outputs.shape[1] == 1:
        return numpy.where(labels == 1, outputs[:, 0], 1 - outputs[:, 0]).clip(1e-5)
    return outputs[numpy.arange(len(labels)), labels].clip(1e-5)


def loss_for_metric(
    metric: str, labels: numpy.ndarray, width: int, row_weights: numpy.ndarray | None = None
) -> Callable[[Any], float]:
    """Returns the loss for outputs with `width` columns. The default is squared error, which is less noisy than
    accuracy.
    """

    def mean(losses: numpy.ndarray) -> float:
        if row_weights is None:
            return float(losses.mean())
        return float(numpy.average(losses, axis=0, weights=row_weights).mean())

    if metric == "log_loss":
        return lambda it: mean(-numpy.log(true_class_probability(it, labels)))

    truth = (labels[:, None] == numpy.arange(width) if width > 1 else labels[:, None]).astype(
        "float32"
    )
    if metric == "mae":
        return lambda it: mean(abs(it - truth))
    return lambda it: mean((it - truth) ** 2)


def draw_rows(rng: numpy.random.Generator, count: int, size: int, row_weights: Any) -> Any:
    """Draws `size` of `count` rows with replacement, in proportion to their weights."""
    if row_weights is None:
        return rng.integers(count, size=size)
    return rng.choice(count, size, p=row_weights / row_weights.sum())


def rank_loss(labels: numpy.ndarray) -> Callable[[Any], float]:
    """Returns a loss that decreases as binary AUC increases."""
    # Sum the ranks of the positive rows.
    return lambda it: -float(numpy.flatnonzero(labels[it[:, 0].argsort()]).sum())


def select_greedily(
    outputs: Sequence[Any], loss: Callable[[Any], float], steps: int = SELECTION_STEPS
) -> Any:
    counts = numpy.zeros(len(outputs))
    total = numpy.zeros_like(outputs[0])
    best_weights = counts
    best_loss = math.inf

    for step in range(1, steps + 1):
        losses = [loss((total + it) / step) for it in outputs]
        best_index = int(numpy.argmin(losses))
        counts[best_index] += 1
        total += outputs[best_index]
        if losses[best_index] < best_loss:
            best_weights = counts / step
            best_loss = losses[best_index]
    return best_weights


def fit_ensemble_weights(
    outputs: Sequence[Any],
    labels: numpy.ndarray,
    metric: str,
    row_weights: numpy.ndarray | None = None,
) -> list[float]:
    """Returns one weight per candidate, given each candidate's validation outputs."""
    rng = numpy.random.default_rng(0)
    mean_weights = numpy.zeros(len(outputs))
    rows, width = outputs[0].shape
    candidate_fraction = numpy.interp(rows, [SMALL_DATASET_ROWS / 3, SMALL_DATASET_ROWS], [0.6, 1])

    for bag in range(BAG_COUNT):
        candidate_indices = numpy.sort(
            rng.permutation(len(outputs))[: max(4, math.ceil(candidate_fraction * len(outputs)))]
        )
        sample = draw_rows(rng, rows, min(rows, MAX_SAMPLE_CELLS // width), row_weights)
        uses_rank_loss = metric == "auc" and width == 1 and rows <= SMALL_DATASET_ROWS and bag % 2
        loss = (
            rank_loss(labels[sample])
            if uses_rank_loss
            else loss_for_metric(metric, labels[sample], width)
        )
        mean_weights[candidate_indices] += (
            select_greedily([outputs[it][sample] for it in candidate_indices], loss) / BAG_COUNT
        )

    mean_weights[mean_weights < min(MIN_WEIGHT, mean_weights.max())] = 0
    return [float(it) for it in mean_weights / mean_weights.sum()]
