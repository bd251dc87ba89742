"""Sorts rows into series that have a place for each step."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy

from ....files import Refusal, counted, shown
from .frequency import STRAYS, Frequency, text_of

# The cells of the series columns.
Key = tuple[str | None, ...]
# All series together have at most so many steps without a value, besides 50 for each value.
GAPS_MAX = 1_000_000


@dataclass
class Series:
    key: Key
    # NaN where a step has none. The last one is there.
    values: Any
    # A time of the series, and the index of its step, which may lie before the values.
    anchor: int
    anchored: int

    def times(self, frequency: Frequency, indices: Any) -> Any:
        return frequency.times(self.anchor, indices - self.anchored)


def title(key: Key) -> str:
    return f"the series {shown(', '.join(it or '' for it in key))}" if key else "the series"


@dataclass
class Points:
    """The rows that have a time and a value, in the order of their series and their times."""

    keys: list[Key]
    # For each row, the index of its key.
    owners: Any
    times: Any
    values: Any

    @classmethod
    def of(cls, keys: Sequence[Key], owners: Any, times: Any, values: Any) -> Points:
        order = numpy.lexsort((values, times, owners))
        return cls(list(keys), owners[order], times[order], values[order])

    def split(self, cells: Any) -> list[Any]:
        return list(numpy.split(cells, numpy.flatnonzero(numpy.diff(self.owners)) + 1))

    def repeats(self) -> tuple[Any, Any]:
        """The rows with the time of the next one: those with the same value, and the others."""
        is_same = (numpy.diff(self.owners) == 0) & (numpy.diff(self.times) == 0)
        is_equal = numpy.diff(self.values) == 0
        return numpy.flatnonzero(is_same & is_equal), numpy.flatnonzero(is_same & ~is_equal)

    def conflict(self) -> str:
        """Describes it, if more times have different values than a change of the clocks explains."""
        others = self.repeats()[1]
        if len(others) <= STRAYS * len(self.times):
            return ""
        return (
            f"{title(self.keys[self.owners[others[0]]])} has several values at "
            f"{text_of(self.times[others[0]])}, expected one for each time"
        )

    def series(self, frequency: Frequency, most: int = 0) -> tuple[list[Series], list[str]]:
        """Also says which rows were merged or moved. `most`: only so many last steps of each."""
        found, strays, first = [], 0, ""
        merged, room = -sum(map(len, self.repeats())), GAPS_MAX + 50 * len(self.times)
        rounded = self.split(frequency.rounded(self.times))
        for key, times, values in zip(self.keys, rounded, self.split(self.values), strict=True):
            anchor = frequency.anchor(times)
            steps, is_off = frequency.steps(anchor, times)
            if is_off.any():
                strays, first = strays + is_off.sum(), first or text_of(times[is_off][0])
            merged += (numpy.diff(steps) == 0).sum()
            start = int(max(steps[0], steps[-1] + 1 - most) if most else steps[0])
            if (room := room - (steps[-1] - start)) < 0:
                raise Refusal(
                    f"{title(key)} lasts from {text_of(times[0])} to {text_of(times[-1])}, and "
                    f"nearly all steps of {frequency} are empty: check its first and last times"
                )
            places, kept = steps[steps >= start] - start, values[steps >= start]
            with numpy.errstate(invalid="ignore"):
                means = numpy.bincount(places, kept) / numpy.bincount(places)
            found.append(Series(key, means, anchor, -start))
        if strays > 2 * STRAYS * len(self.times):
            raise Refusal(
                f"found {counted(strays, 'time')} between the steps, such as {first}, "
                f"expected steps of {frequency}"
            )
        said = []
        if repeats := sum(map(len, self.repeats())):
            said.append(
                f"a time is repeated in {counted(repeats, 'row')}: its values are averaged, not added"
            )
        if strays:
            said.append(
                f"times such as {first} lie between the steps of {frequency}, and count for "
                f"the nearest: {counted(strays, 'row')}"
            )
        if merged:
            said.append(
                f"the values in the same step of {frequency} are averaged, not added: "
                f"{counted(len(self.times), 'row')} give {counted(len(self.times) - merged - repeats, 'value')}"
            )
        return found, said
