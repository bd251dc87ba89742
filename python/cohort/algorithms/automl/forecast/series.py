"""Groups rows into series on a regular time grid."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy

from ....files import InputError, format_count, format_value
from .frequency import MAX_OFF_GRID_FRACTION, Frequency, format_time

# The values of the columns that identify a series.
SeriesKey = tuple[str | None, ...]
# The grid may have this many steps across all series, plus 50 per observed value. This limits the size of the gaps.
MAX_GAP_STEPS = 1_000_000


@dataclass
class Series:
    key: SeriesKey
    # NaN for steps without a value. The last value is never NaN.
    values: Any
    # A time on the series' grid, and its index into `values`, which may be negative.
    anchor: int
    anchored: int
    # The cells of the known columns, with one row per step of `values` and of the horizon after it. None if there
    # are no such columns.
    known: Any = None

    def times(self, frequency: Frequency, indices: numpy.ndarray | int) -> Any:
        return frequency.times(self.anchor, indices - self.anchored)


def describe_series(key: SeriesKey) -> str:
    return f"the series {format_value(', '.join(it or '' for it in key))}" if key else "the series"


@dataclass
class Observations:
    """The rows that have both a time and a value, sorted by series and then by time."""

    keys: list[SeriesKey]
    # For each row, the index of its key.
    owners: Any
    times: Any
    values: Any

    @classmethod
    def of(
        cls,
        keys: Sequence[SeriesKey],
        series_indices: numpy.ndarray,
        times: numpy.ndarray,
        values: numpy.ndarray,
    ) -> Observations:
        order = numpy.lexsort((values, times, series_indices))
        return cls(list(keys), series_indices[order], times[order], values[order])

    def split(self, cells: numpy.ndarray) -> list[Any]:
        return list(numpy.split(cells, numpy.flatnonzero(numpy.diff(self.owners)) + 1))

    def repeats(self) -> tuple[Any, Any]:
        """Returns the rows that share the next row's time, as (equal values, conflicting values)."""
        is_same_time = (numpy.diff(self.owners) == 0) & (numpy.diff(self.times) == 0)
        is_same_value = numpy.diff(self.values) == 0
        return numpy.flatnonzero(is_same_time & is_same_value), numpy.flatnonzero(
            is_same_time & ~is_same_value
        )

    def describe_conflict(self) -> str:
        """Returns an error message if more times conflict than daylight saving could explain, or else an empty
        string.
        """
        conflicts = self.repeats()[1]
        if len(conflicts) <= MAX_OFF_GRID_FRACTION * len(self.times):
            return ""
        return (
            f"{describe_series(self.keys[self.owners[conflicts[0]]])} has several values at "
            f"{format_time(self.times[conflicts[0]])}, expected one per timestamp"
        )

    def series(
        self, frequency: Frequency, max_steps: int = 0, sums_values: bool = False
    ) -> tuple[list[Series], list[str]]:
        """Returns the series on the grid, and warnings about merged or moved rows.

        A nonzero `max_steps` keeps only that many trailing steps of each series. The values in one step are
        averaged, unless `sums_values` is set.
        """
        all_series = []
        off_grid_count = 0
        first_off_grid = ""
        # Rows with a repeated time get their own warning, so exclude them from this count.
        merged_count = -sum(map(len, self.repeats()))
        step_budget = MAX_GAP_STEPS + 50 * len(self.times)
        times_by_series = self.split(frequency.rounded(self.times))

        for key, times, values in zip(
            self.keys, times_by_series, self.split(self.values), strict=True
        ):
            anchor = frequency.anchor(times)
            steps, is_off_grid = frequency.steps(anchor, times)
            if is_off_grid.any():
                off_grid_count = off_grid_count + is_off_grid.sum()
                first_off_grid = first_off_grid or format_time(times[is_off_grid][0])
            merged_count += (numpy.diff(steps) == 0).sum()

            start = int(max(steps[0], steps[-1] + 1 - max_steps) if max_steps else steps[0])
            if (step_budget := step_budget - (steps[-1] - start)) < 0:
                raise InputError(
                    f"{describe_series(key)} runs from {format_time(times[0])} to {format_time(times[-1])}, and "
                    f"nearly all steps of {frequency} are empty: check its first and last times"
                )

            positions = steps[steps >= start] - start
            recent_values = values[steps >= start]
            counts = numpy.bincount(positions)
            divisors = counts > 0 if sums_values else counts
            # A step without values becomes NaN.
            with numpy.errstate(invalid="ignore"):
                step_values = numpy.bincount(positions, recent_values) / divisors
            all_series.append(Series(key, step_values, anchor, -start))

        if off_grid_count > 2 * MAX_OFF_GRID_FRACTION * len(self.times):
            raise InputError(
                f"found {format_count(off_grid_count, 'time')} between the steps, such as {first_off_grid}, "
                f"expected steps of {frequency}"
            )

        warnings = []
        duplicate_count = sum(map(len, self.repeats()))
        if duplicate_count and not sums_values:
            warnings.append(
                f"a timestamp is repeated in {format_count(duplicate_count, 'row')}: its values are averaged, not added"
            )
        if off_grid_count:
            warnings.append(
                f"times such as {first_off_grid} lie between the steps of {frequency}, and are rounded to "
                f"the nearest step: {format_count(off_grid_count, 'row')}"
            )
        if merged_count and not sums_values:
            warnings.append(
                f"the values in the same step of {frequency} are averaged, not added: "
                f"{format_count(len(self.times), 'row')} are merged into {format_count(len(self.times) - merged_count - duplicate_count, 'value')}"
            )

        return all_series, warnings
