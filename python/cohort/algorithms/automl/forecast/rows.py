"""Samples the rows for the search. Each series is split chronologically into training, validation and test."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy

from .lags import MIN_RECENT_VALUES, ForecastQueries, LagFeaturizer
from .series import Series

# Limits on the history values read for one split, and on the number of test rows.
MAX_HISTORY_CELLS = 20_000_000
MAX_TEST_ROWS = 50_000
# When rows are subsampled, each origin still gets at least this many steps.
MIN_STEPS_PER_ORIGIN = 3


def min_series_length(horizon: int) -> int:
    return max(3 * horizon, 2 * horizon + 12)


@dataclass
class SplitQueries:
    train: ForecastQueries
    validation: ForecastQueries
    test: ForecastQueries
    # Per series, the number of steps before its test period, or its full length if it has none.
    ends: Any


def true_values(series: Sequence[Series], queries: ForecastQueries) -> Any:
    starts = numpy.cumsum([0] + [len(it.values) for it in series])[queries.owners]
    positions = (starts + queries.origins)[queries.which] + queries.steps
    return numpy.hstack([it.values for it in series])[positions]


def sample_queries(
    lags: LagFeaturizer,
    starts: numpy.ndarray,
    ends: numpy.ndarray,
    rows: int,
    rng: numpy.random.Generator,
) -> ForecastQueries:
    """Samples about `rows` queries, with origins at or after `starts` and target steps before `ends`."""
    bounds = numpy.cumsum(numpy.append(0, (ends - 1 - starts).clip(0)))
    count = min(
        bounds[-1],
        rows // min(lags.horizon, MIN_STEPS_PER_ORIGIN),
        MAX_HISTORY_CELLS // lags.lookback,
    )
    sample = numpy.sort(rng.choice(bounds[-1], count, replace=False))
    series_indices = bounds.searchsorted(sample, "right") - 1
    origins = sample - bounds[series_indices] + starts[series_indices]

    steps_per_origin = min(lags.horizon, rows // max(1, count))
    # Spread the steps evenly over the horizon. All steps are used if the row budget allows.
    steps = 1 + (
        (numpy.arange(steps_per_origin) + rng.random((count, 1))) * lags.horizon / steps_per_origin
    ).astype(int)
    is_inside = origins[:, None] + steps < ends[series_indices, None]
    return ForecastQueries(series_indices, origins, is_inside.nonzero()[0], steps[is_inside])


def split_series(
    series: Sequence[Series], lags: LagFeaturizer, rows: int, seed: int
) -> SplitQueries:
    """Splits the series so that no target step of one split lies after an origin of the next."""
    horizon = lags.horizon
    rng = numpy.random.default_rng(seed)
    lengths = numpy.array([len(it.values) for it in series])

    recent = (it.values[:-horizon][-lags.window :] for it in series)
    test_series = numpy.flatnonzero(
        [(~numpy.isnan(it)).sum() >= MIN_RECENT_VALUES for it in recent]
    )
    ends = lengths.copy()
    ends[test_series] -= horizon
    test_series = numpy.sort(rng.permutation(test_series)[: max(1, MAX_TEST_ROWS // horizon)])

    validation_lengths = numpy.maximum(numpy.minimum(2 * horizon, ends // 3), ends // 5).clip(
        horizon
    )
    # Skip the first origins of a series, whose spread would be mostly noise.
    starts = numpy.minimum(lags.short, (ends - validation_lengths) // 3).clip(MIN_RECENT_VALUES) - 1
    validation_starts = numpy.maximum(ends - validation_lengths, starts + 1)

    return SplitQueries(
        sample_queries(lags, starts, numpy.minimum(validation_starts, ends), rows * 3 // 4, rng),
        sample_queries(lags, validation_starts - 1, ends, rows // 4, rng),
        ForecastQueries.every(test_series.tolist(), (ends[test_series] - 1).tolist(), horizon),
        ends,
    )
