"""The statistics that flow steps fit. All are exact and deterministic, and need little memory."""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from ..files import InputError, format_value
from ..reading import Column, Database, literal
from .table import FlowTable


class ColumnStats(NamedTuple):
    mean: float
    deviation: float
    minimum: float
    maximum: float


def empty_column_error(name: str) -> InputError:
    return InputError(f"column {format_value(name)} has no values in the training rows: drop it")


def column_stats(table: FlowTable, columns: Mapping[str, Column]) -> dict[str, ColumnStats]:
    rows = table.training()
    functions = ("avg", "stddev_pop", "min", "max")
    aggregate_lists = [
        ", ".join(f"{function}({it.sql})::DOUBLE" for function in functions)
        for it in columns.values()
    ]
    with table.db.in_order():
        results = (
            table.db.one(f"SELECT [{'], ['.join(aggregate_lists)}] FROM {rows}")
            if aggregate_lists
            else ()
        )

    for name, values in zip(columns, results, strict=True):
        if values[0] is None:
            raise empty_column_error(name)
    return {name: ColumnStats(*values) for name, values in zip(columns, results, strict=True)}


def quantile_brackets(
    db: Database, rows: str, sql: str, fractions: Sequence[float]
) -> tuple[int, list[Any]]:
    """Returns the number of values and, for each fraction, the two values that bracket its quantile."""
    counts = f"SELECT {sql} AS v, count(*) AS n FROM {rows} WHERE {sql} IS NOT NULL GROUP BY 1"
    sorted_counts, _ = db.keep(f"SELECT v, n FROM ({counts}) ORDER BY v")
    (count,) = db.one(f"SELECT coalesce(sum(n), 0) FROM {sorted_counts}")
    ranks = [
        rounding(fraction * (count - 1))
        for fraction in fractions
        for rounding in (math.floor, math.ceil)
    ]

    # Without ORDER BY, DuckDB streams the window function.
    cumulative_query = (
        f"SELECT v, n, sum(n) OVER (ROWS UNBOUNDED PRECEDING) AS upto FROM {sorted_counts}"
    )
    rank_filter = " OR ".join(f"{rank} BETWEEN upto - n AND upto - 1" for rank in set(ranks))
    matches = db.all(f"SELECT v, upto FROM ({cumulative_query}) WHERE {rank_filter}")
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


def most_frequent(db: Database, rows: str, sql: str, limit: int) -> list[tuple[str, int]]:
    """Returns the most frequent values as strings with their counts, sorted by value."""
    counts = f"SELECT {sql} AS v, count(*) AS n FROM {rows} WHERE {sql} IS NOT NULL GROUP BY 1"
    return db.all(
        f"SELECT v::VARCHAR, n FROM ({counts} ORDER BY n DESC, v LIMIT {limit}) ORDER BY v"
    )


def category_index_sql(sql: str, values: Sequence[str]) -> str:
    """Returns SQL for a value's index in `values`, or NULL if it is not there."""
    enum_type = f"ENUM({', '.join(map(literal, values))})"
    return f"enum_code(TRY_CAST(CAST({sql} AS VARCHAR) AS {enum_type}))::INTEGER"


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
    for group_id, bucket, count in db.all(
        f"SELECT g, bucket, count(*) FROM {hashed_rows} GROUP BY ALL ORDER BY ALL"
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
    bucket_query = f"SELECT g, bucket, list(lot ORDER BY lot) FROM {hashed_rows} WHERE g * 1024 + bucket::BIGINT IN ({bucket_keys}) GROUP BY ALL"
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
