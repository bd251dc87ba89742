"""Finds the files that are missing from a series such as `part-00003-of-00010.csv`."""

from __future__ import annotations

import itertools
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator

NUMBERED_NAME = re.compile(r"(?P<prefix>.*?)(?P<number>\d+)(?P<suffix>-of-(?P<total>\d+)[^/]*)")


def describe_missing_files(names: Iterable[str]) -> Iterator[str]:
    """Yields a message for each incomplete series."""
    digits_by_series = defaultdict(list)
    for match in filter(None, map(NUMBERED_NAME.fullmatch, names)):
        series = match["prefix"], match["suffix"], int(match["total"])
        digits_by_series[series].append(match["number"])

    for (prefix, suffix, total), digits in digits_by_series.items():
        numbers = set(map(int, digits))
        first_missing = next(it for it in itertools.count(min(numbers)) if it not in numbers)
        found = f"found only {len(numbers):,} of the files `{prefix}*{suffix}`"
        if first_missing < max(numbers):
            width = min(map(len, digits))
            yield f"`{prefix}{first_missing:0{width}}{suffix}` is missing: {found}"
        elif len(numbers) < total:
            yield found
