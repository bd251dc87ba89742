"""Times with a zone. A column has them in UTC, so that they can be compared and subtracted, and a
hidden column has the minutes by which their clocks were ahead."""

import re

from ..monitor.tables import literal
from .database import Column

# The zone of a column whose cells have their own offsets.
OFFSET = "offset"
UTC = re.compile(r"(Etc/)?(UTC|GMT)|Z|[-+]00:?00", re.IGNORECASE)


def offset_in(zone: str, instant: str) -> str:
    """SQL for the minutes of a zone at a time in UTC."""
    if fixed := re.fullmatch(r"([-+])(\d\d):?(\d\d)", zone):
        return f"{fixed[1]}{60 * int(fixed[2]) + int(fixed[3])}"
    return f"date_diff('minute', {instant}, timezone({literal(zone)}, {instant}::TIMESTAMPTZ))"


def split(text: str, zone: str | None) -> tuple[str, str]:
    """SQL for a clean cell as a time in UTC, and for its minutes. Without an offset, it is in `zone`."""
    has_offset = f"({text}[-3] = ':' AND {text}[-6] IN ('+', '-'))"
    clock = f"CAST(CASE WHEN {has_offset} THEN {text}[:-7] ELSE {text} END AS TIMESTAMP)"
    own = f"({text}[-6] || '1')::INTEGER * (60 * {text}[-5:-4]::INTEGER + {text}[-2:]::INTEGER)"
    if zone in (None, OFFSET):
        minutes = f"CASE WHEN {has_offset} THEN {own} ELSE 0 END"
        return f"({clock} - to_minutes({minutes}))", minutes
    assert zone, "it has a name"
    # The clock is near the instant, which is enough to find the offset, except at a change.
    usual = offset_in(zone, f"({clock} - to_minutes({offset_in(zone, clock)}))")
    instant = f"({clock} - to_minutes(CASE WHEN {has_offset} THEN {own} ELSE {usual} END))"
    return instant, offset_in(zone, instant)


def local(column: Column) -> str:
    """SQL for a column as the clocks showed it."""
    if not column.offset:
        return column.sql
    return f"({column.sql} + to_minutes(coalesce({column.offset}, 0)))"


def written(column: Column) -> str:
    """SQL for a column in a file of text: a time keeps its offset."""
    if not column.offset:
        return column.sql
    minutes = f"coalesce({column.offset}, 0)"
    sign = f"CASE WHEN {minutes} < 0 THEN '-' ELSE '+' END"
    offset = f"printf('%02d:%02d', abs({minutes}) // 60, abs({minutes}) % 60)"
    return f"({local(column)}::VARCHAR || {sign} || {offset})"
