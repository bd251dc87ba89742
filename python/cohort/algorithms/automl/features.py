"""Encodes prepared columns as numeric features for trees, linear models and neural networks."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import numpy

from ..preparation import MAX_FLOAT32

# Categories beyond this many are treated as missing, rarest first.
MAX_CATEGORIES = 10_000
# Linear models and networks one-hot encode at most this many categories per column.
MAX_ONE_HOT_CATEGORIES = 100
QUANTILE_KNOTS = 32


@dataclass
class FeatureEncoder:
    # Each column's categories, most frequent first, or None for a numeric column.
    categories: list[list[str] | None]

    @classmethod
    def fit(cls, columns: Sequence[Any]) -> FeatureEncoder:
        def frequent_categories(cells: numpy.ndarray) -> list[str]:
            counts = Counter(numpy.ma.compressed(cells).tolist())
            return sorted(counts, key=lambda it: (-counts[it], it))[:MAX_CATEGORIES]

        return cls([frequent_categories(it) if it.dtype == object else None for it in columns])

    @property
    def sizes(self) -> list[int]:
        """The number of categories in each column, or 0 for a numeric column."""
        return [len(it or ()) for it in self.categories]

    @cached_property
    def codes(self) -> list[dict[str, int]]:
        return [{text: index for index, text in enumerate(it or ())} for it in self.categories]

    def encode_columns(self, columns: Sequence[Any]) -> Any:
        """Builds the feature matrix. Categories become indices, and unknown or missing ones become NaN."""
        matrix = numpy.empty((len(columns[0]), len(columns)), dtype="float32")
        for index, cells in enumerate(columns):
            if self.categories[index] is not None:
                strings = cells.tolist() if isinstance(cells, numpy.ndarray) else cells
                matrix[:, index] = [self.codes[index].get(it, numpy.nan) for it in strings]
            else:
                numbers = numpy.ma.filled(cells, numpy.nan) if numpy.ma.isMA(cells) else cells
                matrix[:, index] = numpy.array(numbers, dtype=float).clip(-MAX_FLOAT32, MAX_FLOAT32)
        return matrix

    def encode_rows(self, rows: Sequence[Sequence[str | None]]) -> Any:
        return self.encode_columns(list(zip(*rows, strict=True)))


@dataclass
class DenseEncoder:
    """Produces centered features without missing values, for the models that need them."""

    # The number of categories in each column, or 0 for a numeric column.
    sizes: list[int]
    # Per numeric column: quantile knots, their ranks in [0, 1], and (mean, standard deviation, missing fraction).
    values: list[list[float]]
    ranks: list[list[float]]
    moments: list[list[float]]

    @classmethod
    def fit(cls, features: numpy.ndarray, sizes: list[int]) -> DenseEncoder:
        encoder = cls(sizes, [], [], [])
        for index in (index for index, size in enumerate(sizes) if not size):
            cells = features[:: max(1, len(features) // 100_000), index].astype(float)
            present_values = numpy.sort(cells[~numpy.isnan(cells)])
            missing_fraction = 1 - len(present_values) / len(cells)
            present_values = present_values if len(present_values) else numpy.zeros(1)
            values = numpy.unique(
                present_values[
                    numpy.linspace(0, len(present_values) - 1, QUANTILE_KNOTS + 1).astype(int)
                ]
            )
            doubled_ranks = present_values.searchsorted(values) + present_values.searchsorted(
                values, "right"
            )

            encoder.values.append(values.tolist())
            encoder.ranks.append((doubled_ranks / (2 * len(present_values))).tolist())
            encoder.moments.append(
                [float(present_values.mean()), float(present_values.std()) or 1.0, missing_fraction]
            )
        return encoder

    def width(self, pieces: int) -> int:
        # An upper bound: a numeric column has its value, a missing flag, and up to `pieces` segments.
        return sum(min(size, MAX_ONE_HOT_CATEGORIES) or 2 + pieces for size in self.sizes)

    def __call__(self, features: numpy.ndarray, pieces: int) -> Any:
        """One-hot encodes categories and standardizes numbers.

        Each number also gets a piecewise linear encoding of its rank, with up to `pieces` pieces.
        """
        parts = []
        numeric_stats = zip(self.values, self.ranks, self.moments, strict=True)
        for cells, size in zip(features.T, self.sizes, strict=True):
            if size:
                parts.append(cells[:, None] == numpy.arange(min(size, MAX_ONE_HOT_CATEGORIES)))
                continue

            values, ranks, (mean, deviation, missing_fraction) = next(numeric_stats)
            is_missing = numpy.isnan(cells)
            scaled = numpy.where(is_missing, 0, (cells.astype(float) - mean) / deviation)
            # Soft-clip outliers to 4 standard deviations.
            parts.append((scaled / numpy.hypot(1, scaled / 4))[:, None].astype("float32"))
            if missing_fraction:
                parts.append(is_missing[:, None])

            if pieces and len(values) > 2:
                count = min(pieces, len(values) - 1)
                rank = numpy.where(is_missing, 0.5, numpy.interp(cells, values, ranks))
                ramps = (rank[:, None] * count - numpy.arange(count)).clip(0, 1) - 0.5
                parts.append(ramps.astype("float32"))

        return numpy.hstack(parts, dtype="float32")
