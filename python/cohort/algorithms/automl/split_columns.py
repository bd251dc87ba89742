"""Follows the columns that are not features, but decide the splits or weigh the rows, through a flow's steps."""

from collections.abc import Sequence

from ...files import InputError, format_count, format_value
from ...flows.settings import Settings, unknown_name_error
from ...flows.table import FlowTable
from ...reading import Column
from ...reading.database import NUMERIC_TYPES
from . import structure
from .structure import SplitCandidate


class SplitColumns:
    def __init__(self, table: FlowTable, steps: Sequence[Settings], weight_name: str) -> None:
        """Examines the table before the first step, when it still has the columns that the flow drops."""
        self.table = table
        self.weight_name = weight_name
        self.weight: Column | None = None
        self.time: Column | None = None
        self.group: Column | None = None
        self.candidates: list[SplitCandidate] = []
        self.serial_names: list[str] | None = None
        # After `balance`, the parts have different class mixes, so rows must stay in theirs.
        self.is_balanced = any(it.get("type") == "balance" for it in steps)

        # These steps replace all rows and columns. Such a flow is refused later.
        self.can_carry = not any(it.get("type") in ("aggregate", "sql") for it in steps)
        if self.can_carry and table.target in table.columns:
            self.find_candidates(next(it for it in steps if it.get("type") == "split"))
        self.follow_weight()

    @property
    def method(self) -> str:
        return "time" if self.time else "group" if self.group else "random"

    def carry(self, column: Column) -> Column:
        if self.can_carry:
            self.table.carried_columns.append(column.sql)
        return column

    def find_candidates(self, split: Settings) -> None:
        table = self.table
        excluded = (table.target or "", self.weight_name)
        has_time = split.get("method") == "time"
        has_group = split.get("method") == "group" or (has_time and split.get("group"))

        if not has_group:
            self.candidates += structure.find_entities(
                table, (*excluded, split.get("column", "")) if has_time else excluded
            )
        if not has_time:
            self.candidates += structure.find_times(table, excluded)
        for candidate in self.candidates:
            self.carry(candidate.column)

        # With a split by time, rows of different times are different rows.
        self.serial_names = None if has_time else structure.find_serial_columns(table)

    def follow_weight(self) -> None:
        if column := self.table.columns.get(self.weight_name):
            self.weight = self.carry(column)

    def follow(self, step: Settings) -> None:
        """Takes note of a step that was just applied."""
        self.follow_weight()
        if step["type"] != "split":
            return

        if step.get("method") == "group":
            self.group = self.carry(self.table.column(step["column"]))
        elif step.get("method") == "time":
            self.time = self.carry(self.table.column(step["column"]))
            if step.get("group"):
                self.group = self.carry(self.table.column(step["group"]))

    def take_weight(self) -> list[Settings]:
        """Checks the weights, and removes them from the features. Returns a warning if a weight of 0 drops rows."""
        table = self.table
        name = self.weight_name
        if not name:
            return []
        if not self.weight:
            raise unknown_name_error("weight column", name, table.source.columns)
        if name == table.target:
            raise InputError(f"{format_value(name)} is the target, so it cannot be the weight")
        if self.weight.type not in NUMERIC_TYPES:
            reason = f" ({self.weight.doubt})" if self.weight.doubt else ""
            raise InputError(
                f"the weight {format_value(name)} has the type {self.weight.type}{reason}, expected numbers"
            )

        sql = self.weight.sql
        is_invalid = f"{sql} IS NULL OR {sql} < 0 OR NOT isfinite({sql}::DOUBLE)"
        invalid_count, first_invalid, zero_count = table.db.one(
            f"SELECT count_if({is_invalid}), min(place) FILTER ({is_invalid}), count_if({sql} = 0) FROM {table.sql}"
        )
        if invalid_count:
            raise InputError(
                f"the weight {format_value(name)} is missing or negative in {format_count(invalid_count, 'row')}, "
                f"first in data row {first_invalid + 1:,}, expected numbers from 0: correct or remove these rows"
            )
        if zero_count == table.rows:
            raise InputError(f"the weight {format_value(name)} is 0 in all rows")

        warnings: list[Settings] = []
        if zero_count:
            table.filter_rows(f"{sql} > 0")
            message = f"the weight {format_value(name)} is 0 in {format_count(zero_count, 'row')}: these rows are dropped"
            warnings.append({"column": "", "kind": "weight", "message": message})
        table.show({other: it for other, it in table.columns.items() if other != name})
        return warnings

    def context_sql(self) -> dict[str, str]:
        """Returns the SQL for each entry of `LabeledRows.context`."""
        context = {it.field: it.sql for it in self.candidates}
        if self.weight:
            context["weight"] = self.weight.sql
        if self.group:
            context["group"] = structure.group_sql(self.group.sql)
        if self.time:
            context["time"] = structure.time_sql(self.time)
        return context
