"""The statistics that flow steps fit. All are exact and deterministic, and need little memory."""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from fractions import Fraction
from functools import cached_property
from typing import Any

from ..files import InputError, format_value
from ..monitor.partitions import earlier_total_sql
from ..reading import Column, Database, literal
from .table import FlowTable, double_literal

# Terms are scaled to below 2 to this power, so that they fit into a BIGINT.
FIXED_POINT_BITS = 62
MAX_DOUBLE_EXPONENT = 1023


def empty_column_error(name: str) -> InputError:
    return InputError(f"column {format_value(name)} has no values in the training rows: drop it")


def scale_below(magnitude: float, bits: int) -> float:
    """Returns the largest power of two that keeps `magnitude` below 2 to the power `bits`."""
    return math.ldexp(1, min(bits - math.frexp(magnitude)[1], MAX_DOUBLE_EXPONENT))


class ColumnStatistics:
    """Statistics of numeric columns over the training rows, each computed at its first use.

    Sums of floats depend on their order. These are sums of fixed-point integers, so any number of threads or hosts
    gives the same bits.
    """

    def __init__(self, table: FlowTable, columns: Mapping[str, Column]) -> None:
        self.table = table
        self.values = {name: f"{it.sql}::DOUBLE" for name, it in columns.items()}

    def reduce(self, aggregates: Mapping[str, Sequence[tuple[str, str]]]) -> dict[str, list[Any]]:
        """Computes several aggregates for each column, in one pass."""
        flat_aggregates = [it for of_column in aggregates.values() for it in of_column]
        results = iter(self.table.db.reduce(self.table.training(), flat_aggregates))
        return {name: [next(results) for _ in it] for name, it in aggregates.items()}

    def mean_of(self, terms: Mapping[str, str]) -> dict[str, Fraction]:
        """Averages one scaled term for each column."""
        unit = 1 << FIXED_POINT_BITS

        def aggregates(name: str, term: str) -> list[tuple[str, str]]:
            # The fraction keeps small values that stand next to huge ones.
            whole = f"sum(trunc({term})::BIGINT)"
            fraction = f"sum((({term} - trunc({term})) * {unit})::BIGINT)"
            return [(whole, "sum"), (fraction, "sum"), (f"count({self.values[name]})", "sum")]

        totals = self.reduce({name: aggregates(name, it) for name, it in terms.items()})
        return {
            name: Fraction(whole * unit + fraction, count * unit)
            for name, (whole, fraction, count) in totals.items()
        }

    @cached_property
    def ranges(self) -> dict[str, tuple[float, float]]:
        """Each column's minimum and maximum."""
        extremes = self.reduce(
            {
                name: [(f"min({it})", "min"), (f"max({it})", "max")]
                for name, it in self.values.items()
            }
        )
        for name, (minimum, _) in extremes.items():
            if minimum is None:
                raise empty_column_error(name)
        # -0.0 equals 0.0, so the order of the scan decides which one is found. Adding 0.0 drops the sign.
        return {name: (low + 0.0, high + 0.0) for name, (low, high) in extremes.items()}

    @cached_property
    def means(self) -> dict[str, float]:
        scales = {
            name: scale_below(max(-minimum, maximum), FIXED_POINT_BITS)
            for name, (minimum, maximum) in self.ranges.items()
        }
        terms = {name: f"{self.values[name]} * {double_literal(it)}" for name, it in scales.items()}
        return {
            name: float(it / Fraction(scales[name])) for name, it in self.mean_of(terms).items()
        }

    @cached_property
    def deviations(self) -> dict[str, float]:
        scales = dict[str, float]()
        terms = dict[str, str]()
        for name, (minimum, maximum) in self.ranges.items():
            mean = self.means[name]
            # The whole distance could overflow.
            half_distance = max(maximum / 2 - mean / 2, mean / 2 - minimum / 2)
            scales[name] = scale_below(half_distance or mean, FIXED_POINT_BITS // 2 - 1)

            scaled_value = f"{self.values[name]} * {double_literal(scales[name])}"
            distance = f"({scaled_value} - {double_literal(mean * scales[name])})"
            terms[name] = f"{distance} * {distance}"
        return {name: math.sqrt(it) / scales[name] for name, it in self.mean_of(terms).items()}


def quantile_brackets(
    db: Database, rows: str, sql: str, fractions: Sequence[float]
) -> tuple[int, list[Any]]:
    """Returns the number of values and, for each fraction, the two values that bracket its quantile."""
    counts = db.value_counts(f"(FROM {rows} WHERE {sql} IS NOT NULL)", sql, is_in_ranges=True)
    sorted_counts, _ = db.keep(f"SELECT v, n FROM {counts} ORDER BY v")
    partition_counts = db.partition_totals(sorted_counts, "n")
    count = sum(partition_counts)
    ranks = [
        rounding(fraction * (count - 1))
        for fraction in fractions
        for rounding in (math.floor, math.ceil)
    ]

    # Without ORDER BY, DuckDB streams the window function.
    running_count = (
        f"sum(n) OVER (ROWS UNBOUNDED PRECEDING) + {earlier_total_sql(partition_counts)}"
    )
    cumulative_query = f"SELECT v, n, {running_count} AS upto FROM {sorted_counts}"
    rank_filter = " OR ".join(f"{rank} BETWEEN upto - n AND upto - 1" for rank in set(ranks))
    matches = db.all(
        f"FROM {db.gather(f'SELECT v, upto FROM ({cumulative_query}) WHERE {rank_filter}')}"
    )
    db.drop(sorted_counts)

    values = [
        next((v for v, cumulative_count in matches if cumulative_count > rank), None)
        for rank in ranks
    ]
    return count, list(zip(values[::2], values[1::2], strict=True))


def quantiles(table: FlowTable, name: str, fractions: Sequence[float]) -> list[float]:
    """Computes quantiles of the training rows with linear interpolation, as NumPy and pandas do."""
    count, pairs = quantile_brackets(table.db, table.training(), table.columns[name].sql, fractions)
    if not count:
        raise empty_column_error(name)
    weights = (fraction * (count - 1) % 1 for fraction in fractions)
    return [low + (high - low) * weight for (low, high), weight in zip(pairs, weights, strict=True)]


def category_text_sql(sql: str) -> str:
    """Returns SQL for a value's text. Equal values get the same text, so the number -0.0 is `0.0`."""
    text = f"CAST({sql} AS VARCHAR)"
    return f"CASE WHEN typeof({sql}) = 'DOUBLE' AND {text} = '-0.0' THEN '0.0' ELSE {text} END"


def most_frequent(db: Database, rows: str, sql: str, limit: int) -> list[tuple[str, int]]:
    """Returns the most frequent values as strings with their counts, sorted by value."""
    counts = db.value_counts(f"(FROM {rows} WHERE {sql} IS NOT NULL)", sql)
    selection = f"ORDER BY n DESC, v LIMIT {limit}"
    candidates = db.gather(f"FROM {counts} {selection}")
    text = category_text_sql("v")
    return db.all(f"SELECT {text}, n FROM (FROM {candidates} {selection}) ORDER BY v")


def category_index_sql(sql: str, values: Sequence[str]) -> str:
    """Returns SQL for a value's index in `values`, or NULL if it is not there."""
    enum_type = f"ENUM({', '.join(map(literal, values))})"
    return f"enum_code(TRY_CAST({category_text_sql(sql)} AS {enum_type}))::INTEGER"


def hash_thresholds(
    db: Database,
    rows: str,
    row_hash: str,
    group: str,
    target_counts: Callable[[dict[int, int]], dict[int, list[int]]],
) -> dict[int, list[int]]:
    """Finds, for each group, the hash thresholds that select exactly the requested numbers of rows.

    `row_hash` is SQL for a row's hash. `target_counts` maps the group sizes to the requested row counts.
    """
    # To avoid sorting all hashes (`lot`), count them in 1024 buckets by their top 10 bits. Only the buckets that
    # contain a threshold are sorted.
    hashed_rows = f"(SELECT {group} AS g, {row_hash} AS lot, lot >> 54 AS bucket FROM {rows})"
    buckets = defaultdict[int, list[tuple[int, int]]](list)
    sizes = defaultdict[int, int](int)
    counts = db.gather(f"SELECT g, bucket, count(*) AS n FROM {hashed_rows} GROUP BY ALL")
    for group_id, bucket, count in db.all(
        f"SELECT g, bucket, sum(n) FROM {counts} GROUP BY ALL ORDER BY ALL"
    ):
        buckets[group_id].append((bucket, sizes[group_id]))
        sizes[group_id] += count

    ranks = target_counts(sizes)
    bucket_for_rank = {
        (group_id, rank): next(it for it in reversed(buckets[group_id]) if it[1] <= rank)
        for group_id in ranks
        for rank in ranks[group_id]
    }

    bucket_keys = (
        ", ".join(
            str(group_id * 1024 + bucket) for (group_id, _), (bucket, _) in bucket_for_rank.items()
        )
        or "NULL"
    )
    bucket_rows = db.gather(
        f"FROM {hashed_rows} WHERE g * 1024 + bucket::BIGINT IN ({bucket_keys})"
    )
    bucket_query = f"SELECT g, bucket, list(lot ORDER BY lot) FROM {bucket_rows} GROUP BY ALL"
    hashes = {
        (group_id, bucket): sorted_hashes
        for group_id, bucket, sorted_hashes in db.all(bucket_query)
    }

    def threshold(group_id: int, rank: int) -> int:
        bucket, rows_before = bucket_for_rank[group_id, rank]
        return (
            int(hashes[group_id, bucket][rank - rows_before])
            if rank < sizes[group_id]
            else 2**64 - 1
        )

    return {group_id: [threshold(group_id, rank) for rank in ranks[group_id]] for group_id in ranks}
