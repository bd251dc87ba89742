"""Finds the files that are missing from a series such as `part-00003-of-00010.csv`."""

from __future__ import annotations

import itertools
import re
from collections import defaultdict
from collections.abc import Iterable, Iterator

NUMBERED_NAME = re.compile(r"(?P<prefix>.*?)(?P<number>\d+)(?P<suffix>-of-(?P<total>\d+)[^/]*)")


def describe_missing_files(names: Iterable[str]) -> Iterator[str]:
    """Yields a message for each incomplete series."""
    # The ending does not identify a series, because the Hub puts each file's hash there.
    matches_by_series: dict[tuple[str, int], list[re.Match[str]]] = defaultdict(list)
    for match in filter(None, map(NUMBERED_NAME.fullmatch, names)):
        matches_by_series[match["prefix"], int(match["total"])].append(match)

    for (prefix, total), matches in matches_by_series.items():
        numbers = {int(match["number"]) for match in matches}
        missing = next(it for it in itertools.count(min(numbers)) if it not in numbers)
        if missing > max(numbers):
            if len(numbers) >= total:
                continue
            # Numbers start at 0 or at 1.
            first = int(max(numbers) >= total)
            missing = next(it for it in itertools.count(first) if it not in numbers)

        width = min(len(match["number"]) for match in matches)
        name = f"{prefix}{missing:0{width}}{matches[0]['suffix']}"
        yield f"`{name}` is missing (found {len(numbers):,} of {total:,})"
