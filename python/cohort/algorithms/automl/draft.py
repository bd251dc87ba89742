"""Generates a flow (a list of data preparation steps) for a raw table.

Each step is applied immediately, so that later steps see its result.
"""

import copy
import itertools
import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ...files import MAX_COLUMNS, InputError, format_count, format_value
from ...flows.engine import StepRunner
from ...flows.profile import SAMPLE_ROWS, profile_table
from ...flows.settings import Settings
from ...flows.table import FlowTable
from ...reading.database import NUMERIC_TYPES, quoted, unique
from .copies import find_copies
from .structure import find_serial_columns
from .target import (
    ID_NAME_PATTERN,
    MAX_INFERRED_CLASSES,
    Target,
    is_id_with_gaps,
    is_row_id,
    whole_number_columns,
)

POSTCODE = re.compile(r"(?i)(.*[\W_])?(zip|plz|(zip|post|postal)[\W_]?code)")
# In a small table, a legitimate column may predict the target well, so dropping it as a leak takes a higher score.
SMALL_TABLE_ROWS = 500
SMALL_TABLE_LEAK_SCORE = 0.98
# Pairwise differences are computed for at most this many date columns.
MAX_PAIRED_DATE_COLUMNS = 4
MAX_WORD_FEATURES = 300
# DuckDB slows to a crawl with hundreds of distinct counts in one query.
MAX_AGGREGATES_PER_QUERY = 32
DATE_PARTS = ["year", "month", "day", "weekday", "day_of_year"]


def to_toml(value: object) -> str:
    if isinstance(value, dict):
        return (
            "{ " + ", ".join(f"{to_toml(key)} = {to_toml(it)}" for key, it in value.items()) + " }"
        )
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def format_flow(flow: Settings, reasons: Sequence[str] = ()) -> str:
    """Formats a flow as TOML. `reasons` holds a comment for each step."""

    def format_entries(entries: Settings) -> str:
        return "".join(f"{key} = {to_toml(it)}\n" for key, it in entries.items())

    parts = [format_entries({key: flow[key] for key in ("target", "seed") if key in flow})]
    parts.append("[source]\n" + format_entries(flow.get("source") or {}))
    parts += [
        f"[tables.{name}]\n{format_entries(it)}" for name, it in (flow.get("tables") or {}).items()
    ]
    for step, reason in itertools.zip_longest(flow.get("steps") or (), reasons):
        parts.append(f"# {reason}\n" * bool(reason) + "[[steps]]\n" + format_entries(step))
    return "\n".join(parts)


def parse_column_names(table: FlowTable, text: str) -> list[str]:
    """Parses column names from `a, b`, or from a JSON list of such strings. A name may contain commas."""
    entries = [text]
    if text.startswith("[") and text not in table.columns:
        try:
            entries = [str(it) for it in json.loads(text)]
        except ValueError:
            raise InputError(
                f"found {format_value(text)}, expected a list of columns as JSON"
            ) from None

    parts = ([it] if it in table.columns else map(str.strip, it.split(",")) for it in entries)
    return [name for names in parts for name in names if name and table.column(name)]


class FlowDrafter:
    def __init__(self, table: FlowTable, settings: Mapping[str, Any]) -> None:
        self.table = table
        self.settings = settings
        self.steps: list[Settings] = []
        self.reasons: list[str] = []
        self.warnings: list[Settings] = []
        self.kept = parse_column_names(table, settings["keep"])

        self.time = settings["split_time"]
        self.group = settings["split_group"]
        self.weight = settings["weight"]
        for name in filter(None, (self.time, self.group, self.weight)):
            table.column(name)
        if self.time and self.time == self.group:
            raise InputError(
                f"{format_value(self.time)} is both the time and the group of the split: choose one"
            )
        if self.weight == table.target:
            raise InputError(
                f"{format_value(self.weight)} is the target, so it cannot be the weight"
            )

        self.ignored_columns = parse_column_names(table, settings["ignore"])
        if table.target in (*self.ignored_columns, self.group):
            raise InputError(
                f"{format_value(table.target)} is the target, so it cannot be excluded"
            )

    def add(self, reason: str, kind: str, **step_settings: Any) -> None:
        """Appends and applies a step, unless its column list is empty.

        `reason` becomes a TOML comment, so it must not contain user input.
        """
        if step_settings.get("columns") != []:
            self.steps.append({"type": kind, **step_settings})
            self.reasons.append(reason)
            list(StepRunner(self.table, self.steps[-1:]))

    def warn(self, name: str, kind: str, text: str) -> None:
        self.warnings.append(
            {"column": name, "kind": kind, "message": f"{format_value(name)} {text}"}
        )

    def features(self, *types: str) -> list[str]:
        columns = self.table.columns.items()
        matching_names = (name for name, it in columns if not types or it.type in types)
        return [it for it in matching_names if it != self.table.target]

    def aggregate_sample(self, sql: Callable[[str], str], names: Sequence[str]) -> dict[str, Any]:
        """Evaluates an SQL aggregate for each named column over the table's first rows."""
        # `place` is a row's position in the table.
        rows = f"(FROM {self.table.sql} ORDER BY place LIMIT {SAMPLE_ROWS})"
        results = list[Any]()
        for start in range(0, len(names), MAX_AGGREGATES_PER_QUERY):
            batch = names[start : start + MAX_AGGREGATES_PER_QUERY]
            values = ", ".join(sql(self.table.columns[it].sql) for it in batch)
            results += self.table.db.one(f"SELECT {values} FROM {rows}")
        return dict(zip(names, results, strict=True))

    def clean_rows(self) -> None:
        table, target = self.table, self.table.target or ""
        self.fix_column_types()
        if self.time:
            table.column(self.time, (*NUMERIC_TYPES, "date", "timestamp"))

        for name in filter(None, (target, self.time)):
            rows_before = table.rows
            reason = "Rows without this value cannot be used."
            self.add(reason, "fill", columns=[name], method="remove rows")
            if table.rows < rows_before:
                self.warn(
                    name,
                    "missing",
                    f"is missing in {format_count(rows_before - table.rows, 'row')}: these rows are dropped",
                )

        columns = ", ".join(it.sql for it in table.columns.values())
        (distinct_rows,) = table.db.one(
            f"SELECT count(*) FROM (SELECT DISTINCT {columns} FROM {table.sql})"
        )
        if not (duplicate_count := table.rows - distinct_rows):
            return

        distinct = self.aggregate_sample(lambda it: f"count(DISTINCT {it})", list(table.columns))
        # If some column is mostly unique, equal rows are probably copies. Otherwise, different records may be equal
        # by chance, which `copies.py` decides once the ids are gone.
        if 2 * max(distinct.values()) >= min(table.rows, SAMPLE_ROWS):
            self.add(
                "A duplicate row could end up in both the training and test sets.", "duplicates"
            )
            self.warnings.append(
                {
                    "column": "",
                    "kind": "duplicates",
                    "message": f"duplicate rows are dropped: {format_count(duplicate_count, 'row')}",
                }
            )

    def fix_column_types(self) -> None:
        for column in self.table.source.layout["columns"]:
            name = column["name"]
            majority_type = column.get("usual")
            is_used = name not in self.ignored_columns or name == self.time
            # `doubt` is the reader's explanation of why the column's type is uncertain.
            if not (column.get("doubt") and is_used and name in self.features("text")):
                continue

            if majority_type:
                kind = "number" if majority_type in NUMERIC_TYPES else majority_type
                self.add(
                    "A few cells do not match the column type.",
                    "convert",
                    columns=[name],
                    to=kind,
                    invalid="missing",
                )
                self.warn(name, "type", f"has cells that are treated as missing: {column['doubt']}")
            elif not (POSTCODE.fullmatch(name) or ID_NAME_PATTERN.fullmatch(name)):
                self.warn(name, "type", f"is treated as categorical: {column['doubt']}")

    def find_free_text_columns(self) -> list[str]:
        def is_prose(sql: str) -> str:
            words = f"avg(len(string_split({sql}, ' ')))"
            return f"{words} >= 3 AND count(DISTINCT {sql}) > greatest(50, count({sql}) / 10)"

        return [
            name
            for name, it in self.aggregate_sample(is_prose, self.features("text")).items()
            if it
        ]

    def constant(self, names: Sequence[str]) -> list[str]:
        """Returns the columns that are constant. Scans all rows, because a sample could miss a rare flag."""
        columns = (self.table.columns[it].sql for it in names)
        tests = ", ".join(
            f"count({column}) = 0 OR (count({column}) = count(*) AND min({column}) = max({column}))"
            for column in columns
        )
        is_constant = self.table.db.one(f"SELECT {tests} FROM {self.table.sql}") if names else ()
        return list(itertools.compress(names, is_constant))

    def without_copies(self, target: Target, ids: Sequence[str]) -> FlowTable | None:
        """Returns the table with one row of each set of copies, or None if it has no copies."""
        unused = (*ids, *self.ignored_columns, self.group, self.weight)
        features = {it: self.table.columns[it] for it in self.features() if it not in unused}
        if not features:
            return None
        copies = find_copies(
            self.table, features, target.has_classes, find_serial_columns(self.table)
        )
        if not copies:
            return None

        table = copy.copy(self.table)
        keyed_rows = f"(SELECT place, {copies.key_sql} AS copy_key FROM {table.sql})"
        table.filter_rows(f"place IN (SELECT min(place) FROM {keyed_rows} GROUP BY copy_key)")
        table.store(f"{table.sql} ORDER BY place")
        return table

    def is_id(self, column_profile: Settings, text_columns: Sequence[str]) -> bool:
        name = column_profile["name"]
        rows = min(self.table.rows, SAMPLE_ROWS)
        if column_profile["type"] == "text":
            min_distinct = 0.95 * max(rows - column_profile["missing"], rows / 2)
            return name not in text_columns and column_profile["distinct"] >= min_distinct
        if 2 * column_profile["distinct"] <= rows:
            return False
        if is_row_id(self.table, name):
            return True
        return is_id_with_gaps(self.table, name) and not self.may_be_grid(name)

    def may_be_grid(self, name: str) -> bool:
        """Returns whether a column of unique numbers may be a quantity on a grid, such as a dose."""
        if self.features() == [name]:
            return True
        target = self.table.column(self.table.target or "")
        if target.type not in NUMERIC_TYPES:
            return False

        # An id follows the target too if the table is sorted by class, so only a quantity counts.
        correlation, target_values = self.table.db.one(
            f"SELECT corr({self.table.columns[name].sql}, {target.sql}), approx_count_distinct({target.sql}) "
            f"FROM {self.table.sql}"
        )
        return bool(target_values > MAX_INFERRED_CLASSES and abs(correlation) > 0.5)

    def drop_misleading_columns(self, target: Target, text_columns: Sequence[str]) -> None:
        table, table_profile = self.table, profile_table(self.table)
        column_profiles = {it["name"]: it for it in table_profile["profile"]}
        ids = [it for it in self.features() if self.is_id(column_profiles[it], text_columns)]
        # Among copies, every column with many values seems to predict the target.
        has_leaks = any(it["kind"] == "leak" for it in table_profile["warnings"])
        if has_leaks and (originals := self.without_copies(target, ids)):
            table_profile = profile_table(originals)

        warning_by_column = {
            it["column"]: it for it in table_profile["warnings"] if it["kind"] != "identifier"
        }
        columns_to_drop: dict[str, list[str]] = {"identifier": [], "constant": [], "leak": []}
        constant_columns = self.constant(
            [name for name, it in column_profiles.items() if it["distinct"] < 2]
        )
        self.warnings += [it for it in table_profile["warnings"] if it["column"] == table.target]

        for name in self.features():
            column_profile = column_profiles[name]
            warning = warning_by_column.get(name, {})
            if name in (*self.kept, *self.ignored_columns, self.time, self.group, self.weight):
                continue

            if name in ids:
                columns_to_drop["identifier"].append(name)
                self.warn(name, "identifier", "looks like an id, and is left out")
            elif name in constant_columns:
                columns_to_drop["constant"].append(name)
                self.warn(name, "constant", "is the same in all rows, and is left out")
            elif warning.get("kind") == "leak":
                text = f"alone predicts the target ({warning['score']:.2f} of 1)"
                if (
                    column_profile["type"] in ("date", "timestamp")
                    and not column_profile["missing"]
                ):
                    self.warn(name, "time", f"{text}: to evaluate on later rows, use --split-time")
                elif table.rows < SMALL_TABLE_ROWS and warning["score"] < SMALL_TABLE_LEAK_SCORE:
                    self.warn(
                        name,
                        "leak",
                        f"{text}, and is used; if it is known only afterwards, it is a leak: use --ignore",
                    )
                else:
                    columns_to_drop["leak"].append(name)
                    self.warn(
                        name,
                        "leak",
                        f"{text}, so it is treated as a leak and dropped; if it is known at prediction time, use --keep",
                    )

        unused = {*itertools.chain(*columns_to_drop.values()), *self.ignored_columns}
        explained = {*self.kept, self.time, self.group, self.weight}
        for name in self.features():
            is_mostly_unique = 2 * column_profiles[name]["distinct"] > min(table.rows, SAMPLE_ROWS)
            if name not in unused | explained and is_mostly_unique and is_id_with_gaps(table, name):
                self.warn(
                    name,
                    "identifier",
                    "has another value in each row, and is used; if it is an id, use --ignore",
                )

        if not set(self.features()) - {
            *itertools.chain(*columns_to_drop.values()),
            *self.ignored_columns,
            self.group,
            self.weight,
        }:
            reason = (
                "; ".join(it["message"] for it in self.warnings[:3]) or "it has only the target"
            )
            raise InputError(f"the table has no feature column to learn from: {reason}")

        self.add(
            "Ids have no predictive value for new rows.",
            "drop",
            columns=columns_to_drop["identifier"],
        )
        self.add("These columns are constant.", "drop", columns=columns_to_drop["constant"])
        reason = "Leaks: each column predicts the target on its own. Remove a column from this list if it is known at prediction time."
        self.add(reason, "drop", columns=columns_to_drop["leak"])

    def split(self, target: Target) -> None:
        step_settings = {"method": "stratified" if target.has_classes else "random"}
        if self.time or self.group:
            step_settings = {
                "method": "time" if self.time else "group",
                "column": self.time or self.group,
            }
        if self.time and self.group:
            step_settings["group"] = self.group
        reason = "The search never sees the test rows. Its folds are split the same way."
        self.add(reason, "split", **step_settings, test=self.settings["test_fraction"])

        self.add(
            "New rows belong to different groups.",
            "drop",
            columns=[self.group] if self.group else [],
        )
        self.add(
            "Excluded as requested.",
            "drop",
            columns=[it for it in self.ignored_columns if it != self.group],
        )
        self.add(
            "The weights of the rows are not a feature.",
            "drop",
            columns=[self.weight] if self.weight in self.table.columns else [],
        )

    def warn_about_leaky_date_spans(self, spans: Mapping[str, list[str]]) -> None:
        """Warns about date differences that predict the target on their own.

        `spans` maps each difference to its date columns. The data cannot show which date is only known afterwards.
        """
        if not spans:
            return

        table = copy.copy(self.table)
        table.show({it: table.columns[it] for it in (table.target or "", *spans)})
        for warning in profile_table(table)["warnings"]:
            if score := warning.get("score"):
                dates = " or ".join(map(format_value, spans[warning["column"]]))
                text = f"alone predicts the target ({score:.2f} of 1), and is used; if {dates} is known only afterwards, it is a leak: use --ignore"
                self.warn(warning["column"], "leak", text)

    def add_feature_steps(self, text_columns: Sequence[str]) -> None:
        code_columns = [
            it
            for it in whole_number_columns(self.table)
            if (POSTCODE.fullmatch(it) or ID_NAME_PATTERN.fullmatch(it))
            and not self.table.columns[it].is_detected_amount
        ]
        self.add(
            "These numbers are categories, not quantities.",
            "convert",
            columns=[
                it for it in code_columns if it not in (*self.kept, self.time, self.table.target)
            ],
            to="text",
        )

        spans = {}
        for first, second in itertools.combinations(
            self.features("date", "timestamp")[:MAX_PAIRED_DATE_COLUMNS], 2
        ):
            name = unique(f"days from {first} to {second}", self.table.columns)
            expression = f"(epoch({quoted(second)}) - epoch({quoted(first)})) / 86400"
            self.add("The time between two dates.", "formula", name=name, expression=expression)
            spans[name] = [it for it in (first, second) if it not in self.kept]
        self.warn_about_leaky_date_spans({name: dates for name, dates in spans.items() if dates})

        self.add("Dates become numbers.", "dates", columns=self.features("date"), parts=DATE_PARTS)
        self.add(
            "Times become numbers.",
            "dates",
            columns=self.features("timestamp"),
            parts=[*DATE_PARTS, "hour"],
        )

        if text_columns := [it for it in text_columns if it in self.table.columns]:
            column_budget = (MAX_COLUMNS - len(self.table.columns)) // len(text_columns) - 1
            top = max(1, min(MAX_WORD_FEATURES, column_budget, self.table.rows // 10))
            self.add(
                "The length of free-text values.", "text", columns=text_columns, method="words"
            )
            self.add(
                "Their most frequent words.",
                "text",
                columns=text_columns,
                method="word counts",
                top=top,
            )

    def complete(self, target: Target) -> None:
        """Adds the steps that follow `clean_rows`."""
        text_columns = self.find_free_text_columns()
        self.drop_misleading_columns(target, text_columns)
        self.split(target)
        self.add_feature_steps(text_columns)
        # List leaks first.
        self.warnings.sort(key=lambda it: it["kind"] != "leak")
