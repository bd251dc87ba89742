"""Infers the problem type and the metric from the target column, and rejects unusable targets."""

import re
from dataclasses import dataclass
from typing import Any

from ...files import InputError, format_count, format_list, format_value
from ...flows.table import FlowTable
from ...reading.database import NUMERIC_TYPES

FOLD_COUNT = 8
MIN_ROWS = 20
# A target of whole numbers with more distinct values is treated as regression, unless the job says otherwise.
MAX_INFERRED_CLASSES = 20
MAX_CLASSES = 1000
CLASSIFICATION_METRICS = (
    "auc",
    "accuracy",
    "balanced_accuracy",
    "f1",
    "precision",
    "recall",
    "log_loss",
)
DEFAULT_METRICS = {"binary": "auc", "multiclass": "accuracy", "regression": "r2"}
ID_NAME_PATTERN = re.compile(r"(?i:(.*[\W_])?(id|uuid|guid|key)|(row[\W_]?)?index)|.*[a-z](Id|ID)")
TIME_NAME_PATTERN = re.compile(
    r"(?i)(.*[\W_])?(time|timestamp|ts|t|epoch|date|day|week|month|quarter|year|period)"
)
# An id is the explanation if random numbers would have had this many collisions, and the column has none.
MIN_MISSING_COLLISIONS = 10
# A sorted column of fewer rows may be spread evenly by chance.
MIN_SORTED_ID_ROWS = 50


@dataclass
class Target:
    name: str
    # `binary`, `multiclass` or `regression`.
    problem: str
    metric: str

    @property
    def has_classes(self) -> bool:
        return self.problem != "regression"


def whole_number_columns(table: FlowTable, names: list[str] | None = None) -> list[str]:
    """Returns the columns that hold only whole numbers, whether they are spelled `1`, `1.0` or `1e0`."""
    columns = {it: table.column(it) for it in names or table.columns}
    decimals = [name for name, it in columns.items() if it.type == "number"]
    # Beyond 2^53, every floating-point number is whole.
    tests = ", ".join(
        f"bool_and({sql} = floor({sql}) AND abs({sql}) < 2 ^ 53)"
        for sql in (columns[it].sql for it in decimals)
    )
    results = table.db.one(f"SELECT {tests} FROM {table.sql}") if decimals else ()
    is_whole = dict(zip(decimals, results, strict=True))
    return [name for name, it in columns.items() if it.type == "integer" or is_whole.get(name)]


def is_row_id(table: FlowTable, name: str) -> bool:
    """Returns whether a column of whole numbers looks like a row number or an ID."""
    column = table.column(name)
    if not whole_number_columns(table, [name]):
        return False

    sql = column.sql
    rows, distinct, span = table.db.one(
        f"SELECT count({sql}), count(DISTINCT {sql}), max({sql})::DOUBLE - min({sql}) FROM {table.sql}"
    )
    if rows < MIN_ROWS:
        return False
    # A column named like an ID must be nearly unique. Any other must be unique and nearly consecutive.
    return bool(
        distinct >= 0.9 * rows if ID_NAME_PATTERN.fullmatch(name) else distinct == rows > span / 1.5
    )


def is_id_with_gaps(table: FlowTable, name: str) -> bool:
    """Returns whether a column looks like the ids of some rows of a larger table."""
    if TIME_NAME_PATTERN.fullmatch(name) or not whole_number_columns(table, [name]):
        return False

    sql = table.column(name).sql
    rows, distinct, lowest, highest, mean, deviation = table.db.one(
        f"SELECT count({sql}), count(DISTINCT {sql}), min({sql}), max({sql}), avg({sql}), stddev_pop({sql}) "
        f"FROM {table.sql}"
    )
    if distinct < max(MIN_ROWS, table.rows):
        return False

    span = highest - lowest
    if rows**2 / (2 * span) >= MIN_MISSING_COLLISIONS:
        return True

    # A table may be sorted by a quantity too, but a quantity is rarely spread evenly over its range.
    is_centered = abs(mean - (lowest + highest) / 2) < 0.1 * span
    is_even = is_centered and abs(deviation / span - 12**-0.5) < 0.04
    if rows < MIN_SORTED_ID_ROWS or not is_even:
        return False

    steps = f"SELECT {sql}::DOUBLE - lag({sql}) OVER (ORDER BY place) AS step FROM {table.sql}"
    return bool(table.db.one(f"SELECT min(step) > 0 FROM ({steps})")[0])


def find_positive_class(target: Target, classes: list[Any] | None, text: str) -> int:
    """Returns the index of the class that the user has named as positive."""
    if target.problem != "binary" or not classes:
        found = f"{len(classes)} classes" if classes else "numbers"
        raise InputError(
            f"`positive` needs a target with two classes, but {format_value(target.name)} has {found}: remove it"
        )

    def is_same_value(label: Any) -> bool:
        if isinstance(label, str):
            return label.casefold() == text.strip().casefold()
        try:
            return bool(label == float(text.replace(",", ".")))
        except ValueError:
            return False

    matches = [it for it in classes if it == text] or list(filter(is_same_value, classes))
    if len(matches) != 1:
        raise InputError(
            f"the positive class is {format_value(text)}, expected one of {format_list(classes)}"
        )
    return classes.index(matches[0])


def infer_target(table: FlowTable, problem: str | None, metric: str | None) -> Target:
    """Validates the target. `problem` and `metric` are the job's settings, or None to infer them."""
    name = table.target or ""
    column = table.column(name)
    subject = f"the target {format_value(name)}"
    sql = column.sql
    is_numeric = column.type in NUMERIC_TYPES
    rows, distinct = table.db.one(f"SELECT count({sql}), count(DISTINCT {sql}) FROM {table.sql}")
    examples_query = (
        f"SELECT DISTINCT {sql}::VARCHAR FROM {table.sql} WHERE {sql} NOT NULL ORDER BY 1 LIMIT 3"
    )
    examples = format_list([it for (it,) in table.db.all(examples_query)]) + ", …" * (distinct > 3)

    if rows < MIN_ROWS:
        raise InputError(
            f"{subject} has a value in {format_count(rows, 'row')}, expected at least {MIN_ROWS}, "
            f"for {FOLD_COUNT} folds and a test set: add rows"
        )
    if distinct == 1:
        raise InputError(
            f"{subject} has only one value ({examples}), expected at least two: add other rows, "
            "or choose another column"
        )
    if column.type in ("date", "timestamp"):
        raise InputError(f"{subject} has dates, expected classes or numbers: choose another column")

    if metric and not problem:
        problem = "classification" if metric in CLASSIFICATION_METRICS else "regression"
    source_columns = (it for it in table.source.layout["columns"] if it["name"] == name)
    # `usual` is the type of most of the column's cells.
    is_mostly_numeric = (
        any(it.get("usual") in NUMERIC_TYPES for it in source_columns)
        and distinct > MAX_INFERRED_CLASSES
    )
    if not is_numeric and (problem == "regression" or (is_mostly_numeric and not problem)):
        # `doubt` is the reader's explanation of why the column's type is uncertain.
        reason = column.doubt or f"it has {examples}"
        raise InputError(f"{subject} does not consist of numbers ({reason}): correct the table")

    is_regression = problem == "regression"
    if not problem and is_numeric:
        has_few_values = distinct <= min(MAX_INFERRED_CLASSES, rows / 5)
        has_few_integers = has_few_values and whole_number_columns(table, [name])
        is_regression = not (has_few_integers or distinct == 2)

    has_too_many_classes = distinct > min(rows / 2, MAX_CLASSES)
    if (not problem and is_row_id(table, name)) if is_regression else has_too_many_classes:
        raise InputError(
            f"{subject} looks like an id, with {distinct:,} distinct values in {rows:,} rows "
            f"({examples}): expected a column of classes or quantities"
            + "; if these are quantities, use --problem regression"
            * is_numeric
        )

    problem_type = "regression" if is_regression else "binary" if distinct == 2 else "multiclass"
    if problem == "binary" and problem_type != problem:
        raise InputError(
            f"{subject} has {distinct:,} classes ({examples}), expected two for `binary`"
        )
    if metric and (metric in CLASSIFICATION_METRICS) == is_regression:
        raise InputError(
            f"the metric `{metric}` does not apply to problem type `{problem_type}`: use `{DEFAULT_METRICS[problem_type]}`"
        )

    return Target(name, problem_type, metric or DEFAULT_METRICS[problem_type])
