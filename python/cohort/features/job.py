"""The context of a feature store task: the user's input table and each feature group's history.

In the generated SQL, the `place` column is a row's zero-based index in the input table.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

from ..files import InputError, format_list, format_value
from ..reading import Database, Frame, literal, quoted, read
from ..reading.database import NUMERIC_TYPES
from .time_spans import ALL_TIME, TimeSpan, list_files

Json = dict[str, Any]
# Feature types mapped to SQL types, and to the table reader's types.
SQL_TYPES = {"string": "VARCHAR", "integer": "BIGINT", "float": "DOUBLE"}
READER_TYPES = {"string": "text", "integer": "integer", "float": "number"}
METADATA_COLUMNS = {
    "write_time": "TIMESTAMP",
    "api_invocation_time": "TIMESTAMP",
    "is_deleted": "BOOL",
}
READ_OPTIONS = ("delimiter", "encoding", "skip", "decimal", "date_format", "missing", "sheet")
# Larger values cannot be seconds: this is the year 5138 in seconds, but 1973 in milliseconds.
MAX_EPOCH_SECONDS = 1e11
# Smaller timestamps are before 1974.
MIN_TYPICAL_EPOCH_SECONDS = 1e8
YEAR = r"(19|20|21)\d\d"
MONTH = "(0[1-9]|1[0-2])"
DAY = r"(0[1-9]|[12]\d|3[01])"
# Integers that spell a calendar date, such as 20240131. Any leading zero has been lost.
NUMERIC_DATE_PATTERNS = (
    # A year, optionally followed by a quarter, month, week or day of the year.
    rf"{YEAR}([1-9]|0[1-9]|[1-4]\d|5[0-3]|[0-2]\d\d|3[0-6]\d)?",
    rf"{YEAR}{MONTH}{DAY}([01]\d|2[0-3])?",
    rf"([1-9]|1[0-2]){DAY}?{YEAR}",
    rf"([1-9]|[12]\d|3[01]){MONTH}{YEAR}",
    rf"(1[5-9]|[23]\d){MONTH}",
    rf"[1-39]\d{MONTH}{DAY}",
)
# The `date_format` that forces numbers to be read as epoch seconds.
EPOCH_SECONDS_FORMAT = "%s"


def sql_type(feature: Json) -> str:
    return SQL_TYPES[feature["type"]] + ("[]" if feature.get("collection") else "")


def epoch_micros_sql(sql: str, column_type: str) -> str:
    """Returns SQL that converts a timestamp or epoch seconds to microseconds since 1970."""
    if column_type in ("integer", "number", "float"):
        return f"CAST(CAST({sql} AS DOUBLE) * 1e6 AS BIGINT)"
    return f"epoch_us(CAST({sql} AS {'TIMESTAMPTZ' if column_type == 'string' else 'TIMESTAMP'}))"


@dataclass(frozen=True)
class FeatureGroup:
    name: str
    # The group's table name in Athena.
    table: str
    # The input channel with the group's files, or None if it has none yet.
    channel: str | None
    is_offline: bool
    identifier: str
    event_time: str
    features: list[Json]
    ttl_seconds: int | None

    def names(self) -> list[str]:
        """Returns the names by which queries can refer to the group."""
        return [self.name] if self.name.lower() == self.table.lower() else [self.name, self.table]

    def type_of(self, name: str) -> str:
        return next(str(it["type"]) for it in self.features if it["name"] == name)


@dataclass
class Job:
    task: Json
    db: Database
    channels: Mapping[str, Path]
    folder: Path
    # The remaining fields are reported in the summary.
    rows: int = 0
    notes: list[str] = field(default_factory=list)
    details: Json = field(default_factory=dict)

    def groups(self) -> list[FeatureGroup]:
        return [FeatureGroup(**it) for it in self.task["groups"]]

    def history(self, group: FeatureGroup, span: TimeSpan = ALL_TIME) -> str:
        """Returns a query for every record written to a group, but may omit those outside `span`."""
        columns = {it["name"]: sql_type(it) for it in group.features} | METADATA_COLUMNS
        null_columns = (
            f"CAST(NULL AS {column_type}) AS {quoted(name)}"
            for name, column_type in columns.items()
        )
        query = f"SELECT {', '.join(null_columns)} WHERE false"

        folder = self.channels[group.channel] if group.channel else None
        if folder and (files := list_files(folder, span)):
            # Older files lack the features that were added later.
            query += f" UNION ALL BY NAME FROM {self.db.scan_parquet(files)}"
        return f"SELECT {', '.join(map(quoted, columns))} FROM ({query})"

    def check_offline(self, group: FeatureGroup) -> None:
        if not group.is_offline:
            raise InputError(f"feature group {format_value(group.name)} has no offline store")

    def lock(self) -> None:
        self.db.lock([self.folder, *self.channels.values()])

    def read(self, types: Mapping[str, str], limit: int | None = None) -> Frame:
        """Reads the user's table. Entries of `types` for absent columns are ignored."""
        options: Json = {"types": types, "lenient_types": True, "mentions": json.dumps(self.task)}
        for key, value in self.task["read"]:
            if key not in READ_OPTIONS:
                raise InputError(
                    f"--read has {format_value(key)}: expected one of {', '.join(READ_OPTIONS)}"
                )
            if key == "skip" and not value.isdecimal():
                raise InputError(
                    f"--read skip is {format_value(value)}: expected a number of lines"
                )
            if (key, value) == ("date_format", EPOCH_SECONDS_FORMAT):
                continue
            option_value = [*options.get(key, ()), value] if key == "missing" else value
            options[key] = int(value) if key == "skip" else option_value

        return read(self.db, self.channels["table"], options, limit)

    def names(self) -> list[str]:
        """Returns the column names of the user's table."""
        return list(self.read({}, limit=100).columns)

    def read_with_times(self, types: Mapping[str, str], time_column: str) -> Frame:
        """Reads the user's table, requiring a valid time in every row."""
        numeric_types = {
            name: column_type for name, column_type in types.items() if column_type in NUMERIC_TYPES
        }
        # First let the reader infer the types of the numeric columns. It only infers a numeric type if there are no
        # leading zeros, so only the remaining columns need that check.
        frame = self.read(
            {name: column_type for name, column_type in types.items() if name not in numeric_types}
        )
        if mistyped_columns := [
            name
            for name, column_type in numeric_types.items()
            if frame.columns[name].type not in (column_type, "integer")
        ]:
            self.reject_leading_zeros(mistyped_columns)
            frame = self.read(types)

        if frame.columns[time_column].type in ("text", "boolean"):
            # Force the type, so that the reader reports the row with the invalid time.
            frame = self.read({**types, time_column: "timestamp"})

        date_format = dict(self.task["read"]).get("date_format")
        if date_format != EPOCH_SECONDS_FORMAT and (
            is_date := self.numeric_date_condition(frame, time_column)
        ):
            if not date_format:
                hint = (
                    "that looks like a date or a month, not like seconds since 1970: specify how it "
                    f"is written, as in --read date_format=%Y%m, or {EPOCH_SECONDS_FORMAT} for seconds"
                )
                self.reject_first_match(frame, time_column, is_date, hint)
            frame = self.read({**types, time_column: "timestamp"})

        column = frame.columns[time_column]
        self.reject_first_match(frame, time_column, f"{column.sql} IS NULL", "expected a time")
        if column.type in NUMERIC_TYPES:
            hint = "expected seconds since 1970, or a time such as 2024-01-31T12:00:00Z"
            self.reject_first_match(
                frame, time_column, f"abs({column.sql}) >= {MAX_EPOCH_SECONDS}", hint
            )
            (latest_time,) = self.db.reduce(frame.sql, [(f"max({column.sql})", "max")])
            if (
                date_format != EPOCH_SECONDS_FORMAT
                and latest_time is not None
                and 0 <= latest_time < MIN_TYPICAL_EPOCH_SECONDS
            ):
                day = datetime.fromtimestamp(latest_time, timezone.utc).date()
                self.notes.append(
                    f"{format_value(time_column)} was read as seconds since 1970, so its latest timestamp is on {day}"
                )

        self.notes += frame.notes
        return frame

    def reject_leading_zeros(self, names: Sequence[str]) -> None:
        """Rejects leading zeros in numeric columns, where the ID `001` would become record 1."""
        text_frame = self.read(dict.fromkeys(names, "text"))
        hint = (
            "the feature is numeric, so it cannot keep leading zeros; "
            "remove them, or use a string feature"
        )
        for name in names:
            has_zeros = f"regexp_full_match({text_frame.columns[name].sql}, '[-+]?0[0-9]+')"
            self.reject_first_match(text_frame, name, has_zeros, hint)

    def numeric_date_condition(self, frame: Frame, name: str) -> str | None:
        """Detects a numeric column that holds dates, and returns a SQL condition for those rows.

        A column qualifies if most values look like 202401 or 20240131, or all like spreadsheet serial dates.
        """
        column = frame.columns[name]
        if column.type not in NUMERIC_TYPES:
            return None

        digits = f"TRY_CAST(floor({column.sql}) AS BIGINT)::VARCHAR"
        is_date = f"regexp_full_match({digits}, {literal('|'.join(NUMERIC_DATE_PATTERNS))})"
        # Spreadsheets count days from 1900, so this range covers the years 1954 to 2091.
        is_serial = f"{column.sql} BETWEEN 20000 AND 70000"
        first_values = self.db.first_rows(f"SELECT {column.sql} FROM {frame.sql}", 100_000)
        distinct_values = f"SELECT DISTINCT {column.sql} FROM {first_values}"

        (are_dates,) = self.db.one(
            f"SELECT avg(({is_date})::INTEGER) > 0.5 FROM ({distinct_values})"
        )
        (are_serial,) = self.db.reduce(frame.sql, [(f"bool_and({is_serial})", "bool_and")])
        return is_date if are_dates else is_serial if are_serial else None

    def reject_first_match(self, frame: Frame, name: str, condition: str, hint: str) -> None:
        value = f"CAST({frame.columns[name].sql} AS VARCHAR)"
        query = f"SELECT place, {value} FROM {frame.sql} WHERE {condition} ORDER BY place LIMIT 1"
        for row_index, text in self.db.all(f"FROM {self.db.first_rows(query, 1)}"):
            problem = "is empty" if text is None else f"is {format_value(text)}"
            raise InputError(f"row {row_index + 1}: {format_value(name)} {problem}: {hint}")

    def write(self, query: str) -> None:
        """Writes the result as CSV or Parquet."""
        self.rows = self.db.copy_to(query, self.folder / self.task["file"])


def find_column(names: Sequence[str], name: str) -> str:
    """Finds a column name, ignoring case but preferring an exact match."""
    for candidate in (name, *names):
        if candidate in names and candidate.lower() == name.lower():
            return candidate
    raise InputError(
        f"the table has no column {format_value(name)}: it has {format_list(names, 20)}"
    )
