"""Reads dates and times of ISO 8601 alike with every Python.

Python 3.10 only reads what `isoformat` writes: no `Z`, no `20240131`, and only 3 or 6 decimals.
"""

from __future__ import annotations

import re
from datetime import datetime

MOMENT = re.compile(
    r"(\d{4})(-?)(\d\d)\2(\d\d)"
    r"(?:.(\d\d)(?::?(\d\d)(?::?(\d\d)(?:[.,](\d+))?)?)? ?(Z|[-+]\d\d(?::?\d\d)?)?)?",
    re.ASCII,
)


def plain(text: str) -> str:
    """The same date or time as `isoformat` writes it. Any other text stays as it is."""
    if not (found := MOMENT.fullmatch(text)):
        return text
    year, _, month, day, hour, minute, second, decimals, zone = found.groups("")
    written = f"{year}-{month}-{day}"
    if hour:
        written += f"T{hour}:{minute or '00'}:{second or '00'}.{decimals[:6]:0<6}"
    if zone:
        digits = zone.replace("Z", "+00").replace(":", "").ljust(5, "0")
        written += f"{digits[:3]}:{digits[3:]}"
    return written


def moment(text: str) -> datetime:
    """Raises ValueError if it is neither a date nor a time."""
    return datetime.fromisoformat(plain(text))
