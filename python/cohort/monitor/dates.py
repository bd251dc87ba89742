"""Distinguishes drift in dates from the normal passage of time. Times are seconds since 1970."""

from dataclasses import dataclass, replace
from datetime import datetime, timezone

import numpy as np

from .. import iso
from . import drift
from .drift import Drift
from .profile import ColumnProfile

DAY = 86_400.0
# Dates this close to the time of their request count as current.
RECENT_SECONDS = 14 * DAY
# Dates spread over a longer period, such as birth dates, are not expected to all become current.
MAX_CATCH_UP_SPREAD = 20 * 365 * DAY
# Numbers that would be timestamps before 2001 are not treated as times.
MIN_TIMESTAMP = 1e9


@dataclass(frozen=True)
class WindowTimes:
    """The baseline's creation time, and the arrival times of the first and last monitored rows."""

    baseline: float
    first: float
    last: float


def quantile(column: ColumnProfile, fraction: float) -> float:
    ranks = np.cumsum(column.weights)
    return float(column.points[np.searchsorted(ranks, fraction * ranks[-1])])


def shift_by(column: ColumnProfile, seconds: float) -> ColumnProfile:
    return replace(column, points=column.points + seconds)


def date_drift(
    baseline: ColumnProfile, current: ColumnProfile, window_times: WindowTimes
) -> tuple[Drift, bool]:
    """Returns the drift left after allowing for elapsed time, and whether that allowance mattered."""
    unadjusted = drift.drift_outside_bounds([baseline], current)

    # Round to whole days, since dates without a time of day advance in steps.
    elapsed = np.ceil(max(window_times.last - window_times.baseline, 0) / DAY - 1 / 24) * DAY
    candidates = [drift.drift_outside_bounds([baseline, shift_by(baseline, elapsed)], current)]

    # Monthly dates stay current for a month.
    recency = max(
        RECENT_SECONDS,
        2 * float(np.median(np.diff(baseline.points))) if len(baseline.points) > 4 else 0,
    )
    recency = min(recency, 62 * DAY)
    spread = quantile(current, 0.95) - quantile(current, 0.05)
    # Allow more slack if the dates span years, since few then fall in the last days.
    if quantile(current, 0.99) >= window_times.first - max(recency, 0.04 * spread):
        # The baseline may have been created from old data, so allow the dates to have advanced all the way to the
        # present.
        limit = window_times.last + recency
        upper_bound = replace(
            baseline, points=np.maximum(shift_by(baseline, elapsed).points, limit)
        )
        if quantile(baseline, 0.95) - quantile(baseline, 0.05) > MAX_CATCH_UP_SPREAD:
            upper_bound = shift_by(baseline, max(limit - baseline.points[-1], 0))
        candidates.append(drift.drift_outside_bounds([baseline, upper_bound], current))

    smallest = min(candidates, key=lambda it: it.distance)
    return smallest, unadjusted.distance - smallest.distance > drift.TOLERANCE


def numeric_time_drift(
    baseline: ColumnProfile, current: ColumnProfile, window_times: WindowTimes
) -> Drift | None:
    """Returns the date drift of numbers that track the current time, as epoch values or like 20240131."""

    def parse_yyyymmdd(number: float) -> float:
        timestamp = (
            parse_timestamp(f"{number:.0f}") if 1e7 < number < 1e8 and number % 1 == 0 else None
        )
        return np.nan if timestamp is None else timestamp

    if not (len(baseline.points) and len(current.points)) or baseline.points[0] < 1e7:
        return None

    # Try epoch seconds, epoch milliseconds and YYYYMMDD.
    for convert in (np.asarray, lambda it: it / 1000, np.vectorize(parse_yyyymmdd)):
        baseline_times, current_times = (
            replace(it, points=convert(it.points)) for it in (baseline, current)
        )
        is_time = (
            np.isfinite(current_times.points).all()
            and (baseline_times.points > MIN_TIMESTAMP).all()
        )
        if (
            is_time
            and window_times.first - RECENT_SECONDS
            <= quantile(current_times, 0.99)
            <= window_times.last + RECENT_SECONDS
        ):
            result, has_advanced = date_drift(baseline_times, current_times, window_times)
            return result if has_advanced else None
    return None


def parse_timestamp(text: str | None) -> float | None:
    try:
        parsed = iso.parse_datetime(text or "")
    except ValueError:
        return None
    return parsed.replace(tzinfo=parsed.tzinfo or timezone.utc).timestamp()


def format_date(seconds: float) -> str:
    try:
        return datetime.fromtimestamp(seconds, timezone.utc).date().isoformat()
    except (ValueError, OverflowError):
        return "–"


def describe_change(baseline: ColumnProfile, current: ColumnProfile) -> str:
    baseline_median = quantile(baseline, 0.5)
    current_median = quantile(current, 0.5)
    days = round((current_median - baseline_median) / DAY)
    return f"The median went from {format_date(baseline_median)} to {format_date(current_median)} ({days:+,} days)."
