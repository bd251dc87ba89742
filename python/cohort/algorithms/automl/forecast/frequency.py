"""The length of a step. Times are arrays of seconds since 1970."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import numpy

from ....files import Refusal, counted, shown

MINUTE, HOUR, DAY, WEEK = 60, 3600, 86_400, 604_800
SECONDS, BUSINESS_DAYS, MONTHS = "second", "business day", "month"
# For each unit: how it is written, and its length.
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
# The share of the rows that may lie between two steps.
STRAYS = 0.01
# The least share of the rows that are one step apart, if the step is found, and if it is given.
NEIGHBOURS, NEIGHBOURS_GIVEN = 0.15, 0.02
SEASON_MAX = 2100
# The frequency is found in the ends of the longest series.
SAMPLED_SERIES, SAMPLED_TIMES = 100, 20_000


def dates(times: Any, unit: str = "D") -> Any:
    return numpy.asarray(times).astype("datetime64[s]").astype(f"datetime64[{unit}]")


def seconds(times: Any) -> Any:
    return times.astype("datetime64[s]").astype("int64")


def day_in(times: Any, unit: str) -> Any:
    """The day of the month or the year, from 0."""
    return (times - seconds(dates(times, unit))) // DAY


def text_of(time: int) -> str:
    return str(dates(time, "s" if time % DAY else "D")).replace("T", " ")


def most_frequent(values: Any) -> int:
    found, counts = numpy.unique(values, return_counts=True)
    return int(found[counts.argmax()])


@dataclass(frozen=True)
class Frequency:
    unit: str
    count: int
    # For months: the times are their last days.
    is_at_end: bool = False
    # Whether each time counts as the beginning of the step in which it lies.
    is_rounded: bool = False

    @classmethod
    def parse(cls, text: str) -> Frequency:
        if found := re.fullmatch(r"([1-9]\d{0,3})? ?([A-Za-z ]+)", text.strip()):
            for name, (short, unit, size) in UNITS.items():
                if found[2] in (name, f"{name}s", *short.split()):
                    return cls(unit, size * int(found[1] or 1))
        raise Refusal(
            f"the frequency is {shown(text)}, expected one such as 15min, 1h, 1D, "
            "1B (business days), 1W, 1M (months), 1Q or 1Y"
        )

    def __str__(self) -> str:
        return next(
            counted(self.count // size, name)
            for name, (_, unit, size) in UNITS.items()
            if unit == self.unit and not self.count % size
        )

    @property
    def length(self) -> float:
        """In seconds, on average."""
        return self.count * {SECONDS: 1, BUSINESS_DAYS: WEEK / 5, MONTHS: 30.4375 * DAY}[self.unit]

    def seasons(self) -> list[int]:
        """The steps of the two shortest cycles that are usual. A year has 52 weeks."""
        year = 12 if self.unit == MONTHS else 260 if self.unit == BUSINESS_DAYS else 52 * WEEK
        others = {SECONDS: [HOUR] * (self.count < MINUTE) + [DAY, WEEK], BUSINESS_DAYS: [5]}
        cycles = (it for it in (*others.get(self.unit, ()), year) if not it % self.count)
        return [it // self.count for it in cycles if 1 < it // self.count <= SEASON_MAX][:2]

    def rounded(self, times: Any) -> Any:
        if not self.is_rounded:
            return times
        if self.unit == SECONDS:
            # Weeks begin on Monday.
            return times - (times + 3 * DAY * (self.count % WEEK == 0)) % self.count
        if self.unit == BUSINESS_DAYS:
            return seconds(numpy.busday_offset(dates(times), 0, "backward"))
        months = dates(times, "M")
        return seconds(months - months.astype("int64") % self.count)

    def anchor(self, times: Any) -> int:
        """The last of these times that lies in its step as most of them do."""
        phases = times % (self.count if self.unit == SECONDS else DAY)
        if self.unit == MONTHS:
            months = dates(times, "M").astype("int64") % self.count
            phases = phases + DAY * (day_in(times, "M") + 31 * months)
        return int(times[phases == most_frequent(phases)][-1])

    def times(self, anchors: Any, steps: Any) -> Any:
        """Those so many steps after the anchors."""
        if self.unit == SECONDS:
            return anchors + steps * self.count
        if self.unit == BUSINESS_DAYS:
            days = numpy.busday_offset(dates(anchors), steps * self.count, "backward")
            return seconds(days) + anchors % DAY
        months, day = dates(anchors, "M") + steps * self.count, day_in(anchors, "M")
        wanted = seconds(months) + DAY * (30 if self.is_at_end else day)
        return numpy.minimum(wanted, seconds(months + 1) - DAY) + anchors % DAY

    def steps(self, anchor: int, times: Any) -> tuple[Any, Any]:
        """The nearest step of each time, and whether the time is too far from it."""
        if self.unit == SECONDS:
            # A clock may be a little late, and a day may have 23 hours.
            units, slack = times - anchor, min(self.count / 20, 2 * HOUR)
        elif self.unit == BUSINESS_DAYS:
            units, slack = numpy.busday_count(dates(anchor), dates(times)), 2 * HOUR
        else:
            # The first or the last working day of a month is near enough.
            units, slack = (dates(times, "M") - dates(anchor, "M")).astype("int64"), 4 * DAY
        steps = numpy.rint(units / self.count).astype("int64")
        return steps, abs(self.times(anchor, steps) - times) > slack

    def fit(self, series: Sequence[Any]) -> tuple[float, float]:
        """The shares of the times that have no step of their own, and that are one step apart."""
        strays = neighbours = pairs = 0
        for times in series:
            own = numpy.unique(self.rounded(times))
            steps, is_off = self.steps(self.anchor(own), own)
            distances = numpy.diff(steps[~is_off])
            strays += is_off.sum() + (distances == 0).sum()
            neighbours, pairs = neighbours + (distances == 1).sum(), pairs + len(own) - 1
        return strays / max(1, pairs), neighbours / max(1, pairs)


def find(series: Sequence[Any], given: str, name: str) -> Frequency:
    """`series`: the different times of each, in order. `name`: of their column."""
    series = [it[-SAMPLED_TIMES:] for it in sorted(series, key=len)[-SAMPLED_SERIES:]]
    distances, times = numpy.hstack([numpy.diff(it) for it in series]), numpy.hstack(series)
    if not len(distances):
        raise Refusal(
            f"no series has two values at different times of {shown(name)}: "
            "check --series and --time-column"
        )
    days = day_in(times, "M")
    # Not so if all have the 28th, or the 30th where the month has one.
    is_at_end = bool(days.min() > 23 and days.max() > 27 and (days == days.max()).mean() < 0.8)
    is_at_end |= bool((day_in(times + DAY, "M") == 0).all())
    usual, middle = most_frequent(distances), float(numpy.median(distances))
    if given:
        found = Frequency.parse(given)
        found = replace(found, is_at_end=is_at_end and found.unit == MONTHS)
        if found.fit(series)[0] > STRAYS:
            found = replace(found, is_at_end=False, is_rounded=True)
        if found.fit(series)[1] < NEIGHBOURS_GIVEN:
            raise Refusal(
                f"hardly any times of {shown(name)} are {found} apart, as the frequency says "
                f"(the usual distance is {Frequency(SECONDS, usual)}): choose another --frequency"
            )
        return found
    shortest = float(numpy.quantile(distances, 0.1))
    tried = [Frequency(SECONDS, usual), Frequency(SECONDS, int(numpy.gcd.reduce(distances)))]
    # For clocks that are not exact.
    near = (round(middle / it) * it for it in (DAY, HOUR, 5 * MINUTE, MINUTE))
    tried += [Frequency(SECONDS, it) for it in near if it]
    tried.sort(key=lambda it: (-it.count if it.count % MINUTE == 0 else 0, it.count != usual))
    if shortest > 25 * DAY:
        months = round(shortest / Frequency(MONTHS, 1).length)
        tried.insert(0, Frequency(MONTHS, months, is_at_end))
    elif shortest < 2 * DAY and numpy.ptp(times) > WEEK and numpy.is_busday(dates(times)).all():
        tried.insert(0, Frequency(BUSINESS_DAYS, 1))
    for found in tried:
        strays, neighbours = found.fit(series)
        if strays <= STRAYS and neighbours >= NEIGHBOURS:
            return found
    first = ", ".join(text_of(it) for it in series[-1][:3])
    raise Refusal(
        f"the times of {shown(name)} are irregular ({first}, …), expected equal steps: "
        "give a --frequency such as 1h or 1D, and the values in each step are averaged"
    )
