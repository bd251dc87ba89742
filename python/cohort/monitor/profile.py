"""The statistics of a column, in the form of SageMaker's `statistics.json`."""

import math
from dataclasses import dataclass, field
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from .job import Json
from .tables import Database

Floats: TypeAlias = NDArray[np.float64]
# A sketch is exact up to so many different numbers. Beyond, its ranks are off by less than 1/2048.
SKETCH_POINTS = 4096
MOST_CATEGORIES = 5000
BUCKETS = 10
NUMERIC = ("Integral", "Fractional")


@dataclass
class Profile:
    name: str
    # Integral, Fractional, String or Unknown
    type: str
    present: int
    missing: int
    # Of the present values. The numbers include the integers.
    numbers: int = 0
    integers: int = 0
    negatives: int = 0
    # The most frequent value that is not a number.
    text: str | None = None
    distinct: int = 0
    is_time: bool = False
    # The name in violations, if it is a part of the answers or a feature of a flow.
    subject: str = ""
    moments: dict[str, float] = field(default_factory=dict)
    # Ascending numbers, and how many values each stands for.
    points: Floats = field(default_factory=lambda: np.zeros(0))
    weights: Floats = field(default_factory=lambda: np.zeros(0))
    # The most frequent first.
    categories: dict[str, int] = field(default_factory=dict)

    @property
    def is_categorical(self) -> bool:
        """False for times, ids and free text, whose values are new in every window."""
        is_unique = self.distinct > max(self.present / 2, 20)
        return 0 < self.distinct == len(self.categories) and not (is_unique or self.is_time)

    def to_json(self) -> Json:
        found: Json = {"name": self.name, "inferred_type": self.type}
        common = {"num_present": self.present, "num_missing": self.missing}
        if self.type in NUMERIC:
            statistics: Json = {"common": common, **self.moments}
            if len(self.points):
                statistics["distribution"] = {"kll": self.sketch()}
            return found | {"numerical_statistics": statistics}
        statistics = {"common": common, "distinct_count": self.distinct}
        if self.is_categorical:
            buckets = [{"value": value, "count": n} for value, n in self.categories.items()]
            statistics["distribution"] = {"categorical": {"buckets": buckets}}
        return found | {"string_statistics": statistics}

    def sketch(self) -> Json:
        """An item on level i of a KLL sketch counts 2^i times, so a count is written in binary."""
        weights = self.weights.astype(np.int64)
        levels = range(int(weights.max()).bit_length())
        edges = np.linspace(self.moments["min"], self.moments["max"], BUCKETS + 1)
        places = np.minimum(np.searchsorted(edges, self.points, "right") - 1, BUCKETS - 1)
        counts = np.bincount(places, self.weights, BUCKETS)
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
    def of_json(feature: Json) -> "Profile":
        """Also reads the files that SageMaker wrote."""
        numeric = feature.get("numerical_statistics")
        statistics = numeric or feature.get("string_statistics") or {}
        common, distribution = statistics.get("common", {}), statistics.get("distribution", {})
        present, missing = int(common.get("num_present", 0)), int(common.get("num_missing", 0))
        found = Profile(str(feature["name"]), feature["inferred_type"], present, missing)
        found.moments = {k: float(v) for k, v in (numeric or {}).items() if not isinstance(v, dict)}
        if levels := distribution.get("kll", {}).get("sketch", {}).get("data"):
            items = np.array([it for level in levels for it in level], float)
            weights = np.repeat(2.0 ** np.arange(len(levels)), [len(level) for level in levels])
            found.points, places = np.unique(items, return_inverse=True)
            found.weights = np.bincount(places, weights).astype(float)
        for bucket in distribution.get("categorical", {}).get("buckets", []):
            found.categories[str(bucket["value"])] = int(bucket["count"])
        found.distinct = int(statistics.get("distinct_count", 0))
        return found


def profile(db: Database, source: str, column: str, name: str, like: str = "Unknown") -> Profile:
    """`like` is the type in the baseline, which decides between numbers and categories."""
    # The only pass over the rows. All else works on the different values.
    db.all(
        "CREATE OR REPLACE TEMP TABLE counts AS SELECT x, n, "
        "CASE WHEN x IS NULL OR $1 THEN as_class(v) END AS t "
        f"FROM (SELECT v, n, as_number(as_text(v)) AS x FROM "
        f"(SELECT {column} AS v, count(*) AS n FROM {source} GROUP BY 1))",
        like == "String",
    )
    is_text = "x IS NULL AND NOT list_contains($1, lower(t))"
    rows, numbers, integers, negatives, texts, text = db.one(
        "SELECT sum(n), sum(n) FILTER (x IS NOT NULL), sum(n) FILTER (x = trunc(x)), "
        f"sum(n) FILTER (x < 0), sum(n) FILTER ({is_text}), "
        f"arg_max(t, (n, t)) FILTER ({is_text}) FROM counts",
        ["nan", "inf", "-inf", "infinity", "-infinity"],
    )
    rows, numbers, texts = rows or 0, numbers or 0, texts or 0
    if like not in (*NUMERIC, "String") and texts and numbers:
        # The numbers are categories, too, and their spelling is needed.
        return profile(db, source, column, name, "String")
    found = Profile(name, "String", 0, 0, numbers, integers or 0, negatives or 0, text)
    if like in NUMERIC or (like != "String" and numbers):
        found.type = "Integral" if found.integers == numbers else "Fractional"
        found.present = numbers + texts
        if numbers:
            describe_numbers(db, found)
    elif like == "String" or texts:
        describe_categories(db, found)
    else:
        found.type = "Unknown"
    found.missing = rows - found.present
    return found


def describe_numbers(db: Database, found: Profile) -> None:
    total, least, most, found.distinct = db.one(
        "SELECT fsum(x * n), min(x), max(x), count(x) FROM counts"
    )
    mean = total / found.numbers
    (squares,) = db.one("SELECT fsum((x - $1) * (x - $1) * n) FROM counts", mean)
    deviation = math.sqrt(squares / found.numbers)
    found.moments = {"mean": mean, "sum": total, "std_dev": deviation, "min": least, "max": most}
    step = 1
    while found.distinct > SKETCH_POINTS and found.numbers > step * SKETCH_POINTS:
        step *= 2
    # The numbers at which the rank passes a multiple of the step.
    pairs = db.all(
        "SELECT x, CASE WHEN rank = $2 THEN rank ELSE rank // $1 * $1 END AS reached FROM "
        "(SELECT x, n, CAST(sum(n) OVER (ORDER BY x ROWS UNBOUNDED PRECEDING) AS BIGINT) AS rank "
        "FROM counts WHERE x IS NOT NULL) WHERE rank // $1 > (rank - n) // $1 OR rank = $2 "
        "ORDER BY reached",
        step,
        found.numbers,
    )
    points, ranks = np.array(pairs, float).T
    found.points, places = np.unique(points, return_inverse=True)
    found.weights = np.bincount(places, np.diff(ranks, prepend=0)).astype(float)


def describe_categories(db: Database, found: Profile) -> None:
    db.all(
        "CREATE OR REPLACE TEMP TABLE categories AS "
        "SELECT t, sum(n) AS n FROM counts WHERE t IS NOT NULL GROUP BY t"
    )
    found.distinct, present = db.one("SELECT count(*), sum(n) FROM categories")
    found.present = present or 0
    top: list[Any] = db.all(f"FROM categories ORDER BY n DESC, t LIMIT {MOST_CATEGORIES}")
    found.categories = dict(top)
