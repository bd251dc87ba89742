"""SQL for timestamps with a time zone.

A column stores them in UTC, so they can be compared and subtracted. A hidden column stores their UTC offsets in
minutes.
"""

import re

from ..monitor.tables import literal
from .database import Column

# The zone of a column whose cells have their own offsets.
PER_CELL_OFFSET = "offset"
UTC = re.compile(r"(Etc/)?(UTC|GMT)|Z|[-+]00:?00", re.IGNORECASE)


def utc_offset_sql(zone: str, instant: str) -> str:
    """Returns SQL for a zone's offset in minutes at a UTC instant."""
    if fixed_offset := re.fullmatch(r"([-+])(\d\d):?(\d\d)", zone):
        return f"{fixed_offset[1]}{60 * int(fixed_offset[2]) + int(fixed_offset[3])}"
    return f"date_diff('minute', {instant}, timezone({literal(zone)}, {instant}::TIMESTAMPTZ))"


def split(text: str, zone: str | None) -> tuple[str, str]:
    """Returns SQL for a normalized cell's UTC time and its offset in minutes.

    A cell without an explicit offset is interpreted in `zone`.
    """
    has_offset = f"({text}[-3] = ':' AND {text}[-6] IN ('+', '-'))"
    wall_time = f"CAST(CASE WHEN {has_offset} THEN {text}[:-7] ELSE {text} END AS TIMESTAMP)"
    explicit_offset = (
        f"({text}[-6] || '1')::INTEGER * (60 * {text}[-5:-4]::INTEGER + {text}[-2:]::INTEGER)"
    )
    if zone in (None, PER_CELL_OFFSET):
        minutes = f"CASE WHEN {has_offset} THEN {explicit_offset} ELSE 0 END"
        return f"({wall_time} - to_minutes({minutes}))", minutes

    assert zone, "it has a name"
    # The offset depends on the UTC instant, which is not known yet. Estimate the instant from the wall time first.
    # The estimate can only give a wrong offset near an offset change.
    zone_offset = utc_offset_sql(
        zone, f"({wall_time} - to_minutes({utc_offset_sql(zone, wall_time)}))"
    )
    instant = f"({wall_time} - to_minutes(CASE WHEN {has_offset} THEN {explicit_offset} ELSE {zone_offset} END))"
    return instant, utc_offset_sql(zone, instant)


def local_time_sql(column: Column) -> str:
    """Returns SQL for a column in local wall-clock time."""
    if not column.offset:
        return column.sql
    return f"({column.sql} + to_minutes(coalesce({column.offset}, 0)))"


def text_output_sql(column: Column) -> str:
    """Returns SQL for writing a column to a text file, where timestamps keep their offset."""
    if not column.offset:
        return column.sql
    minutes = f"coalesce({column.offset}, 0)"
    sign = f"CASE WHEN {minutes} < 0 THEN '-' ELSE '+' END"
    offset = f"printf('%02d:%02d', abs({minutes}) // 60, abs({minutes}) % 60)"
    return f"({local_time_sql(column)}::VARCHAR || {sign} || {offset})"
