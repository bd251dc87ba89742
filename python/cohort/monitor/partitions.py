"""The operations with which a query says which rows must meet.

A table can be split into *partitions* of consecutive rows, in each of which a query then runs on its own. Code that
combines rows therefore goes through these methods. They take a query and return SQL for a FROM clause. On one host
there is one partition, and they change nothing; `cohort.distributed` overrides them.
"""

from collections.abc import Sequence
from typing import Any

# SQL for the number of the partition in which the query runs.
PARTITION_MACRO = "cohort_partition()"
# Each term's SQL, and ASC or DESC. Missing values come last.
Order = Sequence[tuple[str, str]]


class Partitions:
    partition_count = 1

    def all(self, query: str, *parameters: object) -> list[Any]:
        raise NotImplementedError

    def gather(self, query: str, is_large: bool = False) -> str:
        """Brings the results of all partitions to this process, in order."""
        return f"({query})"

    def replicate(self, query: str) -> str:
        """Makes a small result whole in every partition, and in this process."""
        return f"({query})"

    def shuffle(self, query: str, target: str, keys: Sequence[str] = ()) -> str:
        """Moves each row to the partition whose number is the SQL `target`, keeping their order."""
        return f"({query})"

    def range_target(self, query: str, order: Order) -> str:
        """Returns a `target` under which each partition's rows sort before those of the next."""
        return "0"

    def by_key(self, query: str, keys: Sequence[str]) -> str:
        """Brings rows with equal keys together. Two tables line up if their keys have the same types."""
        return self.shuffle(query, f"hash({', '.join(keys)})", keys)

    def by_range(self, query: str, order: Order) -> str:
        """Moves the rows so that sorting each partition sorts the table."""
        return self.shuffle(query, self.range_target(query, order))

    def matching_rows(
        self, rows: str, keys: Sequence[str], other: str, other_keys: Sequence[str]
    ) -> str:
        """Gives each partition of `other` at least those `rows` whose keys it has."""
        return rows

    def align(self, rows: str, other: str) -> str:
        """Divides rows of this process as the equally many rows of `other` are divided."""
        return rows

    def define(self, statement: str) -> None:
        """Creates a type or variable in every partition."""
        self.all(statement)

    def value_counts(self, rows: str, sql: str, is_in_ranges: bool = False) -> str:
        """Returns each distinct value `v` once, with its count `n`. `is_in_ranges` is as in `by_range`."""
        return f"(SELECT {sql} AS v, count(*) AS n FROM {rows} GROUP BY 1)"

    def reduce(self, rows: str, aggregates: Sequence[tuple[str, str]]) -> tuple[Any, ...]:
        """Computes aggregates. Each has SQL for one partition, and the function that combines the partitions."""
        partials = ", ".join(f"{sql} AS a{index}" for index, (sql, _) in enumerate(aggregates))
        totals = ", ".join(f"{combine}(a{index})" for index, (_, combine) in enumerate(aggregates))
        return tuple(
            self.all(f"SELECT {totals} FROM {self.gather(f'SELECT {partials} FROM {rows}')}")[0]
        )

    def count(self, rows: str, sql: str = "*") -> int:
        return int(self.reduce(rows, [(f"count({sql})", "sum")])[0])

    def first_rows(self, query: str, count: int) -> str:
        """Gathers the first rows."""
        return f"(FROM {self.gather(f'FROM ({query}) LIMIT {count}')} LIMIT {count})"

    def partition_totals(self, rows: str, sql: str) -> list[int]:
        """Returns the sum of an integer in each partition."""
        query = f"SELECT {PARTITION_MACRO}, coalesce(sum({sql}), 0) FROM {rows}"
        totals = dict(self.all(f"FROM {self.gather(query)}"))
        return [totals.get(index, 0) for index in range(self.partition_count)]


def earlier_total_sql(partition_totals: Sequence[int]) -> str:
    """Returns SQL for the sum of the totals before the current partition."""
    sums = [sum(partition_totals[:index]) for index in range(len(partition_totals))]
    return f"({sums}::BIGINT[])[{PARTITION_MACRO} + 1]"
