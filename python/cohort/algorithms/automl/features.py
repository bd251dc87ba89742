"""Turns the columns of a flow into the numbers that trees, linear models and networks take."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy

from ..preparation import LARGEST

# Rarer categories count as missing.
CATEGORIES_MAX = 10_000
# For linear models and networks: the categories of one column that get a column of their own.
ONE_HOT_MAX, KNOTS = 100, 32


@dataclass
class Features:
    # For each column its categories, the most frequent first; None for numbers.
    categories: list[list[str] | None]

    @classmethod
    def fit(cls, columns: Sequence[Any]) -> Features:
        def known(cells: Any) -> list[str]:
            counts = Counter(numpy.ma.compressed(cells).tolist())
            return sorted(counts, key=lambda it: (-counts[it], it))[:CATEGORIES_MAX]

        return cls([known(it) if it.dtype == object else None for it in columns])

    @property
    def sizes(self) -> list[int]:
        """The number of categories of each column; 0 for numbers."""
        return [len(it or ()) for it in self.categories]

    @cached_property
    def codes(self) -> list[dict[str, int]]:
        return [{text: at for at, text in enumerate(it or ())} for it in self.categories]

    def of_columns(self, columns: Sequence[Any]) -> Any:
        """A category becomes its index. An unknown one is NaN, like a missing value."""
        found = numpy.empty((len(columns[0]), len(columns)), dtype="float32")
        for at, cells in enumerate(columns):
            if self.categories[at] is not None:
                texts = cells.tolist() if isinstance(cells, numpy.ndarray) else cells
                found[:, at] = [self.codes[at].get(it, numpy.nan) for it in texts]
            else:
                numbers = numpy.ma.filled(cells, numpy.nan) if numpy.ma.isMA(cells) else cells
                found[:, at] = numpy.array(numbers, dtype=float).clip(-LARGEST, LARGEST)
        return found

    def of_rows(self, rows: Sequence[Sequence[str | None]]) -> Any:
        return self.of_columns(list(zip(*rows, strict=True)))


@dataclass
class Dense:
    """Numbers around 0 without gaps, for the models that need them."""

    sizes: list[int]
    # For each column of numbers: some of its values, their ranks from 0 to 1, and its mean, deviation and share of gaps.
    values: list[list[float]]
    ranks: list[list[float]]
    moments: list[list[float]]

    @classmethod
    def fit(cls, features: Any, sizes: list[int]) -> Dense:
        found = cls(sizes, [], [], [])
        for at in (at for at, size in enumerate(sizes) if not size):
            cells = features[:: max(1, len(features) // 100_000), at].astype(float)
            there = numpy.sort(cells[~numpy.isnan(cells)])
            gaps, there = 1 - len(there) / len(cells), there if len(there) else numpy.zeros(1)
            values = numpy.unique(there[numpy.linspace(0, len(there) - 1, KNOTS + 1).astype(int)])
            places = there.searchsorted(values) + there.searchsorted(values, "right")
            found.values.append(values.tolist())
            found.ranks.append((places / (2 * len(there))).tolist())
            found.moments.append([float(there.mean()), float(there.std()) or 1.0, gaps])
        return found

    def width(self, pieces: int) -> int:
        return sum(min(size, ONE_HOT_MAX) or 2 + pieces for size in self.sizes)

    def __call__(self, features: Any, pieces: int) -> Any:
        """Each number is standardised, and also gives `pieces` ramps, which rise one after another with its rank."""
        parts, numbers = [], zip(self.values, self.ranks, self.moments, strict=True)
        for cells, size in zip(features.T, self.sizes, strict=True):
            if size:
                parts.append(cells[:, None] == numpy.arange(min(size, ONE_HOT_MAX)))
                continue
            values, ranks, (mean, deviation, gaps) = next(numbers)
            is_missing = numpy.isnan(cells)
            scaled = numpy.where(is_missing, 0, (cells.astype(float) - mean) / deviation)
            # Outliers approach a limit.
            parts.append((scaled / numpy.hypot(1, scaled / 4))[:, None].astype("float32"))
            if gaps:
                parts.append(is_missing[:, None])
            if pieces and len(values) > 2:
                count = min(pieces, len(values) - 1)
                rank = numpy.where(is_missing, 0.5, numpy.interp(cells, values, ranks))
                ramps = (rank[:, None] * count - numpy.arange(count)).clip(0, 1) - 0.5
                parts.append(ramps.astype("float32"))
        return numpy.hstack(parts, dtype="float32")
