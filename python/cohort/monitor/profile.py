"""Computes column statistics in the format of SageMaker's `statistics.json`."""

import math
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from .job import Json
from .partitions import earlier_total_sql
from .tables import Database

Floats: TypeAlias = NDArray[np.float64]
# A sketch is exact up to this many distinct numbers. Above that, its rank error is below 1/2048.
SKETCH_POINTS = 4096
MAX_CATEGORIES = 5000
BUCKET_COUNT = 10
NUMERIC_TYPES = ("Integral", "Fractional")


@dataclass
class ColumnProfile:
    name: str
    # Integral, Fractional, String or Unknown
    type: str
    present: int
    missing: int
    # Counts among the non-missing values. `numbers` includes the integers.
    numbers: int = 0
    integers: int = 0
    negatives: int = 0
    # The most frequent value that is not a number.
    text: str | None = None
    distinct: int = 0
    is_time: bool = False
    # The column's display name in reports of failed checks. Set only for a model output or a
    # preprocessed feature.
    subject: str = ""
    moments: dict[str, float] = field(default_factory=dict)
    # The sketch's points in ascending order, and the number of values that each represents.
    points: Floats = field(default_factory=lambda: np.zeros(0))
    weights: Floats = field(default_factory=lambda: np.zeros(0))
    # Counts by category, most frequent first.
    categories: dict[str, int] = field(default_factory=dict)

    @property
    def is_categorical(self) -> bool:
        """Returns False for timestamps, ids and free text, whose values are new in every monitor run."""
        is_mostly_unique = self.distinct > max(self.present / 2, 20)
        return 0 < self.distinct == len(self.categories) and not (is_mostly_unique or self.is_time)

    def to_json(self) -> Json:
        header: Json = {"name": self.name, "inferred_type": self.type}
        common = {"num_present": self.present, "num_missing": self.missing}
        if self.type in NUMERIC_TYPES:
            statistics: Json = {"common": common, **self.moments}
            if len(self.points):
                statistics["distribution"] = {"kll": self.to_kll_sketch()}
            return header | {"numerical_statistics": statistics}

        statistics = {"common": common, "distinct_count": self.distinct}
        if self.is_categorical:
            buckets = [{"value": value, "count": n} for value, n in self.categories.items()]
            statistics["distribution"] = {"categorical": {"buckets": buckets}}
        return header | {"string_statistics": statistics}

    def to_kll_sketch(self) -> Json:
        """Encodes the distribution as a KLL sketch.

        An item on level i counts 2^i times, so each point goes on the levels of its weight's set bits.
        """
        weights = self.weights.astype(np.int64)
        levels = range(int(weights.max()).bit_length())
        edges = np.linspace(self.moments["min"], self.moments["max"], BUCKET_COUNT + 1)
        bucket_indices = np.minimum(
            np.searchsorted(edges, self.points, "right") - 1, BUCKET_COUNT - 1
        )
        counts = np.bincount(bucket_indices, self.weights, BUCKET_COUNT)

        return {
            "buckets": [
                {"lower_bound": low, "upper_bound": high, "count": count}
                for low, high, count in zip(edges[:-1], edges[1:], counts, strict=True)
            ],
            "sketch": {
                "parameters": {"c": 0.64, "k": float(SKETCH_POINTS)},
                "data": [self.points[weights >> level & 1 == 1].tolist() for level in levels],
            },
        }

    @staticmethod
    def from_json(feature: Json) -> "ColumnProfile":
        """Parses a feature's statistics, including those written by SageMaker."""
        numeric_statistics = feature.get("numerical_statistics")
        statistics = numeric_statistics or feature.get("string_statistics") or {}
        common = statistics.get("common", {})
        distribution = statistics.get("distribution", {})
        present_count = int(common.get("num_present", 0))
        missing_count = int(common.get("num_missing", 0))
        column_profile = ColumnProfile(
            str(feature["name"]), feature["inferred_type"], present_count, missing_count
        )
        column_profile.moments = {
            k: float(v) for k, v in (numeric_statistics or {}).items() if not isinstance(v, dict)
        }

        if levels := distribution.get("kll", {}).get("sketch", {}).get("data"):
            items = np.array([it for level in levels for it in level], float)
            weights = np.repeat(2.0 ** np.arange(len(levels)), [len(level) for level in levels])
            column_profile.points, point_indices = np.unique(items, return_inverse=True)
            column_profile.weights = np.bincount(point_indices, weights).astype(float)

        for bucket in distribution.get("categorical", {}).get("buckets", []):
            column_profile.categories[str(bucket["value"])] = int(bucket["count"])
        column_profile.distinct = int(statistics.get("distinct_count", 0))
        return column_profile


def profile(
    db: Database, source: str, column: str, name: str, like: str = "Unknown"
) -> ColumnProfile:
    """Computes a column's statistics.

    `like` is the expected type name. With "String", even numbers are treated as categories.
    """
    # This is the only pass over the rows. It stores each distinct value as a number `x` or as text `t`, with its
    # count `n`. Adding 0 turns -0.0 into 0.0: they are equal, so either could come out as the minimum.
    values = f"SELECT v, n, as_number(as_text(v)) + 0 AS x FROM {db.value_counts(source, column)}"
    text = f"CASE WHEN x IS NULL OR {like == 'String'} THEN as_class(v) END"
    counts = db.cache("counts", f"SELECT x, n, {text} AS t FROM ({values})")

    is_text = "x IS NULL AND lower(t) NOT IN ('nan', 'inf', '-inf', 'infinity', '-infinity')"
    conditions = ("true", "x IS NOT NULL", "x = trunc(x)", "x < 0", is_text)
    aggregates = [(f"sum(n) FILTER ({it})", "sum") for it in conditions]
    aggregates.append((f"max({{'n': n, 't': t}}) FILTER ({is_text})", "max"))
    row_count, number_count, integer_count, negative_count, text_count, top = db.reduce(
        counts, aggregates
    )
    top_text = top and top["t"]
    row_count = row_count or 0
    number_count = number_count or 0
    text_count = text_count or 0
    if like not in (*NUMERIC_TYPES, "String") and text_count and number_count:
        # In a mixed column, numbers are categories too, so reread them with their original spelling.
        return profile(db, source, column, name, "String")

    column_profile = ColumnProfile(
        name, "String", 0, 0, number_count, integer_count or 0, negative_count or 0, top_text
    )
    if like in NUMERIC_TYPES or (like != "String" and number_count):
        column_profile.type = (
            "Integral" if column_profile.integers == number_count else "Fractional"
        )
        column_profile.present = number_count + text_count
        if number_count:
            describe_numbers(db, counts, column_profile)
    elif like == "String" or text_count:
        describe_categories(db, counts, column_profile)
    else:
        column_profile.type = "Unknown"
    column_profile.missing = row_count - column_profile.present
    return column_profile


def describe_numbers(db: Database, counts: str, column_profile: ColumnProfile) -> None:
    total, minimum, maximum, column_profile.distinct = db.reduce(
        counts, [("fsum(x * n)", "fsum"), ("min(x)", "min"), ("max(x)", "max"), ("count(x)", "sum")]
    )
    mean = total / column_profile.numbers
    deviation = f"(x - '{mean!r}'::DOUBLE)"
    (squared_deviations,) = db.reduce(counts, [(f"fsum({deviation} * {deviation} * n)", "fsum")])
    std_dev = math.sqrt(squared_deviations / column_profile.numbers)
    column_profile.moments = {
        "mean": mean,
        "sum": total,
        "std_dev": std_dev,
        "min": minimum,
        "max": maximum,
    }

    step = 1
    while column_profile.distinct > SKETCH_POINTS and column_profile.numbers > step * SKETCH_POINTS:
        step *= 2

    # Select the numbers at which the rank crosses a multiple of the step.
    numbers = db.by_range(f"SELECT x, n FROM {counts} WHERE x IS NOT NULL", [("x", "ASC")])
    earlier_count = earlier_total_sql(db.partition_totals(numbers, "n"))
    rank = f"CAST(sum(n) OVER (ORDER BY x ROWS UNBOUNDED PRECEDING) + {earlier_count} AS BIGINT)"
    is_last = f"rank = {column_profile.numbers}"
    crossings = db.gather(
        f"SELECT x, CASE WHEN {is_last} THEN rank ELSE rank // {step} * {step} END AS reached "
        f"FROM (SELECT x, n, {rank} AS rank FROM {numbers}) "
        f"WHERE rank // {step} > (rank - n) // {step} OR {is_last}"
    )
    pairs = db.all(f"FROM {crossings} ORDER BY reached")

    points, ranks = np.array(pairs, float).T
    column_profile.points, point_indices = np.unique(points, return_inverse=True)
    column_profile.weights = np.bincount(point_indices, np.diff(ranks, prepend=0)).astype(float)


def describe_categories(db: Database, counts: str, column_profile: ColumnProfile) -> None:
    texts = db.by_key(f"SELECT t, n FROM {counts} WHERE t IS NOT NULL", ["t"])
    categories = db.cache("categories", f"SELECT t, sum(n) AS n FROM {texts} GROUP BY t")

    column_profile.distinct, present_count = db.reduce(
        categories, [("count(*)", "sum"), ("sum(n)", "sum")]
    )
    column_profile.present = present_count or 0
    selection = f"ORDER BY n DESC, t LIMIT {MAX_CATEGORIES}"
    top_categories: list[Any] = db.all(
        f"FROM {db.gather(f'FROM {categories} {selection}')} {selection}"
    )
    column_profile.categories = dict(top_categories)
