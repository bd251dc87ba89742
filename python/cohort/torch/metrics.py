"""Aggregates the metrics that a script logs, and reports them to the worker."""

import math
import resource
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from .dtensors import is_dtensor
from .errors import raise_usage_error
from .link import WorkerLink, metric_fields

# The metrics that have their own field in a step report.
BUILT_IN_METRICS = ("loss", "accuracy", "learning_rate")
# Maps each metric to [weighted sum, total weight].
WeightedSums = dict[str, list[float]]


def number(name: object, value: Any) -> Any:
    """Returns a metric as a float or a one-element tensor. Tensors are not read yet, to avoid a GPU sync."""
    if not isinstance(name, str) or not name:
        raise_usage_error(f"a metric is named {name!r}; expected a string")

    if is_dtensor(value):
        value = value.detach().full_tensor()
    if isinstance(value, torch.Tensor):
        if value.numel() != 1:
            raise_usage_error(
                f"the metric `{name}` has the shape {list(value.shape)}; expected one number, such as its mean()"
            )
        return value.detach().clone()

    try:
        return float(value)
    except (TypeError, ValueError):
        raise_usage_error(f"the metric `{name}` is a {type(value).__name__}; expected a number")


class MetricAccumulator:
    def __init__(self) -> None:
        self._values: list[tuple[str, Any, float]] = []

    def add(self, values: Mapping[str, Any], weight: float) -> None:
        self._values += [
            (name, number(name, value), weight) for name, value in values.items() if weight
        ]

    def move_to(self, other: "MetricAccumulator", weight: float) -> None:
        """Moves all values to `other`, where they get `weight`."""
        other._values += [(name, value, weight) for name, value, _ in self._values if weight]
        self._values = []

    def sums(self) -> WeightedSums:
        """Returns the weighted sum and the total weight of each metric."""
        return add_sums(
            {name: [float(value) * weight, weight]} for name, value, weight in self._values
        )


def add_sums(parts: Iterable[WeightedSums]) -> WeightedSums:
    sums: WeightedSums = {}
    for part in parts:
        for name, (total, weight) in part.items():
            previous = sums.get(name, [0.0, 0])
            sums[name] = [previous[0] + total, previous[1] + weight]
    return sums


def mean_over_ranks(sums_by_rank: Iterable[WeightedSums]) -> dict[str, float]:
    return {name: total / weight for name, (total, weight) in add_sums(sums_by_rank).items()}


def with_train_prefix(metrics: Mapping[str, float]) -> dict[str, float]:
    return {name if ":" in name else f"train:{name}": value for name, value in metrics.items()}


def report_points(link: WorkerLink, step: int, metrics: Mapping[str, float]) -> None:
    if metrics:
        link.report("points", step=step, **metric_fields(with_train_prefix(metrics)))


def report_step(link: WorkerLink, metrics: Mapping[str, float], step: int, **fields: Any) -> None:
    built_in = {
        name: value
        for name, value in metrics.items()
        if name in BUILT_IN_METRICS and math.isfinite(value)
    }
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    link.report("step", step=step, tokens_per_second=0.0, memory_bytes=memory, **built_in, **fields)
    report_points(
        link, step, {name: value for name, value in metrics.items() if name not in built_in}
    )
