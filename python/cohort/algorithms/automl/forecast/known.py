"""Known columns: inputs such as prices and holidays, whose values for the forecast steps are known in advance.

Their cells are held as floats, with a category's index for a categorical column. NaN means that there is no value.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy

from ....files import InputError, format_list, format_value
from ...preparation import MAX_FLOAT32
from .frequency import Frequency, format_time
from .lags import MAX_BATCH_CELLS, ForecastQueries, LagFeatures, LagFeaturizer, fill_nan, mean
from .series import Series, SeriesKey, describe_series

# A column that is empty this often uses empty cells to say something, such as "no holiday".
MIN_EMPTY_FRACTION = 0.05
# A column's effect on a series is estimated from at most this many recent steps.
MAX_CONTEXT_STEPS = 200
# The code of a category that training did not see.
UNSEEN = -1
NUMBER_FEATURES = 8
CATEGORY_FEATURES = 5


@dataclass
class KnownColumn:
    name: str
    # Most frequent first, with "" for an empty cell. None for a numeric column.
    categories: list[str] | None
    # Whether a forecast step may have an empty cell.
    allows_empty: bool

    @cached_property
    def codes(self) -> dict[str, int]:
        return {text: code for code, text in enumerate(self.categories or ())}

    @property
    def feature_categories(self) -> list[list[str] | None]:
        """The categories of each of the column's features, or None for a numeric feature."""
        if self.categories is None:
            return [None] * NUMBER_FEATURES
        return [self.categories, *[None] * (CATEGORY_FEATURES - 1)]

    def encode(self, cells: Sequence[Any]) -> Any:
        """Converts cells to floats. None is an empty cell."""
        if self.categories is None:
            numbers = numpy.array(cells, dtype=float)
            return numpy.where(abs(numbers) <= MAX_FLOAT32, numbers, numpy.nan)

        empty_code = self.codes.get("", numpy.nan)
        codes = [self.codes.get(cell, UNSEEN) if cell else empty_code for cell in cells]
        return numpy.array(codes, dtype=float)


@dataclass
class KnownRows:
    """The known columns' cells in all rows that have a time, including rows without a target."""

    columns: list[KnownColumn]
    keys: list[SeriesKey]
    # For each row: the index of its key, its time, and one cell per column.
    owners: Any
    times: Any
    cells: Any

    def attach(self, series: Sequence[Series], frequency: Frequency, horizon: int) -> list[Series]:
        """Returns the series with their known values, up to `horizon` steps after their last target value."""
        return [
            replace(item, known=self.on_grid(rows, positions, len(item.values) + horizon))
            for item, rows, positions in self.locate(series, frequency, horizon)
        ]

    def locate(
        self, series: Sequence[Series], frequency: Frequency, horizon: int
    ) -> list[tuple[Series, Any, Any]]:
        """Returns each series with the indices of its rows, and their positions in its values."""
        order = self.owners.argsort(kind="stable")
        bounds = self.owners[order].searchsorted(numpy.arange(1, len(self.keys)))
        rows_by_key = dict(zip(self.keys, numpy.split(order, bounds), strict=True))
        times = frequency.rounded(self.times)

        located = []
        for item in series:
            rows = rows_by_key[item.key]
            steps, _ = frequency.steps(item.anchor, times[rows])
            positions = steps + item.anchored
            is_inside = (positions >= 0) & (positions < len(item.values) + horizon)
            located.append((item, rows[is_inside], positions[is_inside]))
        return located

    def on_grid(self, rows: numpy.ndarray, positions: numpy.ndarray, length: int) -> Any:
        """Merges the rows of each step. Numbers are averaged, and the rarest category wins."""
        grid = numpy.full((length, len(self.columns)), numpy.nan)
        for index, column in enumerate(self.columns):
            cells = self.cells[rows, index]
            if column.categories is not None:
                numpy.fmax.at(grid[:, index], positions, cells)
                continue

            has_value = ~numpy.isnan(cells)
            totals = numpy.bincount(positions[has_value], cells[has_value], length)
            counts = numpy.bincount(positions[has_value], minlength=length)
            numpy.divide(totals, counts, out=grid[:, index], where=counts > 0)
        return grid

    def check_future(self, series: Sequence[Series], frequency: Frequency, horizon: int) -> None:
        """Checks that each forecast step of the series from `attach` has a row with its known values."""
        names = format_list([it.name for it in self.columns], len(self.columns))
        is_required = numpy.array([not it.allows_empty for it in self.columns])

        for item, _, positions in self.locate(series, frequency, horizon):
            future = len(item.values) + numpy.arange(horizon)
            times = item.times(frequency, future)
            has_row = numpy.isin(future, positions)
            is_empty = numpy.isnan(item.known[future]) & is_required
            if not has_row.all():
                problem = f"has no row for {format_time(times[~has_row][0])}"
            elif is_empty.any():
                step, index = numpy.argwhere(is_empty)[0]
                name = format_value(self.columns[index].name)
                problem = f"has no {name} for {format_time(times[step])}"
            else:
                continue

            raise InputError(
                f"{describe_series(item.key)} {problem}, expected the future values of {names}: add a row "
                f"with an empty target for each step from {format_time(times[0])} to {format_time(times[-1])}"
            )


def number_features(
    now: numpy.ndarray,
    previous: numpy.ndarray,
    history: numpy.ndarray,
    target: numpy.ndarray,
    last_season: numpy.ndarray,
    short: int,
) -> list[Any]:
    """Describes a number at the forecast step. `history` and `target` hold the recent steps, newest first."""
    # The level already contains the column's recent values, so only a difference from them moves the forecast.
    change = now - mean(history[:, :short])
    usual = mean(abs(history))
    relative_change = change / numpy.where(usual > 0, usual, 1)

    # Regressing differences keeps a common trend from looking like an effect.
    lag = short if 2 * short <= history.shape[1] else 1
    target_moves = target[:, :-lag] - target[:, lag:]
    column_moves = history[:, :-lag] - history[:, lag:]
    column_moves[numpy.isnan(target_moves)] = numpy.nan
    variance = mean(column_moves**2)
    slope = mean(column_moves * target_moves) / numpy.where(variance > 0, variance, numpy.nan)

    return [
        now,
        change,
        relative_change,
        now - previous,
        now - last_season,
        fill_nan(slope * change, 0),
        fill_nan(slope * (now - history[:, 0]), 0),
        fill_nan(slope * (now - last_season), 0),
    ]


def category_features(
    now: numpy.ndarray,
    previous: numpy.ndarray,
    history: numpy.ndarray,
    target: numpy.ndarray,
    last_season: numpy.ndarray,
    short: int,
) -> list[Any]:
    """Describes a category at the forecast step, like `number_features`."""
    is_same = numpy.where(numpy.isnan(history), numpy.nan, history == now[:, None])
    recent_share = mean(is_same[:, :short])
    same_mean = mean(numpy.where(is_same == 1, target, numpy.nan))
    other_mean = mean(numpy.where(is_same == 0, target, numpy.nan))

    return [
        numpy.where(now == UNSEEN, numpy.nan, now),
        recent_share,
        now == previous,
        now == last_season,
        fill_nan((same_mean - other_mean) * (1 - recent_share), 0),
    ]


def known_features(
    columns: Sequence[KnownColumn],
    lags: LagFeaturizer,
    series: Sequence[Series],
    queries: ForecastQueries,
    lagged: LagFeatures,
) -> Any:
    """Returns one row of features per query. They use no target value after the origin."""
    # Pad the targets to the length of the known values, so that one index addresses both.
    padding = numpy.full(lags.horizon, numpy.nan)
    all_targets = numpy.hstack([part for it in series for part in (it.values, padding)])
    all_cells = numpy.vstack([it.known for it in series])
    starts = numpy.cumsum([0] + [len(it.known) for it in series])[queries.owners][queries.which]
    origins = queries.origins[queries.which]
    units = numpy.where(lagged.spread > 0, lagged.spread, 1)

    def take(values: numpy.ndarray, rows: slice, offsets: numpy.ndarray) -> Any:
        positions = origins[rows, None] + offsets
        return numpy.where(positions < 0, numpy.nan, values[starts[rows, None] + positions.clip(0)])

    history_offsets = -numpy.arange(min(lags.lookback, MAX_CONTEXT_STEPS))
    batch_size = MAX_BATCH_CELLS // len(history_offsets)
    batches = []
    for offset in range(0, len(origins), batch_size):
        rows = slice(offset, offset + batch_size)
        steps = queries.steps[rows]
        step_offsets = numpy.column_stack([steps, steps - 1, -(-steps % lags.short)])
        target = take(all_targets, rows, history_offsets)
        target = (target - lagged.level[rows, None]) / units[rows, None]

        features = []
        for column, cells in zip(columns, all_cells.T, strict=True):
            now, previous, last_season = take(cells, rows, step_offsets).T
            history = take(cells, rows, history_offsets)
            describe = number_features if column.categories is None else category_features
            features += describe(now, previous, history, target, last_season, lags.short)

        batch = numpy.column_stack(features).clip(-MAX_FLOAT32, MAX_FLOAT32)
        batches.append(batch.astype("float32"))
    return numpy.vstack(batches)
