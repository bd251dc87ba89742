"""What steps fit. All of it is exact, the same each time, and needs little memory."""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from ..files import Refusal, shown
from ..reading import Column, Database, literal
from .table import Table


class Moments(NamedTuple):
    mean: float
    deviation: float
    least: float
    most: float


def nothing_in(name: str) -> Refusal:
    return Refusal(f"column {shown(name)} has no values in the rows for training: drop it")


def moments(table: Table, columns: Mapping[str, Column]) -> dict[str, Moments]:
    rows, functions = table.training(), ("avg", "stddev_pop", "min", "max")
    lists = [", ".join(f"{of}({it.sql})::DOUBLE" for of in functions) for it in columns.values()]
    with table.db.in_order():
        found = table.db.one(f"SELECT [{'], ['.join(lists)}] FROM {rows}") if lists else ()
    for name, values in zip(columns, found, strict=True):
        if values[0] is None:
            raise nothing_in(name)
    return {name: Moments(*values) for name, values in zip(columns, found, strict=True)}


def neighbours(db: Database, rows: str, sql: str, shares: Sequence[float]) -> tuple[int, list[Any]]:
    """The number of values, and for each share the two around its quantile."""
    counts = f"SELECT {sql} AS v, count(*) AS n FROM {rows} WHERE {sql} IS NOT NULL GROUP BY 1"
    ranked, _ = db.keep(f"SELECT v, n FROM ({counts}) ORDER BY v")
    (count,) = db.one(f"SELECT coalesce(sum(n), 0) FROM {ranked}")
    ranks = [of(share * (count - 1)) for share in shares for of in (math.floor, math.ceil)]
    # Without an order, the window streams.
    running = f"SELECT v, n, sum(n) OVER (ROWS UNBOUNDED PRECEDING) AS upto FROM {ranked}"
    wanted = " OR ".join(f"{rank} BETWEEN upto - n AND upto - 1" for rank in set(ranks))
    found = db.all(f"SELECT v, upto FROM ({running}) WHERE {wanted}")
    db.drop(ranked)
    values = [next((v for v, upto in found if upto > rank), None) for rank in ranks]
    return count, list(zip(values[::2], values[1::2], strict=True))


def quantiles(table: Table, name: str, shares: Sequence[float]) -> list[float]:
    """With linear interpolation, as in NumPy and pandas."""
    count, pairs = neighbours(table.db, table.training(), table.columns[name].sql, shares)
    if not count:
        raise nothing_in(name)
    weights = (share * (count - 1) % 1 for share in shares)
    return [low + (high - low) * weight for (low, high), weight in zip(pairs, weights, strict=True)]


def frequent(db: Database, rows: str, sql: str, most: int) -> list[tuple[str, int]]:
    """The most frequent values as texts, with their counts, in the order of the values."""
    counts = f"SELECT {sql} AS v, count(*) AS n FROM {rows} WHERE {sql} IS NOT NULL GROUP BY 1"
    return db.all(
        f"SELECT v::VARCHAR, n FROM ({counts} ORDER BY n DESC, v LIMIT {most}) ORDER BY v"
    )


def code(sql: str, values: Sequence[str]) -> str:
    """SQL for the index of a value among these; NULL for another one."""
    known = f"ENUM({', '.join(map(literal, values))})"
    return f"enum_code(TRY_CAST(CAST({sql} AS VARCHAR) AS {known}))::INTEGER"


def cuts(
    db: Database,
    rows: str,
    lot: str,
    group: str,
    wanted: Callable[[dict[int, int]], dict[int, list[int]]],
) -> dict[int, list[int]]:
    """For each group, the lots below which exactly the wanted numbers of its rows are.

    `lot` is a hash. `wanted` gets the sizes of the groups.
    """
    drawn = f"(SELECT {group} AS g, {lot} AS lot, lot >> 54 AS bucket FROM {rows})"
    buckets, sizes = defaultdict[int, list[tuple[int, int]]](list), defaultdict[int, int](int)
    for own, bucket, count in db.all(
        f"SELECT g, bucket, count(*) FROM {drawn} GROUP BY ALL ORDER BY ALL"
    ):
        buckets[own].append((bucket, sizes[own]))
        sizes[own] += count
    ranks = wanted(sizes)
    places = {
        (own, rank): next(it for it in reversed(buckets[own]) if it[1] <= rank)
        for own in ranks
        for rank in ranks[own]
    }
    keys = ", ".join(str(own * 1024 + bucket) for (own, _), (bucket, _) in places.items()) or "NULL"
    near = f"SELECT g, bucket, list(lot ORDER BY lot) FROM {drawn} WHERE g * 1024 + bucket::BIGINT IN ({keys}) GROUP BY ALL"
    lots = {(own, bucket): found for own, bucket, found in db.all(near)}

    def cut(own: int, rank: int) -> int:
        bucket, before = places[own, rank]
        return int(lots[own, bucket][rank - before]) if rank < sizes[own] else 2**64 - 1

    return {own: [cut(own, rank) for rank in ranks[own]] for own in ranks}
