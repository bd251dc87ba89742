"""Finds out what is to be predicted, and refuses a target from which nothing can be learnt."""

import re
from dataclasses import dataclass

from ...files import Refusal, counted, listed, shown
from ...flows.table import Table
from ...reading.database import NUMBERS

FOLDS, ROWS_MIN = 8, 20
# More different whole numbers are amounts, unless the job says otherwise.
GUESSED_CLASSES_MAX, CLASSES_MAX = 20, 1000
OF_CLASSES = ("auc", "accuracy", "balanced_accuracy", "f1", "precision", "recall", "log_loss")
USUAL = {"binary": "auc", "multiclass": "accuracy", "regression": "r2"}
ID = re.compile(r"(?i:(.*[\W_])?(id|uuid|guid|key)|(row[\W_]?)?index)|.*[a-z](Id|ID)")


@dataclass
class Target:
    name: str
    # A key of `USUAL`.
    problem: str
    metric: str

    @property
    def has_classes(self) -> bool:
        return self.problem != "regression"


def counts_rows(table: Table, name: str) -> bool:
    """Whether a column of whole numbers only numbers the rows."""
    column = table.column(name)
    if column.type != "integer":
        return False
    sql = column.sql
    rows, distinct, span = table.db.one(
        f"SELECT count({sql}), count(DISTINCT {sql}), max({sql})::DOUBLE - min({sql}) FROM {table.sql}"
    )
    if rows < ROWS_MIN:
        return False
    return bool(distinct >= 0.9 * rows if ID.fullmatch(name) else distinct == rows > span / 1.5)


def find(table: Table, problem: str | None, metric: str | None) -> Target:
    """`problem` and `metric`: those that the job asks for."""
    name = table.target or ""
    column, title = table.column(name), f"the target {shown(name)}"
    sql, is_numeric = column.sql, column.type in NUMBERS
    rows, distinct = table.db.one(f"SELECT count({sql}), count(DISTINCT {sql}) FROM {table.sql}")
    first = (
        f"SELECT DISTINCT {sql}::VARCHAR FROM {table.sql} WHERE {sql} NOT NULL ORDER BY 1 LIMIT 3"
    )
    values = listed([it for (it,) in table.db.all(first)]) + ", …" * (distinct > 3)
    if rows < ROWS_MIN:
        raise Refusal(
            f"{title} has a value in {counted(rows, 'row')}, expected at least {ROWS_MIN}, "
            f"for {FOLDS} folds and a test: add rows"
        )
    if distinct == 1:
        raise Refusal(
            f"{title} has only one value ({values}), expected at least two: add other rows, "
            "or choose another column"
        )
    if column.type in ("date", "timestamp"):
        raise Refusal(f"{title} has dates, expected classes or numbers: choose another column")
    if metric and not problem:
        problem = "classification" if metric in OF_CLASSES else "regression"
    described = (it for it in table.source.layout["columns"] if it["name"] == name)
    is_mixed = (
        any(it.get("usual") in NUMBERS for it in described) and distinct > GUESSED_CLASSES_MAX
    )
    if not is_numeric and (problem == "regression" or (is_mixed and not problem)):
        why = column.doubt or f"it has {values}"
        raise Refusal(f"{title} does not consist of numbers ({why}): correct the table")
    is_regression = problem == "regression"
    if not problem and is_numeric:
        are_few = column.type == "integer" and distinct <= min(GUESSED_CLASSES_MAX, rows / 5)
        is_regression = not (are_few or distinct == 2)
    is_id = distinct > min(rows / 2, CLASSES_MAX)
    if (not problem and counts_rows(table, name)) if is_regression else is_id:
        raise Refusal(
            f"{title} looks like an id, with {distinct:,} different values in {rows:,} rows "
            f"({values}): expected a column of classes or amounts"
            + "; if these are amounts, use --problem regression"
            * is_numeric
        )
    found = "regression" if is_regression else "binary" if distinct == 2 else "multiclass"
    if problem == "binary" and found != problem:
        raise Refusal(f"{title} has {distinct:,} classes ({values}), expected two for `binary`")
    if metric and (metric in OF_CLASSES) == is_regression:
        raise Refusal(
            f"the metric `{metric}` does not fit the problem `{found}`: use `{USUAL[found]}`"
        )
    return Target(name, found, metric or USUAL[found])
