"""Parses ISO 8601 dates and times consistently across Python versions.

Python 3.10 accepts only the output of `isoformat`: no `Z`, no `20240131`, and only 3 or 6 decimals.
"""

from __future__ import annotations

import re
from datetime import datetime

ISO_DATETIME = re.compile(
    r"(\d{4})(-?)(\d\d)\2(\d\d)"
    r"(?:.(\d\d)(?::?(\d\d)(?::?(\d\d)(?:[.,](\d+))?)?)? ?(Z|[-+]\d\d(?::?\d\d)?)?)?",
    re.ASCII,
)


def normalize(text: str) -> str:
    """Rewrites a date or time in `isoformat` style. Other strings are returned unchanged."""
    if not (match := ISO_DATETIME.fullmatch(text)):
        return text

    year, _, month, day, hour, minute, second, decimals, zone = match.groups("")
    result = f"{year}-{month}-{day}"
    if hour:
        result += f"T{hour}:{minute or '00'}:{second or '00'}.{decimals[:6]:0<6}"
    if zone:
        digits = zone.replace("Z", "+00").replace(":", "").ljust(5, "0")
        result += f"{digits[:3]}:{digits[3:]}"
    return result


def parse_datetime(text: str) -> datetime:
    """Parses a date or timestamp, raising ValueError if it is invalid."""
    return datetime.fromisoformat(normalize(text))
