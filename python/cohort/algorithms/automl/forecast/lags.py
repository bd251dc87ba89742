"""Turns the past of a series into features. Nothing here gets a value from after the origin.

Values are measured from the recent level, in units of the recent spread. So series of any size share
a model, and a level that training has never seen is nothing new to it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import numpy

from .frequency import DAY, HOUR, Frequency, dates, day_in
from .series import Series

# With fewer recent values, a series has no spread.
VALUES_MIN, RECENT = 3, 6
# So many values of the past are held at a time.
CELLS = 2_000_000
# For each part of the calendar: the longest step and the shortest history for which it is used.
# With less history, a model would use it to recall single days.
CALENDAR: dict[str, tuple[float, float, Callable[[Any], Any]]] = {
    "minute": (HOUR / 2, 6 * HOUR, lambda it: it % HOUR / 60),
    "hour": (DAY / 2, 3 * DAY, lambda it: it % DAY / HOUR),
    "weekday": (1.5 * DAY, 21 * DAY, lambda it: (it // DAY + 3) % 7),
    "day": (14 * DAY, 365 * DAY, lambda it: day_in(it, "M")),
    "month": (190 * DAY, 700 * DAY, lambda it: dates(it, "M").astype("int64") % 12),
    "day_of_year": (14 * DAY, 700 * DAY, lambda it: day_in(it, "Y")),
}


def mean(values: Any) -> Any:
    """Of the known values of each row; NaN if it has none. Likewise `median` and `first`."""
    is_known = ~numpy.isnan(values)
    with numpy.errstate(invalid="ignore"):
        return numpy.where(is_known, values, 0).sum(axis=1) / is_known.sum(axis=1)


def median(values: Any) -> Any:
    ordered, rows = numpy.sort(values, axis=1), numpy.arange(len(values))
    count = (~numpy.isnan(values)).sum(axis=1)
    return (ordered[rows, (count - 1) // 2] + ordered[rows, count // 2]) / 2


def first(values: Any) -> Any:
    return values[numpy.arange(len(values)), numpy.isnan(values).argmin(axis=1)]


def either(values: Any, others: Any) -> Any:
    return numpy.where(numpy.isnan(values), others, values)


@dataclass
class Questions:
    """What is forecast. An origin is the last step that may be known."""

    # For each origin: the index of its series, and its index in the values of that.
    owners: Any
    origins: Any
    # For each row, in rising order: the index of its origin. And its steps after that, from 1.
    which: Any
    steps: Any

    @classmethod
    def every(cls, owners: Sequence[int], origins: Sequence[int], horizon: int) -> Questions:
        which, steps = numpy.divmod(numpy.arange(len(owners) * horizon), horizon)
        return cls(numpy.array(owners), numpy.array(origins), which, steps + 1)


@dataclass
class Lagged:
    """All have one row for each question."""

    # In the target's units. The spread is NaN if the series is too short.
    level: Any
    spread: Any
    naive: Any
    has_negative: Any
    # In units of the spread: some simple forecasts, and what else describes the past.
    guesses: Any
    past: Any
    # The step, and the calendar at it.
    future: Any


@dataclass
class Lags:
    horizon: int
    seasons: list[int]
    # Keys of `CALENDAR`.
    parts: list[str]

    @classmethod
    def of(cls, frequency: Frequency, horizon: int, longest: int) -> Lags:
        """`longest`: the most steps that a series has for training."""
        parts = [
            name
            for name, (step, history, _) in CALENDAR.items()
            if frequency.length <= step and longest * frequency.length >= history
        ]
        return cls(
            horizon, [it for it in frequency.seasons() if it + horizon // 2 < longest], parts
        )

    @property
    def short(self) -> int:
        """The steps that give the level."""
        return self.seasons[0] if self.seasons else 4

    @property
    def window(self) -> int:
        """Those that give the spread and the trend."""
        return self.short * int(numpy.clip(max(24, 2 * self.horizon) // self.short + 1, 3, 12))

    def repeats(self, season: int) -> int:
        return int(numpy.clip(700 // season, 2, 8))

    @property
    def lookback(self) -> int:
        return max([self.window, *(it * self.repeats(it) + self.short for it in self.seasons)])

    def __call__(self, frequency: Frequency, series: Sequence[Series], asked: Questions) -> Lagged:
        flat = numpy.hstack([it.values for it in series])
        starts = numpy.cumsum([0] + [len(it.values) for it in series])[asked.owners]
        size, back, pieces = max(1, CELLS // self.lookback), numpy.arange(self.lookback), []
        for at in range(0, len(asked.origins), size):
            places = asked.origins[at : at + size, None] - back
            past = flat[starts[at : at + size, None] + places.clip(0)]
            past[places < 0] = numpy.nan
            rows = slice(*asked.which.searchsorted([at, at + size]))
            pieces.append(self.of_past(past, asked.which[rows] - at, asked.steps[rows]))
        owners = asked.owners[asked.which]
        anchors, anchored = numpy.array([(it.anchor, it.anchored) for it in series])[owners].T
        times = frequency.times(anchors, asked.origins[asked.which] + asked.steps - anchored)
        future = numpy.column_stack([asked.steps, *(CALENDAR[it][2](times) for it in self.parts)])
        level, spread, naive, has_negative, guesses, past = map(
            numpy.concatenate, zip(*pieces, strict=True)
        )
        return Lagged(level, spread, naive, has_negative, guesses, past, future)

    def of_past(self, past: Any, which: Any, steps: Any) -> tuple[Any, ...]:
        """`past`: for each origin, its values from the latest to the earliest."""
        short, recent = self.short, past[:, : self.window]
        latest = first(past)
        level = either(mean(recent[:, :short]), latest)
        spread = mean(abs(recent - mean(recent)[:, None]))
        # Rounding is no spread.
        spread[spread <= 1e-9 * abs(level)] = 0
        spread[(~numpy.isnan(recent)).sum(axis=1) < VALUES_MIN] = numpy.nan
        unit = numpy.where(spread > 0, spread, 1)
        scaled = (past - level[:, None]) / unit[:, None]
        recent, last = scaled[:, : self.window], first(scaled)
        changes = recent[:, :-short] - recent[:, short:]
        slope = either(mean(changes), 0)[which] / short
        levels = [
            last,
            mean(recent[:, :3]),
            median(recent[:, :short]),
            mean(recent),
            median(recent),
        ]
        guesses = [numpy.zeros(len(which)), *(it[which] for it in levels)]
        guesses += [last[which] + slope * steps, slope * (steps + (short - 1) / 2)]
        roughness = mean(abs(numpy.diff(recent[:, : max(short, RECENT)])))
        others = [*recent.T[1:RECENT], mean(changes[:, :short]), mean(scaled), roughness]
        others += [mean(abs(changes)), level / unit]
        described, naive = [it[which] for it in others], latest[which]
        for season in self.seasons:
            cycles = season * numpy.arange(self.repeats(season))
            places = (which[:, None], (-steps % season)[:, None] + cycles)
            same = scaled[places]
            if season == short:
                naive = either(first(past[places]), naive)
            growth = either(mean(scaled[:, :short] - scaled[:, season : season + short]), 0)[which]
            # What followed this point of the earlier seasons, from their level and from their last value.
            before = numpy.column_stack(
                [mean(scaled[:, it : it + short]) for it in cycles + season]
            )
            after_level, after_last = same - before[which], same - scaled[:, cycles + season][which]
            seasons_ahead = -(-steps // season)
            guesses += [first(same), median(same), first(same) + growth * seasons_ahead]
            guesses += [
                mean(after_level),
                median(after_level[:, :3]),
                last[which] + mean(after_last),
            ]
            around = (places[1][:, :1] + [-1, 1]).clip(0)
            described += [same[:, 1], *scaled[places[0], around].T]
            # A deviation from the season fades.
            surprise = (mean(after_last) - mean(after_level)) + last[which]
            described += [surprise * 0.8**steps, surprise * 0.97**steps]
        simple = either(numpy.column_stack(guesses), 0).astype("float32")
        return (
            level[which],
            spread[which],
            naive,
            (past < 0).any(axis=1)[which],
            simple,
            numpy.column_stack(described).astype("float32"),
        )
