"""Benchmarks two models in alternating turns, so other load on the host affects both equally."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

import numpy

ROUNDS = 7
TURN_SECONDS = 0.1
MIN_CALLS_PER_TURN = 3
# Gives the other library's threads time to stop spinning.
PAUSE_SECONDS = 0.02

# Creates a context manager that yields a function for invoking one of the models.
InvokerFactory = Callable[[], AbstractContextManager[Callable[[Any], Any]]]


@dataclass
class Timings:
    """Call latencies in seconds, as [original, optimised]."""

    medians: list[float]
    p99_latencies: list[float]

    @property
    def speedup(self) -> float:
        """The ratio of the medians, so that it agrees with the times shown beside it."""
        return self.medians[0] / self.medians[1]


def measure(invokers: list[InvokerFactory], inputs: list[Any]) -> Timings:
    turns: list[list[list[float]]] = [[], []]
    input_cycles = [itertools.cycle(inputs) for _ in invokers]

    for round_index in range(ROUNDS):
        for model_index in (0, 1) if round_index % 2 else (1, 0):
            time.sleep(PAUSE_SECONDS)
            with invokers[model_index]() as invoke:
                # Warm up.
                invoke(inputs[0])
                latencies: list[float] = []
                deadline = time.perf_counter() + TURN_SECONDS
                while len(latencies) < MIN_CALLS_PER_TURN or time.perf_counter() < deadline:
                    batch = next(input_cycles[model_index])
                    start = time.perf_counter()
                    invoke(batch)
                    latencies.append(time.perf_counter() - start)
            turns[model_index].append(latencies)

    # Each turn counts once. Pooling the calls would favour the turns in which the host was fast.
    medians = [float(numpy.median([numpy.median(turn) for turn in it])) for it in turns]
    p99_latencies = [float(numpy.percentile(numpy.concatenate(it), 99)) for it in turns]
    return Timings(medians, p99_latencies)
