"""Infers and represents the frequency of a time series. Times are arrays of Unix seconds."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

import numpy

from ....files import InputError, format_count, format_value

if TYPE_CHECKING:
    from numpy.typing import ArrayLike

MINUTE = 60
HOUR = 3600
DAY = 86_400
WEEK = 604_800
SECONDS = "second"
BUSINESS_DAYS = "business day"
MONTHS = "month"
# Maps each unit to its aliases, its base unit and its length in base units.
UNITS = {
    "year": ("Y y A YS YE yearly", MONTHS, 12),
    "quarter": ("Q q QS QE quarterly", MONTHS, 3),
    "month": ("M mo MS ME monthly", MONTHS, 1),
    "business day": ("B b", BUSINESS_DAYS, 1),
    "week": ("W w weekly", SECONDS, WEEK),
    "day": ("D d daily", SECONDS, DAY),
    "hour": ("h H hourly", SECONDS, HOUR),
    "minute": ("min m T", SECONDS, MINUTE),
    "second": ("s S", SECONDS, 1),
}
# The fraction of rows that may fall between two steps.
MAX_OFF_GRID_FRACTION = 0.01
# The fraction of rows that must be one step apart, for an inferred and for an explicit frequency.
MIN_ADJACENT_FRACTION = 0.15
MIN_ADJACENT_FRACTION_EXPLICIT = 0.02
MAX_SEASON_STEPS = 2100
# The frequency is inferred from the tails of the longest series.
SAMPLED_SERIES = 100
SAMPLED_TIMES = 20_000


def to_datetime64(times: ArrayLike, unit: str = "D") -> Any:
    return numpy.asarray(times).astype("datetime64[s]").astype(f"datetime64[{unit}]")


def to_epoch_seconds(times: numpy.ndarray) -> Any:
    return times.astype("datetime64[s]").astype("int64")


def day_within(times: numpy.ndarray, unit: str) -> Any:
    """Returns the zero-based day within the month or the year."""
    return (times - to_epoch_seconds(to_datetime64(times, unit))) // DAY


def format_time(time: int) -> str:
    return str(to_datetime64(time, "s" if time % DAY else "D")).replace("T", " ")


def most_frequent(values: numpy.ndarray) -> int:
    unique_values, counts = numpy.unique(values, return_counts=True)
    return int(unique_values[counts.argmax()])


@dataclass(frozen=True)
class Frequency:
    unit: str
    count: int
    # For monthly units: whether times fall on the last day of the month.
    is_at_end: bool = False
    # Whether each time is rounded down to the start of its step.
    is_rounded: bool = False

    @classmethod
    def parse(cls, text: str) -> Frequency:
        if match := re.fullmatch(r"([1-9]\d{0,3})? ?([A-Za-z ]+)", text.strip()):
            for name, (aliases, unit, size) in UNITS.items():
                if match[2] in (name, f"{name}s", *aliases.split()):
                    return cls(unit, size * int(match[1] or 1))

        raise InputError(
            f"the frequency is {format_value(text)}, expected one such as 15min, 1h, 1D, "
            "1B (business days), 1W, 1M (months), 1Q or 1Y"
        )

    def __str__(self) -> str:
        return next(
            format_count(self.count // size, name)
            for name, (_, unit, size) in UNITS.items()
            if unit == self.unit and not self.count % size
        )

    @property
    def length(self) -> float:
        """The average step length in seconds."""
        return self.count * {SECONDS: 1, BUSINESS_DAYS: WEEK / 5, MONTHS: 30.4375 * DAY}[self.unit]

    def seasons(self) -> list[int]:
        """Returns the two shortest common seasonal periods, in steps. A year counts as 52 weeks."""
        year = 12 if self.unit == MONTHS else 260 if self.unit == BUSINESS_DAYS else 52 * WEEK
        shorter_cycles = {SECONDS: [HOUR] * (self.count < MINUTE) + [DAY, WEEK], BUSINESS_DAYS: [5]}
        cycles = (it for it in (*shorter_cycles.get(self.unit, ()), year) if not it % self.count)
        return [it // self.count for it in cycles if 1 < it // self.count <= MAX_SEASON_STEPS][:2]

    def rounded(self, times: numpy.ndarray) -> Any:
        if not self.is_rounded:
            return times
        if self.unit == SECONDS:
            # Weeks begin on Monday, three days before the weekday of the Unix epoch.
            return times - (times + 3 * DAY * (self.count % WEEK == 0)) % self.count
        if self.unit == BUSINESS_DAYS:
            return to_epoch_seconds(numpy.busday_offset(to_datetime64(times), 0, "backward"))
        months = to_datetime64(times, "M")
        return to_epoch_seconds(months - months.astype("int64") % self.count)

    def anchor(self, times: numpy.ndarray) -> int:
        """Returns the time that fixes the grid: the latest one with the most common offset within a step."""
        phases = times % (self.count if self.unit == SECONDS else DAY)
        if self.unit == MONTHS:
            months = to_datetime64(times, "M").astype("int64") % self.count
            phases = phases + DAY * (day_within(times, "M") + 31 * months)
        return int(times[phases == most_frequent(phases)][-1])

    def times(self, anchors: numpy.ndarray | int, steps: numpy.ndarray | int) -> Any:
        """Returns the times that lie `steps` steps after `anchors`."""
        if self.unit == SECONDS:
            return anchors + steps * self.count
        if self.unit == BUSINESS_DAYS:
            days = numpy.busday_offset(to_datetime64(anchors), steps * self.count, "backward")
            return to_epoch_seconds(days) + anchors % DAY

        one_month = numpy.timedelta64(1, "M")
        months = to_datetime64(anchors, "M") + steps * self.count * one_month
        day = day_within(anchors, "M")
        target_days = to_epoch_seconds(months) + DAY * (30 if self.is_at_end else day)
        last_days = to_epoch_seconds(months + one_month) - DAY
        return numpy.minimum(target_days, last_days) + anchors % DAY

    def steps(self, anchor: int, times: numpy.ndarray) -> tuple[Any, Any]:
        """Returns each time's nearest step, and a mask of the times that are too far from it."""
        if self.unit == SECONDS:
            # Allow for clock jitter and for daylight saving changes.
            units = times - anchor
            tolerance = min(self.count / 20, 2 * HOUR)
        elif self.unit == BUSINESS_DAYS:
            units = numpy.busday_count(to_datetime64(anchor), to_datetime64(times))
            tolerance = 2 * HOUR
        else:
            # The first or the last working day of a month is near enough.
            units = (to_datetime64(times, "M") - to_datetime64(anchor, "M")).astype("int64")
            tolerance = 4 * DAY

        steps = numpy.rint(units / self.count).astype("int64")
        return steps, abs(self.times(anchor, steps) - times) > tolerance

    def fit(self, series: Sequence[Any]) -> tuple[float, float]:
        """Returns the fraction of times that are off the grid or share a step, and the fraction that are one step
        apart.
        """
        off_grid = adjacent = pairs = 0
        for times in series:
            unique_times = numpy.unique(self.rounded(times))
            steps, is_off_grid = self.steps(self.anchor(unique_times), unique_times)
            distances = numpy.diff(steps[~is_off_grid])
            off_grid += is_off_grid.sum() + (distances == 0).sum()
            adjacent = adjacent + (distances == 1).sum()
            pairs = pairs + len(unique_times) - 1
        return off_grid / max(1, pairs), adjacent / max(1, pairs)


def infer_frequency(series: Sequence[Any], requested_frequency: str, column_name: str) -> Frequency:
    """Infers the frequency, or validates the requested one. `series` holds each series' sorted unique times."""
    series = [it[-SAMPLED_TIMES:] for it in sorted(series, key=len)[-SAMPLED_SERIES:]]
    distances = numpy.hstack([numpy.diff(it) for it in series])
    times = numpy.hstack(series)
    if not len(distances):
        raise InputError(
            f"no series has two values at different times of {format_value(column_name)}: "
            "check --series and --time-column"
        )

    days = day_within(times, "M")
    # Detect month ends, but not a fixed late day such as the 28th or the 30th.
    is_at_end = bool(days.min() > 23 and days.max() > 27 and (days == days.max()).mean() < 0.8)
    is_at_end |= bool((day_within(times + DAY, "M") == 0).all())
    modal_distance = most_frequent(distances)
    median_distance = float(numpy.median(distances))

    if requested_frequency:
        frequency = Frequency.parse(requested_frequency)
        frequency = replace(frequency, is_at_end=is_at_end and frequency.unit == MONTHS)
        if frequency.fit(series)[0] > MAX_OFF_GRID_FRACTION:
            frequency = replace(frequency, is_at_end=False, is_rounded=True)
        if frequency.fit(series)[1] < MIN_ADJACENT_FRACTION_EXPLICIT:
            raise InputError(
                f"almost no timestamps in {format_value(column_name)} are {frequency} apart, as the frequency requires "
                f"(the usual interval is {Frequency(SECONDS, modal_distance)}): choose another --frequency"
            )
        return frequency

    short_distance = float(numpy.quantile(distances, 0.1))
    candidates = [
        Frequency(SECONDS, modal_distance),
        Frequency(SECONDS, int(numpy.gcd.reduce(distances))),
    ]
    # Also try rounded distances, in case the timestamps have jitter.
    rounded_distances = (round(median_distance / it) * it for it in (DAY, HOUR, 5 * MINUTE, MINUTE))
    candidates += [Frequency(SECONDS, it) for it in rounded_distances if it]
    # Try steps of whole minutes first, longest first, and then the most common distance.
    candidates.sort(
        key=lambda it: (-it.count if it.count % MINUTE == 0 else 0, it.count != modal_distance)
    )
    if short_distance > 25 * DAY:
        months = round(short_distance / Frequency(MONTHS, 1).length)
        candidates.insert(0, Frequency(MONTHS, months, is_at_end))
    elif (
        short_distance < 2 * DAY
        and numpy.ptp(times) > WEEK
        and numpy.is_busday(to_datetime64(times)).all()
    ):
        candidates.insert(0, Frequency(BUSINESS_DAYS, 1))

    for frequency in candidates:
        off_grid, adjacent = frequency.fit(series)
        if off_grid <= MAX_OFF_GRID_FRACTION and adjacent >= MIN_ADJACENT_FRACTION:
            return frequency

    examples = ", ".join(format_time(it) for it in series[-1][:3])
    raise InputError(
        f"the times of {format_value(column_name)} are irregular ({examples}, …), expected equal steps: "
        "pass a --frequency such as 1h or 1D, and the values in each step are averaged"
    )
