"""The numbers that a script logs, and their reports."""

import math
import resource
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from .errors import refuse
from .link import Link, metric_fields

# These are fields of a step's report.
BUILT_IN = ("loss", "accuracy", "learning_rate")
Sums = dict[str, list[float]]


def number(name: object, value: Any) -> Any:
    """A float, or a tensor of one element: reading that now would wait for the GPU."""
    if not isinstance(name, str) or not name:
        refuse(f"a metric is named {name!r}; expected a string")
    if isinstance(value, torch.Tensor):
        if value.numel() != 1:
            refuse(
                f"the metric `{name}` has the shape {list(value.shape)}; expected one number, such as its mean()"
            )
        return value.detach().clone()
    try:
        return float(value)
    except (TypeError, ValueError):
        refuse(f"the metric `{name}` is a {type(value).__name__}; expected a number")


class Means:
    def __init__(self) -> None:
        self._values: list[tuple[str, Any, int]] = []

    def add(self, values: Mapping[str, Any], weight: int) -> None:
        self._values += [
            (name, number(name, value), weight) for name, value in values.items() if weight
        ]

    def sums(self) -> Sums:
        """The weighted sum and the weight of each metric."""
        return summed(
            {name: [float(value) * weight, weight]} for name, value, weight in self._values
        )


def summed(parts: Iterable[Sums]) -> Sums:
    sums: Sums = {}
    for part in parts:
        for name, (total, weight) in part.items():
            before = sums.get(name, [0.0, 0])
            sums[name] = [before[0] + total, before[1] + weight]
    return sums


def merged(ranks: Iterable[Sums]) -> dict[str, float]:
    return {name: total / weight for name, (total, weight) in summed(ranks).items()}


def of_training(metrics: Mapping[str, float]) -> dict[str, float]:
    return {name if ":" in name else f"train:{name}": value for name, value in metrics.items()}


def report_points(link: Link, step: int, metrics: Mapping[str, float]) -> None:
    if metrics:
        link.report("points", step=step, **metric_fields(of_training(metrics)))


def report_step(link: Link, metrics: Mapping[str, float], step: int, **fields: Any) -> None:
    built_in = {name: it for name, it in metrics.items() if name in BUILT_IN and math.isfinite(it)}
    memory = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024
    link.report("step", step=step, tokens_per_second=0.0, memory_bytes=memory, **built_in, **fields)
    report_points(link, step, {name: it for name, it in metrics.items() if name not in built_in})
