"""Drafts the flow for a raw table. Each step is applied at once, so the next sees its result."""

import copy
import itertools
import json
import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ...files import MOST_COLUMNS, Refusal, counted, shown
from ...flows.engine import Steps
from ...flows.profile import ROWS, profile
from ...flows.settings import Keys
from ...flows.table import Table
from ...reading.database import NUMBERS, quoted, unique
from .target import ID, Target, counts_rows

POSTCODE = re.compile(r"(?i)(.*[\W_])?(zip|plz|(zip|post|postal)[\W_]?code)")
# In a smaller table, an honest column can predict the target well; one is dropped only from here on.
SMALL_ROWS, SMALL_LEAK = 500, 0.98
# Differences are computed between so many columns of dates.
DATES_MAX, WORDS_MAX = 4, 300
PARTS = ["year", "month", "day", "weekday", "day_of_year"]


def toml(value: Any) -> str:
    if isinstance(value, dict):
        return "{ " + ", ".join(f"{toml(key)} = {toml(it)}" for key, it in value.items()) + " }"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def written(flow: Keys, reasons: Sequence[str] = ()) -> str:
    """The file of a flow. `reasons`: a comment for each step."""

    def lines(keys: Keys) -> str:
        return "".join(f"{key} = {toml(it)}\n" for key, it in keys.items())

    parts = [lines({key: flow[key] for key in ("target", "seed") if key in flow})]
    parts.append("[source]\n" + lines(flow.get("source") or {}))
    parts += [f"[tables.{name}]\n{lines(it)}" for name, it in (flow.get("tables") or {}).items()]
    for step, why in itertools.zip_longest(flow.get("steps") or (), reasons):
        parts.append(f"# {why}\n" * bool(why) + "[[steps]]\n" + lines(step))
    return "\n".join(parts)


def names_in(table: Table, text: str) -> list[str]:
    """The columns of `a, b`, or of a list of such texts in JSON. A name may have commas itself."""
    texts = [text]
    if text.startswith("[") and text not in table.columns:
        try:
            texts = [str(it) for it in json.loads(text)]
        except ValueError:
            raise Refusal(f"found {shown(text)}, expected a list of columns in JSON") from None
    parts = ([it] if it in table.columns else map(str.strip, it.split(",")) for it in texts)
    return [name for names in parts for name in names if name and table.column(name)]


class Draft:
    def __init__(self, table: Table, settings: Mapping[str, Any]) -> None:
        self.table, self.settings = table, settings
        self.steps: list[Keys] = []
        self.reasons: list[str] = []
        self.warnings: list[Keys] = []
        self.kept = names_in(table, settings["keep"])
        self.time, self.group = settings["split_time"], settings["split_group"]
        if self.time and self.group:
            raise Refusal("the test is kept apart by time or by group, not by both: choose one")
        if self.time or self.group:
            table.column(self.time or self.group)
        self.ignored = names_in(table, settings["ignore"])
        if table.target in (*self.ignored, self.group):
            raise Refusal(f"{shown(table.target)} is the target, so it cannot be left out")

    def add(self, why: str, kind: str, **keys: Any) -> None:
        """A step, unless it has no columns. `why` becomes a comment, so it has no text of the user."""
        if keys.get("columns") != []:
            self.steps.append({"type": kind, **keys})
            self.reasons.append(why)
            list(Steps(self.table, self.steps[-1:]))

    def warn(self, name: str, kind: str, text: str) -> None:
        self.warnings.append({"column": name, "kind": kind, "message": f"{shown(name)} {text}"})

    def features(self, *types: str) -> list[str]:
        columns = self.table.columns.items()
        fitting = (name for name, it in columns if not types or it.type in types)
        return [it for it in fitting if it != self.table.target]

    def each(self, sql: Callable[[str], str], names: Sequence[str]) -> dict[str, Any]:
        """An aggregate of each of these columns, in the first rows."""
        values = ", ".join(sql(self.table.columns[it].sql) for it in names)
        rows = f"(FROM {self.table.sql} ORDER BY place LIMIT {ROWS})"
        return dict(
            zip(names, names and self.table.db.one(f"SELECT {values} FROM {rows}"), strict=True)
        )

    def clean_rows(self) -> None:
        table, target = self.table, self.table.target or ""
        self.mend_types()
        if self.time:
            table.column(self.time, (*NUMBERS, "date", "timestamp"))
        for name in filter(None, (target, self.time)):
            before, why = table.rows, "Rows without this value are of no use."
            self.add(why, "fill", columns=[name], method="remove rows")
            if table.rows < before:
                self.warn(
                    name,
                    "missing",
                    f"is missing in {counted(before - table.rows, 'row')}: such rows are left out",
                )
        columns = ", ".join(it.sql for it in table.columns.values())
        (rows,) = table.db.one(f"SELECT count(*) FROM (SELECT DISTINCT {columns} FROM {table.sql})")
        if not (copies := table.rows - rows):
            return
        distinct = self.each(lambda it: f"count(DISTINCT {it})", list(table.columns))
        # Without such a column, different cases can have equal rows.
        if 2 * max(distinct.values()) >= min(table.rows, ROWS):
            self.add("A copy of a row could be in the training and in the test.", "duplicates")
            self.warnings.append(
                {
                    "column": "",
                    "kind": "duplicates",
                    "message": f"copies of earlier rows are left out: {counted(copies, 'row')}",
                }
            )
        elif 20 * copies > table.rows:
            text = f"{counted(copies, 'row')} equal an earlier row, and are kept; if they are copies, the test is too easy: add the step `duplicates` to the flow"
            self.warnings.append({"column": "", "kind": "duplicates", "message": text})

    def mend_types(self) -> None:
        for column in self.table.source.layout["columns"]:
            name, usual = column["name"], column.get("usual")
            is_used = name not in self.ignored or name == self.time
            if not (column.get("doubt") and is_used and name in self.features("text")):
                continue
            if usual:
                kind = "number" if usual in NUMBERS else usual
                self.add(
                    "A few cells do not fit the others.",
                    "convert",
                    columns=[name],
                    to=kind,
                    invalid="missing",
                )
                self.warn(name, "type", f"has cells that count as missing: {column['doubt']}")
            elif not (POSTCODE.fullmatch(name) or ID.fullmatch(name)):
                self.warn(name, "type", f"is taken as categories: {column['doubt']}")

    def free_texts(self) -> list[str]:
        def is_prose(sql: str) -> str:
            words = f"avg(len(string_split({sql}, ' ')))"
            return f"{words} >= 3 AND count(DISTINCT {sql}) > greatest(50, count({sql}) / 10)"

        return [name for name, it in self.each(is_prose, self.features("text")).items() if it]

    def constant(self, names: Sequence[str]) -> list[str]:
        """Those that are the same in all rows. A sample could lack the rare values of a flag."""
        columns = (self.table.columns[it].sql for it in names)
        tests = ", ".join(
            f"count({it}) = 0 OR (count({it}) = count(*) AND min({it}) = max({it}))"
            for it in columns
        )
        found = self.table.db.one(f"SELECT {tests} FROM {self.table.sql}") if names else ()
        return list(itertools.compress(names, found))

    def drop_misleading(self, texts: Sequence[str]) -> None:
        table, found = self.table, profile(self.table)
        described, rows = {it["name"]: it for it in found["profile"]}, min(table.rows, ROWS)
        warned = {it["column"]: it for it in found["warnings"] if it["kind"] != "identifier"}
        gone: dict[str, list[str]] = {"identifier": [], "constant": [], "leak": []}
        constant = self.constant([name for name, it in described.items() if it["distinct"] < 2])
        self.warnings += [it for it in found["warnings"] if it["column"] == table.target]
        for name in self.features():
            own, warning = described[name], warned.get(name, {})
            is_unique = (
                own["type"] == "text"
                and name not in texts
                and own["distinct"] >= 0.95 * max(rows - own["missing"], rows / 2)
            )
            if name in (*self.kept, *self.ignored, self.time, self.group):
                continue
            if is_unique or (2 * own["distinct"] > rows and counts_rows(table, name)):
                gone["identifier"].append(name)
                self.warn(name, "identifier", "looks like an id, and is left out")
            elif name in constant:
                gone["constant"].append(name)
                self.warn(name, "constant", "is the same in all rows, and is left out")
            elif warning.get("kind") == "leak":
                text = f"alone predicts the target ({warning['score']:.2f} of 1)"
                if own["type"] in ("date", "timestamp") and not own["missing"]:
                    self.warn(
                        name, "time", f"{text}: to measure it on later rows, use --split-time"
                    )
                elif table.rows < SMALL_ROWS and warning["score"] < SMALL_LEAK:
                    self.warn(
                        name,
                        "leak",
                        f"{text}, and is used; if it is known only afterwards, it is a leak: use --ignore",
                    )
                else:
                    gone["leak"].append(name)
                    self.warn(
                        name,
                        "leak",
                        f"{text}, so it is taken for a leak and left out; if it is known beforehand, use --keep",
                    )
        if not set(self.features()) - {*itertools.chain(*gone.values()), *self.ignored, self.group}:
            why = "; ".join(it["message"] for it in self.warnings[:3]) or "it has only the target"
            raise Refusal(f"the table has no column to learn from: {why}")
        self.add("Ids say nothing about new rows.", "drop", columns=gone["identifier"])
        self.add("These are the same in all rows.", "drop", columns=gone["constant"])
        why = "Leaks: each alone predicts the target. Take out a column that is known beforehand."
        self.add(why, "drop", columns=gone["leak"])

    def split(self, target: Target) -> None:
        keys = {"method": "stratified" if target.has_classes else "random"}
        if self.time or self.group:
            keys = {"method": "time" if self.time else "group", "column": self.time or self.group}
        why = "The search never sees the rows for the test. Its folds are made in the same way."
        self.add(why, "split", **keys, test=self.settings["test_fraction"])
        self.add("New rows have other groups.", "drop", columns=[self.group] if self.group else [])
        self.add(
            "Left out as you have asked.",
            "drop",
            columns=[it for it in self.ignored if it != self.group],
        )

    def check_spans(self, spans: Mapping[str, list[str]]) -> None:
        """`spans`: the dates of each. Which of them is known only afterwards, the table does not say."""
        if not spans:
            return
        table = copy.copy(self.table)
        table.show({it: table.columns[it] for it in (table.target or "", *spans)})
        for warning in profile(table)["warnings"]:
            if score := warning.get("score"):
                dates = " or ".join(map(shown, spans[warning["column"]]))
                text = f"alone predicts the target ({score:.2f} of 1), and is used; if {dates} is known only afterwards, it is a leak: use --ignore"
                self.warn(warning["column"], "leak", text)

    def make_numbers(self, texts: Sequence[str]) -> None:
        codes = [
            it for it in self.features("integer") if POSTCODE.fullmatch(it) or ID.fullmatch(it)
        ]
        self.add(
            "These numbers are names, not amounts.",
            "convert",
            columns=[it for it in codes if it not in (*self.kept, self.time)],
            to="text",
        )
        spans = {}
        for first, second in itertools.combinations(
            self.features("date", "timestamp")[:DATES_MAX], 2
        ):
            name = unique(f"days from {first} to {second}", self.table.columns)
            expression = f"(epoch({quoted(second)}) - epoch({quoted(first)})) / 86400"
            self.add("The time between two dates.", "formula", name=name, expression=expression)
            spans[name] = [it for it in (first, second) if it not in self.kept]
        self.check_spans({name: dates for name, dates in spans.items() if dates})
        self.add("Dates become numbers.", "dates", columns=self.features("date"), parts=PARTS)
        self.add(
            "Times become numbers.",
            "dates",
            columns=self.features("timestamp"),
            parts=[*PARTS, "hour"],
        )
        if texts := [it for it in texts if it in self.table.columns]:
            room = (MOST_COLUMNS - len(self.table.columns)) // len(texts) - 1
            top = max(1, min(WORDS_MAX, room, self.table.rows // 10))
            self.add("The length of free texts.", "text", columns=texts, method="words")
            self.add(
                "Their most frequent words.", "text", columns=texts, method="word counts", top=top
            )

    def complete(self, target: Target) -> None:
        """The steps after `clean_rows`."""
        texts = self.free_texts()
        self.drop_misleading(texts)
        self.split(target)
        self.make_numbers(texts)
        self.warnings.sort(key=lambda it: it["kind"] != "leak")
