"""Wraps the ensemble for forecasting: converts series into features, and its outputs into forecasts.

The ensemble works in normalized units: the distance from a series' level, divided by its spread (see `lags.py`).
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy

from .frequency import Frequency
from .known import KnownColumn, known_features
from .lags import ForecastQueries, LagFeatures, LagFeaturizer, fill_nan
from .series import Series, SeriesKey

FORECASTER_FILE = "forecast.json"
HISTORY_FILE = "history.npz"
# Each step's quantiles use at least this many errors, borrowed from nearby steps if necessary.
MIN_POOLED_ERRORS = 400


def soft_log(values: numpy.ndarray, bend: float) -> Any:
    """Compresses large values: roughly linear up to `bend`, and logarithmic beyond it."""
    return bend * numpy.arcsinh(values / bend)


def compute_quantile_margins(
    errors: numpy.ndarray,
    steps: numpy.ndarray,
    horizon: int,
    levels: Sequence[float],
    is_median: bool,
) -> list[list[float]]:
    """Returns each step's quantile offsets from the point forecast.

    `is_median` says whether the point forecast targets the median rather than the mean.
    """
    counts = numpy.bincount(steps)
    observed_steps = numpy.flatnonzero(counts)
    mean_errors = (
        numpy.bincount(steps, abs(soft_log(errors, 1)))[observed_steps] / counts[observed_steps]
    )

    # Errors grow as a power of the step. Dividing that out allows pooling across steps.
    power = 0.0
    if len(observed_steps) > 1 and mean_errors.all():
        coefficients = numpy.polyfit(
            numpy.log(observed_steps), numpy.log(mean_errors), 1, w=counts[observed_steps] ** 0.5
        )
        power = float(numpy.clip(coefficients[0], 0, 1))

    order = steps.argsort(kind="stable")
    steps, errors, margins_by_step = steps[order], (errors / steps**power)[order], []
    for step in range(1, horizon + 1):
        low, high = steps.searchsorted([step / 1.3, step * 1.3])
        padding = max(0, MIN_POOLED_ERRORS - (high - low) + 1) // 2
        # Widen the range on both sides. Padding that does not fit on one side moves to the other.
        low, high = (
            low - padding - max(0, high + padding - len(steps)),
            high + padding + max(0, padding - low),
        )
        pooled_errors = errors[max(0, low) : high]

        # The model is refitted later, and its bias may then flip sign. Add a copy of the errors with the opposite
        # bias.
        pooled_errors = numpy.hstack(
            [
                pooled_errors,
                pooled_errors
                - 2 * (numpy.median(pooled_errors) if is_median else pooled_errors.mean()),
            ]
        )
        margins = numpy.quantile(pooled_errors, [*levels, 0.5], method="weibull")
        margins_by_step.append(((margins[:-1] - is_median * margins[-1]) * step**power).tolist())
    return margins_by_step


@dataclass
class Forecaster:
    # The prepared table's columns: the series keys, the time and the target.
    columns: list[str]
    # The time column's type: `date`, `timestamp`, or `integer` for years.
    kind: str
    frequency: Frequency
    lags: LagFeaturizer
    # The quantile levels, such as 0.1 and 0.9.
    levels: list[float]
    # True if the training data has no negative values.
    is_positive: bool
    # Whether the values in one step are added up instead of averaged.
    sums_values: bool = field(default=False, kw_only=True)
    # The base forecast blends the naive forecasts with these weights. The ensemble predicts a correction in
    # `soft_log` space, which is clipped to `limits`, the range seen in training.
    weights: list[float] = field(default_factory=list)
    # The value at which `soft_log` changes from linear to logarithmic.
    bend: float = 1.0
    limits: list[float] = field(default_factory=list)
    # Quantile offsets for each step and quantile level, in units of the spread.
    margins: list[list[float]] = field(default_factory=list)
    # The columns that follow `columns` in the prepared table.
    known: list[KnownColumn] = field(default_factory=list)
    # One of `SIMPLE_METHODS` if that method replaces the ensemble, and otherwise empty.
    method: str = ""

    @property
    def names(self) -> list[str]:
        return [f"p{100 * it:g}" for it in self.levels]

    def featurize(self, series: Sequence[Series], queries: ForecastQueries) -> LagFeatures:
        lagged = self.lags(self.frequency, series, queries)
        if self.known:
            lagged.known = known_features(self.known, self.lags, series, queries, lagged)
        return lagged

    def start(self, lagged: LagFeatures) -> Any:
        """Returns the forecast before the ensemble's correction, in units of the spread."""
        return (lagged.guesses * self.weights).sum(axis=1)

    def features(self, lagged: LagFeatures, codes: numpy.ndarray) -> Any:
        """Builds the feature matrix, whose first column is the compressed base forecast.

        `codes` holds the category of each row's series.
        """
        base = self.start(lagged)[:, None]
        past = soft_log(numpy.hstack([base, lagged.guesses - base, lagged.past]), 2)
        return numpy.column_stack([past, lagged.future, lagged.known, codes]).astype("float32")

    def correction(self, outputs: numpy.ndarray) -> Any:
        return self.bend * numpy.sinh(numpy.clip(outputs, *self.limits) / self.bend)

    def scores(self, lagged: LagFeatures, outputs: numpy.ndarray) -> Any:
        """Returns the point forecasts. A series that is too short is forecast at its current level."""
        if self.method:
            is_too_short = numpy.isnan(lagged.spread)
            return numpy.where(is_too_short, lagged.level, lagged.simple_forecast(self.method))

        change = fill_nan(lagged.spread, 0) * (self.start(lagged) + self.correction(outputs))
        return self.clip_negative(lagged.level + change, lagged.has_negative)

    def quantiles(self, lagged: LagFeatures, scores: numpy.ndarray) -> Any:
        """Returns one column per quantile level, with NaN for series that are too short."""
        # The first column of `future` is the number of steps ahead.
        margins = numpy.array(self.margins)[lagged.future[:, 0].astype(int) - 1]
        values = scores[:, None] + lagged.spread[:, None] * margins
        return self.clip_negative(values, lagged.has_negative[:, None])

    def clip_negative(self, values: numpy.ndarray, has_negative: numpy.ndarray) -> Any:
        return numpy.where(self.is_positive & ~has_negative & (values < 0), 0.0, values)

    def save(self, folder: Path, series: Sequence[Series]) -> None:
        """Saves the forecaster with the tail of each series, to extend requests that have too little history."""
        tail_starts = [max(0, len(it.values) - self.lags.lookback) for it in series]
        tails = [it.values[tail_start:] for it, tail_start in zip(series, tail_starts, strict=True)]
        series_index = [
            [item.key, item.anchor, item.anchored - tail_start, len(item.values) - tail_start]
            for item, tail_start in zip(series, tail_starts, strict=True)
        ]

        arrays = {"values": numpy.hstack(tails)}
        if self.known:
            known_tails = [
                item.known[tail_start : len(item.values)]
                for item, tail_start in zip(series, tail_starts, strict=True)
            ]
            arrays["known"] = numpy.vstack(known_tails)

        (folder / FORECASTER_FILE).write_text(json.dumps(asdict(self) | {"series": series_index}))
        numpy.savez_compressed(folder / HISTORY_FILE, **arrays)

    @classmethod
    def read(cls, folder: Path) -> tuple[Forecaster, dict[SeriesKey, Series]]:
        fields = json.loads((folder / FORECASTER_FILE).read_text())
        history = {}
        offset = 0
        with numpy.load(folder / HISTORY_FILE) as arrays:
            values = arrays["values"]
            known = arrays.get("known")
        for key, anchor, anchored, size in fields.pop("series"):
            tail = slice(offset, offset + size)
            known_tail = None if known is None else known[tail]
            history[tuple(key)] = Series(tuple(key), values[tail], anchor, anchored, known_tail)
            offset += size

        fields |= {
            "frequency": Frequency(**fields["frequency"]),
            "lags": LagFeaturizer(**fields["lags"]),
            "known": [KnownColumn(**it) for it in fields.get("known", ())],
        }
        return cls(**fields), history

    def completed(self, series: Series, history: Series) -> Series:
        """Extends `series` backwards with values from training, up to the lookback length."""
        missing_steps = self.lags.lookback - len(series.values)
        (step,), (is_off_grid,) = self.frequency.steps(series.anchor, numpy.array([history.anchor]))
        positions = (
            numpy.arange(len(history.values))
            - history.anchored
            + step
            + series.anchored
            + missing_steps
        )
        is_used = (positions >= 0) & (positions < missing_steps) & ~numpy.isnan(history.values)
        if is_off_grid or not is_used.any():
            return series

        values = numpy.hstack([numpy.full(missing_steps, numpy.nan), series.values])
        values[positions[is_used]] = history.values[is_used]
        extended = replace(series, values=values, anchored=series.anchored + missing_steps)
        if self.known:
            earlier = numpy.full((missing_steps, len(self.known)), numpy.nan)
            is_earlier = (positions >= 0) & (positions < missing_steps)
            earlier[positions[is_earlier]] = history.known[is_earlier]
            extended.known = numpy.vstack([earlier, series.known])
        return extended
