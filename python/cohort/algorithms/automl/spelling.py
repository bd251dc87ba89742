"""Chooses how to read a target whose cells are numbers or look like them."""

import re
from contextlib import suppress
from pathlib import Path

from ...files import InputError
from ...flows.table import FlowTable
from ...reading.sources import files_of
from ...table import spellings
from .target import CLASSIFICATION_METRICS, infer_target

PLAIN_NUMBER = r"[+-]?[0-9]{1,15}(\.[0-9]*)?([eE][+-]?[0-9]{1,2})?"
# Programs write an exponent with a sign or after a decimal point, so `12E3` is more likely the code of a shelf.
CODE_WITH_EXPONENT = re.compile(r"[0-9]+[eE][0-9]*[1-9][0-9]*")


def type_of_padded_numbers(table: FlowTable, is_regression: bool) -> str | None:
    """Handles a target that the reader has left as text because of a cell such as `01`."""
    sql = table.column(table.target or "").sql
    are_numbers, are_digits, has_one_width = table.db.one(
        f"SELECT bool_and(regexp_full_match({sql}, '{PLAIN_NUMBER}')), "
        f"bool_and(regexp_full_match({sql}, '[0-9]+')), min(len({sql})) = max(len({sql})) FROM {table.sql}"
    )
    # Digits of one width, such as postcodes, are names that the answers must spell in the same way.
    are_codes = are_digits and has_one_width and not is_regression
    if not are_numbers or are_codes:
        return None
    return "integer" if are_digits else "number"


def has_codes_with_exponents(table: FlowTable, source: Path) -> bool:
    name = table.target or ""
    # Such a code is at least 10, which saves reading a table of zeros and ones again.
    (largest,) = table.db.one(f"SELECT max({table.column(name).sql}) FROM {table.sql}")
    if largest >= 10:
        with suppress(InputError):
            cells = spellings(files_of(source), source, name)
            return any(CODE_WITH_EXPONENT.fullmatch(it) for it in cells)
    return False


def choose_target_type(
    table: FlowTable, source: Path | None, problem: str | None, metric: str | None
) -> str | None:
    """Returns the type to declare for the target, or None if the reader's choice is right."""
    column = table.column(table.target or "")
    if column.type == "text" and column.doubt:
        has_regression_metric = metric is not None and metric not in CLASSIFICATION_METRICS
        return type_of_padded_numbers(table, problem == "regression" or has_regression_metric)

    if column.type == "number" and source and infer_target(table, problem, metric).has_classes:
        return "text" if has_codes_with_exponents(table, source) else None
    return None
