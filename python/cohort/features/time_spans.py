"""Selects the offline store's files by event time, without opening them.

`coordinator/features/src/offline.rs` writes one file for each hour of events, and names it after its latest event.
"""

import math
import re
from dataclasses import dataclass
from datetime import datetime, timezone
from pathlib import Path

HOUR_SECONDS = 3600
FILE_NAME = re.compile(r"(\d{4})(\d\d)(\d\d)T(\d\d)\d{4}Z_\d{16}\.parquet")
# Covers the rounding of times to microseconds, and to floats.
ROUNDING_SECONDS = 1


@dataclass(frozen=True)
class TimeSpan:
    """A range of event times, in seconds since 1970. It includes both ends."""

    first: float = -math.inf
    last: float = math.inf

    def intersection(self, other: "TimeSpan") -> "TimeSpan":
        return TimeSpan(max(self.first, other.first), min(self.last, other.last))


ALL_TIME = TimeSpan()


def span_of_join(first_us: int | None, last_us: int | None, max_age: float | None) -> TimeSpan:
    """Returns the events that can match rows with times from `first_us` to `last_us`."""
    if first_us is None or last_us is None:
        return ALL_TIME
    # Without a maximum age, a row's latest event can be of any age.
    return TimeSpan(-math.inf if max_age is None else first_us / 1e6 - max_age, last_us / 1e6)


def list_files(folder: Path, span: TimeSpan) -> list[Path]:
    """Returns the files that can hold an event in the span."""
    return [file for file in sorted(folder.rglob("*.parquet")) if may_overlap(file, span)]


def may_overlap(file: Path, span: TimeSpan) -> bool:
    # A file with another name was added by a user, and can hold any events.
    if not (match := FILE_NAME.fullmatch(file.name)):
        return True

    year, month, day, hour = map(int, match.groups())
    try:
        start = datetime(year, month, day, hour, tzinfo=timezone.utc).timestamp()
    except ValueError:
        return True
    return span.first - ROUNDING_SECONDS <= start + HOUR_SECONDS and (
        start <= span.last + ROUNDING_SECONDS
    )
