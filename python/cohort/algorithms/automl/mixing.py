"""Finds the weights with which the candidates are combined.

One greedy selection (Caruana et al., 2004) would follow the chance in the validation rows. So several
are averaged, each on a sample of the rows and, if these are few, of the candidates.
"""

import math
from collections.abc import Callable, Sequence
from typing import Any

import numpy

BAGS, STEPS = 8, 12
# The most numbers in one sample. With at most so many rows, AUC is cheap enough to be used itself.
CELLS_MAX, FEW_ROWS = 200_000, 6000
# A lighter member costs more time in each request than it is worth.
WEIGHT_MIN = 0.03


def of_truth(outputs: Any, labels: Any) -> Any:
    """The probability of each row's class, which is never quite 0."""
    if outputs.shape[1] == 1:
        return numpy.where(labels == 1, outputs[:, 0], 1 - outputs[:, 0]).clip(1e-5)
    return outputs[numpy.arange(len(labels)), labels].clip(1e-5)


def loss_of(metric: str, labels: Any, width: int) -> Callable[[Any], float]:
    """For outputs of this width. Mostly it is their squared error, which is steadier than accuracy."""
    if metric == "log_loss":
        return lambda it: float(-numpy.log(of_truth(it, labels)).mean())
    truth = (labels[:, None] == numpy.arange(width) if width > 1 else labels[:, None]).astype(
        "float32"
    )
    if metric == "mae":
        return lambda it: float(abs(it - truth).mean())
    return lambda it: float(((it - truth) ** 2).mean())


def rank_loss(labels: Any) -> Callable[[Any], float]:
    """It falls as the AUC of two classes rises."""
    return lambda it: -float(numpy.flatnonzero(labels[it[:, 0].argsort()]).sum())


def mix(outputs: Sequence[Any], loss: Callable[[Any], float], steps: int = STEPS) -> Any:
    counts, total = numpy.zeros(len(outputs)), numpy.zeros_like(outputs[0])
    best, least = counts, math.inf
    for step in range(1, steps + 1):
        tried = [loss((total + it) / step) for it in outputs]
        chosen = int(numpy.argmin(tried))
        counts[chosen] += 1
        total += outputs[chosen]
        if tried[chosen] < least:
            best, least = counts / step, tried[chosen]
    return best


def weights(outputs: Sequence[Any], labels: Any, metric: str) -> list[float]:
    """`outputs`: of each candidate, for the rows with these labels."""
    random, found = numpy.random.default_rng(0), numpy.zeros(len(outputs))
    rows, width = outputs[0].shape
    share = numpy.interp(rows, [FEW_ROWS / 3, FEW_ROWS], [0.6, 1])
    for bag in range(BAGS):
        among = numpy.sort(
            random.permutation(len(outputs))[: max(4, math.ceil(share * len(outputs)))]
        )
        sample = random.integers(rows, size=min(rows, CELLS_MAX // width))
        is_ranked = metric == "auc" and width == 1 and rows <= FEW_ROWS and bag % 2
        loss = rank_loss(labels[sample]) if is_ranked else loss_of(metric, labels[sample], width)
        found[among] += mix([outputs[it][sample] for it in among], loss) / BAGS
    found[found < min(WEIGHT_MIN, found.max())] = 0
    return [float(it) for it in found / found.sum()]
