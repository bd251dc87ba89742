"""Finds the source columns that relate rows to each other: repeated entities, such as patients, and times.

These are only candidates. After the search, `other_splits.py` measures whether a split by them changes the score.
"""

import re
from collections.abc import Collection
from dataclasses import dataclass
from typing import Any

import numpy

from ...flows.profile import SAMPLE_ROWS, ColumnSample
from ...flows.table import FlowTable
from ...reading import Column
from ...reading.database import NUMERIC_TYPES
from .target import ID_NAME_PATTERN, TIME_NAME_PATTERN, whole_number_columns

ENTITY_NAME_PATTERN = re.compile(
    r"(?i)(patient|subject|participant|person|customer|client|user|account|household|student|player|speaker"
    r"|device|machine|session)([\W_]?(name|no|nr|number|code))?"
)
TIME_TYPES = ("date", "timestamp")
# Each candidate costs a few fits.
MAX_ENTITY_COLUMNS = 2
MAX_TIME_COLUMNS = 2
MAX_EXAMINED_COLUMNS = 12
MAX_COUNTED_COLUMNS = 50
MAX_MEASUREMENTS = 30
MIN_ENTITIES = 10
MIN_TIMES = 5
# Without a telling name, a column with fewer values is an ordinary category.
MIN_UNNAMED_ENTITIES = 20
# With more rows per value, such as those of a store, new rows mostly belong to known values.
MAX_ROWS_PER_INDIVIDUAL = 50
# A category that fixes the target is a plausible rule, unless each value has at most this many rows.
MAX_ROWS_PER_MEMORIZED_VALUE = 8
# A column identifies entities if it varies within them by less than this share of its variation between them.
MAX_VARIATION_WITHIN = 0.2
# Larger tables get approximate counts of distinct values.
MAX_EXACTLY_COUNTED_ROWS = 200_000


@dataclass
class SplitCandidate:
    # `group` or `time`.
    kind: str
    name: str
    column: Column
    # Whether a model must also work on new values of this column to be deployed.
    is_required: bool = False

    @property
    def field(self) -> str:
        """The key of this column in `LabeledRows.context`."""
        return f"{self.kind}_{self.column.sql}"

    @property
    def sql(self) -> str:
        if self.kind == "time":
            return time_sql(self.column)
        # Rows without a value are not related to each other.
        return f"if({self.column.sql} IS NULL, hash(place) >> 11, {group_sql(self.column.sql)})"


def time_sql(column: Column) -> str:
    return column.sql if column.type in NUMERIC_TYPES else f"epoch({column.sql})"


def group_sql(sql: str) -> str:
    """Returns SQL for a hash of a value of any type, which fits into a float."""
    return f"hash({sql}::VARCHAR) >> 11"


def count_distinct(table: FlowTable, names: list[str]) -> dict[str, Any]:
    """Returns each column's number of values, and of distinct values."""
    is_exact = table.rows <= MAX_EXACTLY_COUNTED_ROWS
    template = "count(DISTINCT {})" if is_exact else "approx_count_distinct({})"
    counts = {}
    # DuckDB slows to a crawl with hundreds of distinct counts in one query.
    for name in names:
        sql = table.columns[name].sql
        counts[name] = table.db.one(f"SELECT count({sql}), {template.format(sql)} FROM {table.sql}")
    return counts


def variation_within(sample: ColumnSample, is_same_entity: numpy.ndarray, has_order: bool) -> float:
    """Compares neighbouring rows of one entity with those of two. Returns about 1 for an unrelated column.

    The entities are sorted, so a column that merely rises with them, as income does with age, is unrelated too.
    """
    steps = numpy.diff(sample.codes).astype(float)
    distances = steps**2 if has_order else steps != 0
    between = distances[~is_same_entity].mean()
    return float(distances[is_same_entity].mean() / between) if between else 1.0


def examine_entity(table: FlowTable, name: str, rows_per_value: float) -> tuple[bool, bool]:
    """Returns whether measurements identify the values of a column, and whether each value has one target."""
    sql = table.columns[name].sql
    target = table.column(table.target or "")
    measurements = [
        column.sql
        for other, column in table.columns.items()
        if column.type in NUMERIC_TYPES and other not in (name, table.target)
    ][:MAX_MEASUREMENTS]

    # Sampling by value keeps an entity's rows together. Shuffling them hides a slow drift within the entity.
    step = max(1, min(table.rows // SAMPLE_ROWS, int(table.rows / rows_per_value / 100)))
    query = (
        f"SELECT {', '.join([sql, target.sql, *measurements])} FROM {table.sql} "
        f"WHERE {sql} NOT NULL AND hash({sql}) % {step} = 0 "
        f"ORDER BY {sql}, hash(place) LIMIT {10 * SAMPLE_ROWS}"
    )
    cells = table.db.connection.execute(query).fetchnumpy()
    entities, labels, *samples = map(ColumnSample.of, cells.values())
    is_same_entity = numpy.diff(entities.codes) == 0
    if is_same_entity.all() or not is_same_entity.any():
        return False, False

    # A column with few values, such as a flag, is shared by many entities.
    variations = [
        variation_within(it, is_same_entity, True) for it in samples if len(it.values) >= 10
    ]
    stable_count = sum(it < MAX_VARIATION_WITHIN for it in variations)
    is_identified = stable_count >= min(2, max(1, len(variations)))
    label_variation = variation_within(labels, is_same_entity, target.type in NUMERIC_TYPES)
    return is_identified, label_variation < MAX_VARIATION_WITHIN


def is_entity_name(name: str) -> bool:
    return bool(ID_NAME_PATTERN.fullmatch(name) or ENTITY_NAME_PATTERN.fullmatch(name))


def find_entities(table: FlowTable, excluded: Collection[str]) -> list[SplitCandidate]:
    texts = [name for name, it in table.columns.items() if it.type == "text"]
    names = [it for it in texts + whole_number_columns(table) if it not in excluded]
    names = sorted(names, key=lambda it: not is_entity_name(it))[:MAX_COUNTED_COLUMNS]

    rows_per_value = {}
    for name, (rows, distinct) in count_distinct(table, names).items():
        min_distinct = MIN_ENTITIES if is_entity_name(name) else MIN_UNNAMED_ENTITIES
        # Chance alone repeats some values of a measurement.
        min_rows = distinct * (1.1 if is_entity_name(name) else 1.5)
        if distinct >= min_distinct and rows >= max(min_rows, table.rows / 2):
            rows_per_value[name] = rows / distinct

    def priority(name: str) -> tuple[bool, bool, float]:
        return not is_entity_name(name), name not in texts, rows_per_value[name]

    candidates = []
    for name in sorted(rows_per_value, key=priority)[:MAX_EXAMINED_COLUMNS]:
        size = rows_per_value[name]
        is_identified, has_one_label = examine_entity(table, name, size)
        is_individual = is_entity_name(name) and size <= MAX_ROWS_PER_INDIVIDUAL
        is_memorized = has_one_label and size <= MAX_ROWS_PER_MEMORIZED_VALUE and name in texts

        is_required = is_identified or is_individual or is_memorized
        if is_required or is_entity_name(name):
            candidates.append(SplitCandidate("group", name, table.columns[name], is_required))
    return sorted(candidates, key=lambda it: not it.is_required)[:MAX_ENTITY_COLUMNS]


def find_times(table: FlowTable, excluded: Collection[str]) -> list[SplitCandidate]:
    """Returns date columns, and numeric columns that are named like a time and by which the table is sorted."""
    candidates = []
    for name, column in table.columns.items():
        is_numeric_time = column.type in NUMERIC_TYPES and TIME_NAME_PATTERN.fullmatch(name)
        if name in excluded or not (column.type in TIME_TYPES or is_numeric_time):
            continue

        query = f"SELECT {time_sql(column)}::DOUBLE AS time FROM {table.sql} ORDER BY place LIMIT {10 * SAMPLE_ROWS}"
        cells = table.db.connection.execute(query).fetchnumpy()["time"]
        times = numpy.ma.compressed(cells)
        steps = numpy.diff(times)
        changes = steps[steps != 0]
        if len(times) < 0.9 * len(cells) or (len(changes) < MIN_TIMES and len(cells) == table.rows):
            continue

        # The times may start again for each entity.
        is_sorted = abs(numpy.sign(changes).sum()) >= 0.8 * len(changes)
        if is_sorted or column.type in TIME_TYPES:
            candidates.append((not is_sorted, SplitCandidate("time", name, column)))

    candidates.sort(key=lambda it: it[0])
    return [it for _, it in candidates[:MAX_TIME_COLUMNS]]


def find_serial_columns(table: FlowTable) -> list[str]:
    """Returns the whole numbers and the timestamps that are different in each of the first rows."""
    names = whole_number_columns(table)
    names += [name for name, it in table.columns.items() if it.type == "timestamp"]
    if not names:
        return []

    columns = ", ".join(table.columns[it].sql for it in names)
    query = f"SELECT {columns} FROM {table.sql} ORDER BY place LIMIT {SAMPLE_ROWS}"
    samples = map(ColumnSample.of, table.db.connection.execute(query).fetchnumpy().values())
    return [
        name for name, it in zip(names, samples, strict=True) if len(it.values) == len(it.codes)
    ]
