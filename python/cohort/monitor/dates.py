"""Tells drifting dates from those that advance with the clock. Times are seconds since 1970."""

from dataclasses import dataclass, replace
from datetime import datetime, timezone

import numpy as np

from .. import iso
from . import drift
from .drift import Drift
from .profile import Profile

DAY = 86_400.0
# Dates so near to the time of their requests are current.
NEAR = 14 * DAY
# Dates that are spread over more time, such as those of births, do not all become current.
WIDEST = 20 * 365 * DAY
# Numbers that would be times before 2001 are none.
EARLIEST = 1e9


@dataclass(frozen=True)
class Clock:
    """When the baseline was made, and when the first and the last row of the window came."""

    baseline: float
    first: float
    last: float


def quantile(column: Profile, share: float) -> float:
    ranks = np.cumsum(column.weights)
    return float(column.points[np.searchsorted(ranks, share * ranks[-1])])


def later(column: Profile, seconds: float) -> Profile:
    return replace(column, points=column.points + seconds)


def between(old: Profile, new: Profile, clock: Clock) -> tuple[Drift, bool]:
    """The distance from what the passing of time explains, and whether that explains a change."""
    still = drift.outside([old], new)
    # Dates without a time of day advance in steps.
    passed = np.ceil(max(clock.last - clock.baseline, 0) / DAY - 1 / 24) * DAY
    found = [drift.outside([old, later(old, passed)], new)]
    # Dates of months are current for a month.
    near = max(NEAR, 2 * float(np.median(np.diff(old.points))) if len(old.points) > 4 else 0)
    near, spread = min(near, 62 * DAY), quantile(new, 0.95) - quantile(new, 0.05)
    # Among dates that are spread over years, few are of the last days.
    if quantile(new, 0.99) >= clock.first - max(near, 0.04 * spread):
        # The data of the baseline can be older than the baseline. Now they have caught up.
        limit = clock.last + near
        newest = replace(old, points=np.maximum(later(old, passed).points, limit))
        if quantile(old, 0.95) - quantile(old, 0.05) > WIDEST:
            newest = later(old, max(limit - old.points[-1], 0))
        found.append(drift.outside([old, newest], new))
    best = min(found, key=lambda it: it.distance)
    return best, still.distance - best.distance > drift.TOLERANCE


def of_numbers(old: Profile, new: Profile, clock: Clock) -> Drift | None:
    """The distance of numbers that are the present time: since 1970, or digits as in 20240131."""

    def of_digits(number: float) -> float:
        found = seconds(f"{number:.0f}") if 1e7 < number < 1e8 and number % 1 == 0 else None
        return np.nan if found is None else found

    if not (len(old.points) and len(new.points)) or old.points[0] < 1e7:
        return None
    for convert in (np.asarray, lambda it: it / 1000, np.vectorize(of_digits)):
        before, after = (replace(it, points=convert(it.points)) for it in (old, new))
        is_time = np.isfinite(after.points).all() and (before.points > EARLIEST).all()
        if is_time and clock.first - NEAR <= quantile(after, 0.99) <= clock.last + NEAR:
            found, has_advanced = between(before, after, clock)
            return found if has_advanced else None
    return None


def seconds(clean: str | None) -> float | None:
    try:
        found = iso.moment(clean or "")
    except ValueError:
        return None
    return found.replace(tzinfo=found.tzinfo or timezone.utc).timestamp()


def day(seconds: float) -> str:
    try:
        return datetime.fromtimestamp(seconds, timezone.utc).date().isoformat()
    except (ValueError, OverflowError):
        return "–"


def change(old: Profile, new: Profile) -> str:
    before, after = quantile(old, 0.5), quantile(new, 0.5)
    days = round((after - before) / DAY)
    return f"The median went from {day(before)} to {day(after)} ({days:+,} days)."
