"""One task with its tables: the user's, and the history of each feature group."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timezone
from pathlib import Path
from typing import Any

from ..files import Refusal, listed, shown
from ..monitor.tables import paths
from ..reading import Database, Frame, literal, quoted, read
from ..reading.database import NUMBERS

Json = dict[str, Any]
# Each type of a feature in SQL, and for the reader of tables.
TYPES = {"string": "VARCHAR", "integer": "BIGINT", "float": "DOUBLE"}
READ_AS = {"string": "text", "integer": "integer", "float": "number"}
OWN_COLUMNS = {"write_time": "TIMESTAMP", "api_invocation_time": "TIMESTAMP", "is_deleted": "BOOL"}
READ_KEYS = ("delimiter", "encoding", "skip", "decimal", "date_format", "missing", "sheet")
# Larger numbers are no seconds: this is in the year 5138, but as milliseconds in 1973.
SECONDS_MAX = 1e11
# Smaller ones are before 1974.
SECONDS_USUAL = 1e8
YEAR, MONTH, DAY = r"(19|20|21)\d\d", "(0[1-9]|1[0-2])", r"(0[1-9]|[12]\d|3[01])"
# Whole numbers that are the digits of a calendar. A first zero is lost.
CALENDAR = (
    # With nothing, or with a quarter, a month, a week or a day of the year.
    rf"{YEAR}([1-9]|0[1-9]|[1-4]\d|5[0-3]|[0-2]\d\d|3[0-6]\d)?",
    rf"{YEAR}{MONTH}{DAY}([01]\d|2[0-3])?",
    rf"([1-9]|1[0-2]){DAY}?{YEAR}",
    rf"([1-9]|[12]\d|3[01]){MONTH}{YEAR}",
    rf"(1[5-9]|[23]\d){MONTH}",
    rf"[1-39]\d{MONTH}{DAY}",
)
# As a `date_format`, it says that the numbers are seconds, whatever they look like.
SECONDS = "%s"


def sql_type(feature: Json) -> str:
    return TYPES[feature["type"]] + ("[]" if feature.get("collection") else "")


def microseconds(sql: str, kind: str) -> str:
    """A time, or a number of seconds, as microseconds since 1970."""
    if kind in ("integer", "number", "float"):
        return f"CAST(CAST({sql} AS DOUBLE) * 1e6 AS BIGINT)"
    return f"epoch_us(CAST({sql} AS {'TIMESTAMPTZ' if kind == 'string' else 'TIMESTAMP'}))"


@dataclass(frozen=True)
class Group:
    name: str
    # Its name in Athena.
    table: str
    # None if it has no files yet.
    channel: str | None
    is_offline: bool
    identifier: str
    event_time: str
    features: list[Json]
    ttl_seconds: int | None

    def names(self) -> list[str]:
        """Those of its table."""
        return [self.name] if self.name.lower() == self.table.lower() else [self.name, self.table]

    def type_of(self, name: str) -> str:
        return next(str(it["type"]) for it in self.features if it["name"] == name)


@dataclass
class Job:
    task: Json
    db: Database
    channels: Mapping[str, Path]
    folder: Path
    # What the summary says.
    rows: int = 0
    notes: list[str] = field(default_factory=list)
    details: Json = field(default_factory=dict)

    def groups(self) -> list[Group]:
        return [Group(**it) for it in self.task["groups"]]

    def history(self, group: Group) -> str:
        """A query for all that was written to a group."""
        columns = {it["name"]: sql_type(it) for it in group.features} | OWN_COLUMNS
        typed = (f"CAST(NULL AS {kind}) AS {quoted(name)}" for name, kind in columns.items())
        query = f"SELECT {', '.join(typed)} WHERE false"
        folder = self.channels[group.channel] if group.channel else None
        if folder and (files := sorted(folder.rglob("*.parquet"))):
            # Older files lack the features that were added later.
            scan = f"read_parquet({paths(files)}, union_by_name = true, hive_partitioning = false)"
            query += f" UNION ALL BY NAME FROM {scan}"
        return f"SELECT {', '.join(map(quoted, columns))} FROM ({query})"

    def check_offline(self, group: Group) -> None:
        if not group.is_offline:
            raise Refusal(f"feature group {shown(group.name)} has no offline store")

    def lock(self) -> None:
        self.db.lock([self.folder, *self.channels.values()])

    def read(self, types: Mapping[str, str], limit: int | None = None) -> Frame:
        """The user's table. `types`: of those of these columns that it has."""
        options: Json = {"types": types, "lenient_types": True, "mentions": json.dumps(self.task)}
        for key, value in self.task["read"]:
            if key not in READ_KEYS:
                raise Refusal(f"--read has {shown(key)}: expected one of {', '.join(READ_KEYS)}")
            if key == "skip" and not value.isdecimal():
                raise Refusal(f"--read skip is {shown(value)}: expected a number of lines")
            if (key, value) == ("date_format", SECONDS):
                continue
            several = [*options.get(key, ()), value] if key == "missing" else value
            options[key] = int(value) if key == "skip" else several
        return read(self.db, self.channels["table"], options, limit)

    def names(self) -> list[str]:
        """The columns of the user's table."""
        return list(self.read({}, limit=100).columns)

    def read_with_times(self, types: Mapping[str, str], time: str) -> Frame:
        """The user's table, in which every row must have a time."""
        numeric = {name: it for name, it in types.items() if it in NUMBERS}
        # Numbers usually need no declaration, and then it is certain that they have no leading zeros.
        frame = self.read({name: it for name, it in types.items() if name not in numeric})
        if odd := [
            name for name, it in numeric.items() if frame.columns[name].type not in (it, "integer")
        ]:
            self.refuse_leading_zeros(odd)
            frame = self.read(types)
        if frame.columns[time].type in ("text", "boolean"):
            # This names the row that is no time.
            frame = self.read({**types, time: "timestamp"})
        given = dict(self.task["read"]).get("date_format")
        if given != SECONDS and (is_date := self.find_dates(frame, time)):
            if not given:
                advice = (
                    "that looks like a date or a month, not like seconds since 1970: say how it "
                    f"is written, as in --read date_format=%Y%m, or {SECONDS} for seconds"
                )
                self.refuse_first(frame, time, is_date, advice)
            frame = self.read({**types, time: "timestamp"})
        column = frame.columns[time]
        self.refuse_first(frame, time, f"{column.sql} IS NULL", "expected a time")
        if column.type in NUMBERS:
            advice = "expected seconds since 1970, or a time such as 2024-01-31T12:00:00Z"
            self.refuse_first(frame, time, f"abs({column.sql}) >= {SECONDS_MAX}", advice)
            (last,) = self.db.one(f"SELECT max({column.sql}) FROM {frame.sql}")
            if given != SECONDS and last is not None and 0 <= last < SECONDS_USUAL:
                day = datetime.fromtimestamp(last, timezone.utc).date()
                self.notes.append(
                    f"{shown(time)} was read as seconds since 1970, so its last time is on {day}"
                )
        self.notes += frame.notes
        return frame

    def refuse_leading_zeros(self, names: Sequence[str]) -> None:
        """As a number, the id `001` would be the record 1."""
        texts = self.read(dict.fromkeys(names, "text"))
        advice = (
            "the group has a number here, which has no leading zeros; "
            "remove them, or use a feature of the type string"
        )
        for name in names:
            has_zeros = f"regexp_full_match({texts.columns[name].sql}, '[-+]?0[0-9]+')"
            self.refuse_first(texts, name, has_zeros, advice)

    def find_dates(self, frame: Frame, name: str) -> str | None:
        """If most numbers look like 202401 or 20240131, or all like the days that spreadsheets
        count: SQL for the rows that show it."""
        column = frame.columns[name]
        if column.type not in NUMBERS:
            return None
        digits = f"TRY_CAST(floor({column.sql}) AS BIGINT)::VARCHAR"
        is_date = f"regexp_full_match({digits}, {literal('|'.join(CALENDAR))})"
        is_serial = f"{column.sql} BETWEEN 20000 AND 70000"
        different = f"SELECT DISTINCT {column.sql} FROM (FROM {frame.sql} LIMIT 100000)"
        (are_dates,) = self.db.one(f"SELECT avg(({is_date})::INTEGER) > 0.5 FROM ({different})")
        (are_serial,) = self.db.one(f"SELECT bool_and({is_serial}) FROM {frame.sql}")
        return is_date if are_dates else is_serial if are_serial else None

    def refuse_first(self, frame: Frame, name: str, is_wrong: str, advice: str) -> None:
        value = f"CAST({frame.columns[name].sql} AS VARCHAR)"
        query = f"SELECT place, {value} FROM {frame.sql} WHERE {is_wrong} ORDER BY place LIMIT 1"
        for place, text in self.db.all(query):
            found = "is empty" if text is None else f"is {shown(text)}"
            raise Refusal(f"row {place + 1}: {shown(name)} {found}: {advice}")

    def write(self, query: str) -> None:
        """Writes the result as CSV or Parquet."""
        file = self.folder / self.task["file"]
        form = "parquet" if file.suffix == ".parquet" else "csv, HEADER"
        (self.rows,) = self.db.one(f"COPY ({query}\n) TO {literal(str(file))} (FORMAT {form})")


def find(names: Sequence[str], name: str) -> str:
    """The column with this name, in upper or lower case."""
    for found in (name, *names):
        if found in names and found.lower() == name.lower():
            return found
    raise Refusal(f"the table has no column {shown(name)}: it has {listed(names, 20)}")
