"""Describes what the statistics of columns do not show: dates, answers, and a flow's features.

`statistics.json` has their profiles under `watched`.
"""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from ..files import Refusal
from . import datasets, dates, payloads, probe
from .answers import Meaning, Prediction
from .job import Job, Json
from .profile import Profile, profile
from .tables import Cell, Table

# The columns that we add to captured rows. No header has such names.
ANSWERS = {"class": "\0class", "score": "\0score"}
SAMPLE_ROWS = 2000
# It changes every part of a date and of a time.
ODD_SECONDS = 500 * dates.DAY + 7 * 3600 + 13 * 60 + 17
Profiles = dict[str, Profile]


def cells(answer: Prediction) -> dict[str, Cell]:
    score = answer.scores[-1] if 0 < len(answer.scores) <= 2 else None
    label = answer.label if answer.is_class else None
    return {ANSWERS["class"]: label, ANSWERS["score"]: payloads.cell(score)}


def loaded(entries: Sequence[Json] | None) -> Profiles:
    return {str(it["name"]): Profile.of_json(it) for it in entries or ()}


@dataclass
class Rows:
    """The rows of a baseline or a window."""

    job: Job
    # Without the label.
    table: Table
    # The model's layout; empty if it has none.
    model: Json
    meaning: Meaning
    # For a model without a layout, which gets its cells as the file has them.
    as_typed: Table | None = None
    # By name, the columns of dates; and the text columns that hold dates or amounts.
    times: dict[str, Json] = field(default_factory=dict)
    hidden: dict[str, Json] = field(default_factory=dict)

    def find_hidden(self, known: Mapping[str, Json] | None, is_earlier: bool = False) -> None:
        """Finds the dates and the amounts. `known`: the text columns that had them before."""
        table = self.table
        if known is None:
            known = datasets.hidden(self.job, table, is_earlier)
        self.hidden = {name: it for name, it in known.items() if name in table.columns}
        self.table = datasets.with_clean(self.job, table, self.hidden)
        columns = {it: datasets.column_of(table, it) for it in table.columns} | self.hidden
        self.times = {
            name: it
            for name, it in columns.items()
            if (it.get("usual") or it["type"]) in datasets.TIMES
        }

    def clean(self, name: str) -> str:
        """The name of the column with the clean cells of a column."""
        return datasets.CLEAN + name if datasets.CLEAN + name in self.table.columns else name

    def date(self, name: str) -> Profile:
        seconds = f"epoch(TRY_CAST({self.table.columns[self.clean(name)]} AS TIMESTAMPTZ))"
        return profile(self.job.database, self.table.source, seconds, name, "Fractional")

    def amounts(self, names: Sequence[str]) -> Profiles:
        db, table = self.job.database, self.table
        return {
            name: profile(db, table.source, table.columns[self.clean(name)], name, "Fractional")
            for name in names
            if name in self.hidden and name not in self.times
        }

    def inputs(self) -> tuple[list[str], bool]:
        """The columns that the model gets, and whether it gets them clean and by name."""
        if names := datasets.needed(self.model, self.table.columns):
            return names, True
        return [it for it in self.table.columns if not it.startswith("\0")], False

    def sample(self) -> list[dict[str, Cell]]:
        db, table = self.job.database, self.as_typed or self.table
        rows = [
            dict(zip(table.columns, it, strict=True))
            for it in db.rows(db.sample(table, SAMPLE_ROWS))
        ]
        # A slow model gets only the first ones.
        return [rows[at] for at in np.random.default_rng(0).permutation(len(rows))]

    def sent(self, rows: Sequence[dict[str, Cell]], shifts: Sequence[float] = ()) -> probe.Rows:
        """The model's columns of these rows.

        `shifts`: for each, by how many seconds its dates move.
        """
        names, is_clean = self.inputs()
        columns = self.model["layout"]["columns"] if is_clean else ()
        typed = {it["name"] for it in columns if it.get("type", "text") != "text"}

        def cell(row: dict[str, Cell], name: str, shift: float) -> Cell:
            if shift and name in self.times:
                column = self.times[name]
                written = None if name in typed else column.get("date_format")
                return probe.moved(row[self.clean(name)], shift, column | {"written": written})
            return row[self.clean(name) if name in typed else name]

        pairs = zip(rows, shifts or [0] * len(rows), strict=True)
        return [[cell(row, name, shift) for name in names] for row, shift in pairs]

    def ask(self, rows: probe.Rows, what: str) -> list[Any]:
        names, is_clean = self.inputs()
        return probe.ask(self.job, names, rows, is_clean, what)

    def answers(self, rows: probe.Rows | None = None, like: Profiles | None = None) -> Profiles:
        """Those that were captured, or those for these rows."""
        table = self.table
        if rows is not None:
            self.meaning.learn(found := self.ask(rows, "answers"))
            try:
                table = self.job.database.build([cells(self.meaning.read(it)) for it in found])
            except ValueError as error:
                raise Refusal(str(error)) from None
        columns = {k: table.columns[it] for k, it in ANSWERS.items() if it in table.columns}
        found_profiles = self.profiles(Table(table.source, columns, table.rows), like or {})
        return {name: it for name, it in found_profiles.items() if it.present}

    def features(self, like: Profiles, finds_dated: bool) -> tuple[Profiles, list[str]]:
        """What the flow makes of the rows, and which of that changes if only time passes."""

        def named(rows: probe.Rows) -> list[dict[str, Cell]]:
            found = map(payloads.flatten, self.ask(rows, "features"))
            return [it if isinstance(it, dict) else datasets.numbered(it) for it in found]

        sample = self.sample()
        found, dated = named(self.sent(sample)), set[str]()
        if finds_dated and self.times.keys() & set(self.inputs()[0]):
            some = sample[:200]
            for old, new in zip(
                found, named(self.sent(some, [ODD_SECONDS] * len(some))), strict=False
            ):
                dated |= {name for name, it in old.items() if new.get(name) != it}
        return self.profiles(self.job.database.build(found), like), sorted(dated)

    def profiles(self, table: Table, like: Profiles) -> Profiles:
        return {
            name: profile(
                self.job.database,
                table.source,
                sql,
                name,
                like[name].type if name in like else "Unknown",
            )
            for name, sql in table.columns.items()
        }


def entries(profiles: Profiles) -> list[Json]:
    return [it.to_json() for it in profiles.values()]


def baseline(rows: Rows, blind: Sequence[str]) -> Json:
    """`blind`: the columns that have no distribution of their own."""
    job = rows.job
    found: Json = {"made_at": time.time(), "hidden": rows.hidden}
    found["dates"] = [rows.date(it).to_json() for it in blind if it in rows.times]
    found["amounts"] = entries(rows.amounts(blind))
    if not job.get("watched_endpoint"):
        return found
    try:
        sample = rows.sent(rows.sample())
        found["answers"] = entries(answers := rows.answers(sample))
        job.counts["answers of the model"] = max((it.present for it in answers.values()), default=0)
        found["mixed_answers"] = entries(rows.answers(probe.mixed(sample), answers))
    except Refusal as error:
        found.pop("answers", None)
        job.note(
            "The model cannot answer the baseline, so its answers are compared with those of "
            f"the first window: {error}"
        )
    if rows.model.get("has_features"):
        try:
            found["features"] = entries(rows.features({}, False)[0])
        except Refusal as error:
            job.note(
                f"The features of the flow are compared with those of the first window: {error}"
            )
    return found
