"""Chooses the rows of the search. Each series is cut into training, validation and test, in this order."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy

from .lags import VALUES_MIN, Lags, Questions
from .series import Series

# The values of the past that are read for one part, and the most rows of the test.
CELLS_MAX, TESTED_MAX = 20_000_000, 50_000
# If not all rows fit, each origin gets at least so many steps.
STEPS_MIN = 3


def steps_needed(horizon: int) -> int:
    return max(3 * horizon, 2 * horizon + 12)


@dataclass
class Parts:
    train: Questions
    validation: Questions
    test: Questions
    # For each series, the steps before its test. A series without a test keeps all.
    ends: Any


def truth(series: Sequence[Series], asked: Questions) -> Any:
    starts = numpy.cumsum([0] + [len(it.values) for it in series])[asked.owners]
    places = (starts + asked.origins)[asked.which] + asked.steps
    return numpy.hstack([it.values for it in series])[places]


def drawn(lags: Lags, starts: Any, ends: Any, rows: int, random: Any) -> Questions:
    """About so many rows whose origins are not before `starts`, and whose steps are before `ends`."""
    bounds = numpy.cumsum(numpy.append(0, (ends - 1 - starts).clip(0)))
    count = min(bounds[-1], rows // min(lags.horizon, STEPS_MIN), CELLS_MAX // lags.lookback)
    chosen = numpy.sort(random.choice(bounds[-1], count, replace=False))
    owners = bounds.searchsorted(chosen, "right") - 1
    origins = chosen - bounds[owners] + starts[owners]
    each = min(lags.horizon, rows // max(1, count))
    # Spread over the horizon; all steps if there is room for them.
    steps = 1 + ((numpy.arange(each) + random.random((count, 1))) * lags.horizon / each).astype(int)
    is_inside = origins[:, None] + steps < ends[owners, None]
    return Questions(owners, origins, is_inside.nonzero()[0], steps[is_inside])


def divide(series: Sequence[Series], lags: Lags, rows: int, seed: int) -> Parts:
    """No step that training forecasts lies after an origin of the validation, and likewise for the test."""
    horizon, random = lags.horizon, numpy.random.default_rng(seed)
    lengths = numpy.array([len(it.values) for it in series])
    recent = (it.values[:-horizon][-lags.window :] for it in series)
    tested = numpy.flatnonzero([(~numpy.isnan(it)).sum() >= VALUES_MIN for it in recent])
    ends = lengths.copy()
    ends[tested] -= horizon
    tested = numpy.sort(random.permutation(tested)[: max(1, TESTED_MAX // horizon)])
    held = numpy.maximum(numpy.minimum(2 * horizon, ends // 3), ends // 5).clip(horizon)
    # The first origins of a series would have a spread that is mostly chance.
    starts = numpy.minimum(lags.short, (ends - held) // 3).clip(VALUES_MIN) - 1
    cuts = numpy.maximum(ends - held, starts + 1)
    return Parts(
        drawn(lags, starts, numpy.minimum(cuts, ends), rows * 3 // 4, random),
        drawn(lags, cuts - 1, ends, rows // 4, random),
        Questions.every(tested.tolist(), (ends[tested] - 1).tolist(), horizon),
        ends,
    )
