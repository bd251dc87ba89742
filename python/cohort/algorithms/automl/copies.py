"""Tells copied rows from rows that are equal by chance.

Copies must stay on one side of every split, or the test rewards memory. In a table of a few categorical columns,
however, equal rows are different records, and new data will repeat them too. Holding those out together would test the
model only on combinations that it has never seen.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy

from ...flows.table import FlowTable
from ...reading import Column
from ...reading.database import NUMERIC_TYPES

# The size limits of the sample of distinct rows.
MAX_SAMPLE_ROWS = 20_000
MAX_SAMPLE_CELLS = 2_000_000
# Equal rows are copies if chance would give a row fewer equals than this.
MAX_CHANCE = 0.05
# A likely row that occurs more often than this, such as a row of zeros, is no copy, even in a table with copies.
COMMON_ROW_COUNT = 20
# A numeric column with at most this many values counts as categorical.
MAX_LEVELS = 20
# Rows with different targets can be copies, such as an offer that was listed again, but only a few at a time.
MAX_CONFLICTING_COPIES = 3
# It takes this many distinct rows to believe that a common factor of their counts is no accident.
MIN_MULTIPLIED_ROWS = 12
# Rows that agree in the target and in this many decimal columns can be copies, whatever their other columns say.
MIN_MEASUREMENTS = 3


@dataclass
class Copies:
    # SQL for a number that a row shares with its copies only.
    key_sql: str


@dataclass
class DistinctRows:
    """The distinct rows in a sample of a table."""

    keys: Any
    counts: Any
    # Whether all occurrences of a row have the same target, and a hash of one such target.
    has_one_label: Any
    labels: Any
    # For each column, a number per row that stands for the value.
    columns: list[Any]
    sampled_fraction: float


def chance_of_equals(columns: Sequence[Any], is_text: Sequence[bool]) -> Any:
    """Estimates for each of some distinct rows how many others would equal it by chance.

    The rows are partitioned by one column after another, coarse ones first, which accounts for related columns. Once a
    row is alone, each further column multiplies the chance by the frequency of the row's value.
    """
    row_count = len(columns[0])
    encoded = [numpy.unique(it, return_inverse=True, return_counts=True)[1:] for it in columns]
    partition = numpy.zeros(row_count, int)
    chance = numpy.full(row_count, row_count - 1.0)

    for index in sorted(range(len(columns)), key=lambda it: len(encoded[it][1])):
        codes, counts = encoded[index]
        _, partition, sizes = numpy.unique(
            partition * len(counts) + codes, return_inverse=True, return_counts=True
        )

        # A category is expected to occur again, whereas a measurement that occurs once is not.
        is_categorical = is_text[index] or len(counts) <= MAX_LEVELS
        frequency = (counts[codes] - (not is_categorical)) / row_count
        others = sizes[partition] - 1
        chance = numpy.where(others > 0, others, chance * frequency)
    return chance


def is_lookup_table(columns: Sequence[Any], is_text: Sequence[bool]) -> bool:
    """Returns whether distinct rows are just the values of one category, such as a city with its state."""
    row_count = len(columns[0])
    sizes = [(len(numpy.unique(it)), text) for it, text in zip(columns, is_text, strict=True)]
    categorical_sizes = [size for size, text in sizes if text or size <= MAX_LEVELS]
    return len(categorical_sizes) == len(sizes) and max(categorical_sizes) >= 0.9 * row_count


def key_sql_of(values: Sequence[str]) -> str:
    return f"hash({', '.join(values)})"


def sample_distinct_rows(
    table: FlowTable, values: Sequence[str], label_sql: str
) -> DistinctRows | None:
    """Groups a sample of the rows by the SQL `values`. Returns None if no row repeats."""
    max_rows = min(MAX_SAMPLE_ROWS, MAX_SAMPLE_CELLS // len(values))
    rows = (
        f"(SELECT *, {key_sql_of(values)} AS row_key FROM {table.sql} WHERE {label_sql} NOT NULL)"
    )
    row_count, distinct_count = table.db.one(
        f"SELECT count(*), count(DISTINCT row_key) FROM {rows}"
    )
    if distinct_count == row_count:
        return None

    # Sampling by key keeps all occurrences of a row.
    step = -(-distinct_count // max_rows)
    cells = ", ".join(f"min(hash({it}))" for it in values)
    query = (
        f"SELECT row_key, count(*), min({label_sql}) = max({label_sql}), min(hash({label_sql})), {cells} "
        f"FROM {rows} WHERE hash(row_key) % {step} = 0 GROUP BY 1 ORDER BY 1"
    )
    result = table.db.connection.execute(query).fetchnumpy()
    keys, counts, has_one_label, labels, *columns = map(numpy.asarray, result.values())
    if counts.max(initial=0) < 2:
        return None
    return DistinctRows(keys, counts, has_one_label, labels, columns, 1 / step)


def judge(rows: DistinctRows, is_text: Sequence[bool], values: Sequence[str]) -> Copies | None:
    """Returns the copies, unless chance explains the typical repeated row."""
    chance = chance_of_equals(rows.columns, is_text) / rows.sampled_fraction
    if numpy.median(chance[rows.counts > 1]) >= MAX_CHANCE:
        return None

    key_sql = key_sql_of(values)
    common_keys = rows.keys[(rows.counts > COMMON_ROW_COUNT) & (chance >= MAX_CHANCE)].tolist()
    if common_keys:
        key_sql = f"if({key_sql} IN ({str(common_keys)[1:-1]}), hash(place), {key_sql})"
    return Copies(key_sql)


def find_equal_features(
    table: FlowTable, features: Sequence[Column], label_sql: str, allows_conflicts: bool
) -> Copies | None:
    """Finds rows with the same features. With `allows_conflicts`, their targets may differ."""
    values = [it.sql for it in features]
    is_text = [it.type not in NUMERIC_TYPES for it in features]
    rows = sample_distinct_rows(table, values, label_sql)
    if not rows or is_lookup_table(rows.columns, is_text):
        return None

    is_repeated = rows.counts > 1
    have_same_target = rows.has_one_label[is_repeated].mean() >= 0.9
    are_few = numpy.median(rows.counts[is_repeated]) <= MAX_CONFLICTING_COPIES
    if have_same_target or (allows_conflicts and are_few):
        return judge(rows, is_text, values)
    return None


def find_among_equal_rows(
    table: FlowTable, features: Sequence[Column], label_sql: str, has_classes: bool
) -> Copies | None:
    """Finds copies although the features alone repeat by chance."""
    values = [key_sql_of([it.sql for it in features]), label_sql]
    rows = sample_distinct_rows(table, values, label_sql)
    if not rows:
        return None
    # A measured target makes a row unique.
    if not has_classes and (copies := judge(rows, [True, False], values)):
        return copies

    # If the table was imported k times, or a class was repeated k times, then k divides the count of each row.
    factors = {}
    for label in numpy.unique(rows.labels):
        counts = rows.counts[rows.labels == label]
        if len(counts) >= MIN_MULTIPLIED_ROWS and counts.min() < counts.max():
            factors[int(label)] = int(numpy.gcd.reduce(counts))
    if max(factors.values(), default=1) == 1:
        return None

    cases = " ".join(f"WHEN {label} THEN {factor}" for label, factor in factors.items())
    key_sql = key_sql_of(values)
    occurrence = f"row_number() OVER (PARTITION BY {key_sql} ORDER BY place) - 1"
    return Copies(f"hash({key_sql}, ({occurrence}) // CASE hash({label_sql}) {cases} ELSE 1 END)")


def find_copies(
    table: FlowTable,
    features: Mapping[str, Column],
    has_classes: bool,
    serial_names: Collection[str] | None,
) -> Copies | None:
    """Looks for copies among the table's rows.

    A copy may differ in how it was recorded: in the source columns `serial_names`, such as the time of an import, or in
    anything but its measurements. If `serial_names` is None, all features of a copy must be equal.
    """
    label_sql = table.column(table.target or "").sql
    columns = list(features.values())

    if serial_names is not None:
        content = [it for it in columns if it.origins.isdisjoint(serial_names)]
        measurements = [it for it in content if it.type == "number"]
        subsets = [measurements] if MIN_MEASUREMENTS <= len(measurements) < len(content) else []
        subsets += [content] if 0 < len(content) < len(columns) else []
        for subset in subsets:
            if copies := find_equal_features(table, subset, label_sql, allows_conflicts=False):
                return copies

    copies = find_equal_features(table, columns, label_sql, allows_conflicts=True)
    return copies or find_among_equal_rows(table, columns, label_sql, has_classes)


def are_rows_distinctive(features: numpy.ndarray, is_text: Sequence[bool]) -> bool:
    """Returns whether a new row would hardly ever equal one of these encoded rows by chance."""
    max_rows = min(MAX_SAMPLE_ROWS, MAX_SAMPLE_CELLS // features.shape[1])
    step = -(-len(features) // max_rows)
    # Comparing the bits makes missing values equal.
    columns = list(numpy.unique(features[::step].view("uint32"), axis=0).T)
    if is_lookup_table(columns, is_text):
        return False
    return bool(numpy.median(chance_of_equals(columns, is_text)) * step < MAX_CHANCE)
