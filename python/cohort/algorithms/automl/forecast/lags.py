"""Turns a series' history into lag features, using no value after the forecast origin.

Values are centered on the recent level (mean) and divided by the recent spread (mean absolute deviation). Series of
any scale can therefore share one model, which also generalizes to levels unseen in training.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy

from .frequency import DAY, HOUR, Frequency, day_within, to_datetime64
from .series import Series

if TYPE_CHECKING:
    from numpy.typing import ArrayLike

# The spread is undefined for a series with fewer recent values.
MIN_RECENT_VALUES = 3
RECENT_LAGS = 6
# The columns of `LagFeatures.simple`. A model that does not beat these methods is replaced by the best of them.
SIMPLE_METHODS = ("last-value", "last-season", "long-term-median", "long-term-mean")
# Limits the number of history values held in memory at once.
MAX_BATCH_CELLS = 2_000_000
# Maps each calendar feature to (longest step, shortest history, extractor). With less history, a model would use
# the feature to memorize individual days.
CALENDAR_FEATURES: dict[str, tuple[float, float, Callable[[Any], Any]]] = {
    "minute": (HOUR / 2, 6 * HOUR, lambda it: it % HOUR / 60),
    "hour": (DAY / 2, 3 * DAY, lambda it: it % DAY / HOUR),
    # The Unix epoch was a Thursday, so adding 3 makes Monday 0.
    "weekday": (1.5 * DAY, 21 * DAY, lambda it: (it // DAY + 3) % 7),
    "day": (14 * DAY, 365 * DAY, lambda it: day_within(it, "M")),
    "month": (190 * DAY, 700 * DAY, lambda it: to_datetime64(it, "M").astype("int64") % 12),
    "day_of_year": (14 * DAY, 700 * DAY, lambda it: day_within(it, "Y")),
}


def mean(values: numpy.ndarray) -> Any:
    """Returns each row's mean over its non-NaN values, or NaN if there are none."""
    is_known = ~numpy.isnan(values)
    with numpy.errstate(invalid="ignore"):
        return numpy.where(is_known, values, 0).sum(axis=1) / is_known.sum(axis=1)


def median(values: numpy.ndarray) -> Any:
    sorted_values = numpy.sort(values, axis=1)
    rows = numpy.arange(len(values))
    count = (~numpy.isnan(values)).sum(axis=1)
    return (sorted_values[rows, (count - 1) // 2] + sorted_values[rows, count // 2]) / 2


def first(values: numpy.ndarray) -> Any:
    return values[numpy.arange(len(values)), numpy.isnan(values).argmin(axis=1)]


def fill_nan(values: numpy.ndarray, fallback: ArrayLike) -> Any:
    return numpy.where(numpy.isnan(values), fallback, values)


@dataclass
class ForecastQueries:
    """The (origin, step) pairs to forecast. An origin is the last step whose value may be used."""

    # Per origin: the index of its series, and its position within that series.
    owners: Any
    origins: Any
    # Per row: the index of its origin (ascending), and the number of steps ahead (from 1).
    which: Any
    steps: Any

    @classmethod
    def every(
        cls, series_indices: Sequence[int], origins: Sequence[int], horizon: int
    ) -> ForecastQueries:
        origin_indices, steps = numpy.divmod(numpy.arange(len(series_indices) * horizon), horizon)
        return cls(numpy.array(series_indices), numpy.array(origins), origin_indices, steps + 1)


@dataclass
class LagFeatures:
    """Feature arrays with one row per query."""

    # In the target's units. The spread is NaN if the series is too short.
    level: Any
    spread: Any
    # The forecast of each of `SIMPLE_METHODS`. Without a season, the last season is the last value.
    simple: Any
    has_negative: Any
    # In units of the spread: several simple forecasts, and other features of the history.
    guesses: Any
    past: Any
    # The number of steps ahead, and the calendar features of the forecast time.
    future: Any
    # The features of the known columns, which `Forecaster.featurize` fills in.
    known: Any

    def simple_forecast(self, method: str) -> Any:
        return self.simple[:, SIMPLE_METHODS.index(method)]


@dataclass
class LagFeaturizer:
    horizon: int
    seasons: list[int]
    # Keys of `CALENDAR_FEATURES`.
    parts: list[str]

    @classmethod
    def of(cls, frequency: Frequency, horizon: int, max_series_length: int) -> LagFeaturizer:
        """Selects the seasons and calendar features that the longest training series can support."""
        parts = [
            name
            for name, (step, history, _) in CALENDAR_FEATURES.items()
            if frequency.length <= step and max_series_length * frequency.length >= history
        ]
        return cls(
            horizon,
            [it for it in frequency.seasons() if it + horizon // 2 < max_series_length],
            parts,
        )

    @property
    def short(self) -> int:
        """The number of recent steps that the level is averaged over."""
        return self.seasons[0] if self.seasons else 4

    @property
    def window(self) -> int:
        """The number of recent steps used for the spread and the trend."""
        return self.short * int(numpy.clip(max(24, 2 * self.horizon) // self.short + 1, 3, 12))

    def repeats(self, season: int) -> int:
        return int(numpy.clip(700 // season, 2, 8))

    @property
    def lookback(self) -> int:
        return max([self.window, *(it * self.repeats(it) + self.short for it in self.seasons)])

    def __call__(
        self, frequency: Frequency, series: Sequence[Series], queries: ForecastQueries
    ) -> LagFeatures:
        all_values = numpy.hstack([it.values for it in series])
        starts = numpy.cumsum([0] + [len(it.values) for it in series])[queries.owners]

        batch_size = max(1, MAX_BATCH_CELLS // self.lookback)
        lag_offsets = numpy.arange(self.lookback)
        batches = []
        for offset in range(0, len(queries.origins), batch_size):
            positions = queries.origins[offset : offset + batch_size, None] - lag_offsets
            past = all_values[starts[offset : offset + batch_size, None] + positions.clip(0)]
            past[positions < 0] = numpy.nan
            rows = slice(*queries.which.searchsorted([offset, offset + batch_size]))
            batches.append(
                self.featurize_history(past, queries.which[rows] - offset, queries.steps[rows])
            )

        series_indices = queries.owners[queries.which]
        anchors, anchor_indices = numpy.array([(it.anchor, it.anchored) for it in series])[
            series_indices
        ].T
        times = frequency.times(
            anchors, queries.origins[queries.which] + queries.steps - anchor_indices
        )
        future = numpy.column_stack(
            [queries.steps, *(CALENDAR_FEATURES[it][2](times) for it in self.parts)]
        )

        level, spread, simple, has_negative, guesses, past = map(
            numpy.concatenate, zip(*batches, strict=True)
        )
        known = numpy.empty((len(future), 0), "float32")
        return LagFeatures(level, spread, simple, has_negative, guesses, past, future, known)

    def featurize_history(
        self, past: numpy.ndarray, origin_indices: numpy.ndarray, steps: numpy.ndarray
    ) -> tuple[Any, ...]:
        """Computes the features from `past`, which holds each origin's values, newest first."""
        level_window = self.short
        recent = past[:, : self.window]
        latest = first(past)
        level = fill_nan(mean(recent[:, :level_window]), latest)
        averages = [it(past)[origin_indices] for it in (median, mean)]
        spread = mean(abs(recent - mean(recent)[:, None]))
        # Treat a spread at the level of rounding error as zero.
        spread[spread <= 1e-9 * abs(level)] = 0
        spread[(~numpy.isnan(recent)).sum(axis=1) < MIN_RECENT_VALUES] = numpy.nan

        unit = numpy.where(spread > 0, spread, 1)
        scaled = (past - level[:, None]) / unit[:, None]
        recent = scaled[:, : self.window]
        last = first(scaled)
        changes = recent[:, :-level_window] - recent[:, level_window:]
        slope = fill_nan(mean(changes), 0)[origin_indices] / level_window

        levels = [
            last,
            mean(recent[:, :3]),
            median(recent[:, :level_window]),
            mean(recent),
            median(recent),
        ]
        simple_forecasts = [
            numpy.zeros(len(origin_indices)),
            *(it[origin_indices] for it in levels),
        ]
        simple_forecasts += [
            last[origin_indices] + slope * steps,
            slope * (steps + (level_window - 1) / 2),
        ]

        roughness = mean(abs(numpy.diff(recent[:, : max(level_window, RECENT_LAGS)])))
        origin_features = [
            *recent.T[1:RECENT_LAGS],
            mean(changes[:, :level_window]),
            mean(scaled),
            roughness,
        ]
        origin_features += [mean(abs(changes)), level / unit]
        history_features = [it[origin_indices] for it in origin_features]
        naive = latest[origin_indices]

        for season in self.seasons:
            cycles = season * numpy.arange(self.repeats(season))
            positions = (origin_indices[:, None], (-steps % season)[:, None] + cycles)
            same_phase = scaled[positions]
            if season == level_window:
                naive = fill_nan(first(past[positions]), naive)
            growth = fill_nan(
                mean(scaled[:, :level_window] - scaled[:, season : season + level_window]), 0
            )[origin_indices]

            # For each earlier season, measure how the series moved over the same steps: once from that season's
            # level, and once from its value at the origin.
            past_levels = numpy.column_stack(
                [mean(scaled[:, it : it + level_window]) for it in cycles + season]
            )
            change_from_level = same_phase - past_levels[origin_indices]
            change_from_last = same_phase - scaled[:, cycles + season][origin_indices]
            seasons_ahead = -(-steps // season)
            simple_forecasts += [
                first(same_phase),
                median(same_phase),
                first(same_phase) + growth * seasons_ahead,
            ]
            simple_forecasts += [
                mean(change_from_level),
                median(change_from_level[:, :3]),
                last[origin_indices] + mean(change_from_last),
            ]

            neighbors = (positions[1][:, :1] + [-1, 1]).clip(0)
            history_features += [same_phase[:, 1], *scaled[positions[0], neighbors].T]
            # A deviation from the seasonal pattern decays over the horizon.
            surprise = (mean(change_from_last) - mean(change_from_level)) + last[origin_indices]
            history_features += [surprise * 0.8**steps, surprise * 0.97**steps]

        forecast_matrix = fill_nan(numpy.column_stack(simple_forecasts), 0).astype("float32")
        return (
            level[origin_indices],
            spread[origin_indices],
            numpy.column_stack([latest[origin_indices], naive, *averages]),
            (past < 0).any(axis=1)[origin_indices],
            forecast_matrix,
            numpy.column_stack(history_features).astype("float32"),
        )
