"""Applies the steps of a flow, one after another."""

import json
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TypeVar

import duckdb

from ..files import Refusal, listed, shown
from ..reading import Database, Frame, read
from ..reading.database import explained
from . import columns, conversion, joins, rows
from .settings import Keys, description, fields_of, resolve
from .table import Table

SOURCE = "source"
T = TypeVar("T")


class Failure(Refusal):
    def __init__(self, step: int, place: str, why: str) -> None:
        """`step`: from 1; 0 for a source."""
        super().__init__(f"{place}: {why}")
        self.step, self.why = step, why if step else str(self)
        # If a step has failed: the columns of the sources that release a4043d3 has read as text.
        self.former_texts: list[str] = []


@contextmanager
def blamed(step: int, place: str) -> Iterator[None]:
    try:
        yield
    except Failure:
        raise
    except Refusal as refusal:
        raise Failure(step, place, str(refusal)) from None
    except duckdb.PermissionException:
        raise Failure(step, place, "SQL cannot read files: add them to [tables]") from None
    except duckdb.Error as error:
        raise Failure(step, place, explained(error)) from None
    except RecursionError:
        raise Failure(step, place, "it has too many levels: divide it into several steps") from None


def sources(flow: Keys) -> dict[str, Keys]:
    return {SOURCE: flow.get("source") or {}, **(flow.get("tables") or {})}


def as_legacy(flow: Keys) -> Keys:
    """The flow as release a4043d3 has read it."""
    tables = {name: {**keys, "legacy": True} for name, keys in sources(flow).items()}
    return {**flow, SOURCE: tables.pop(SOURCE), "tables": tables}


def in_fitting_reading(flow: Keys, attempt: Callable[[Keys, bool, list[str]], T]) -> T:
    """A file does not say for which release it was written. So if its steps need amounts as text, it
    gets the former reading. `attempt` gets the flow, `Table.is_strict`, and notes."""
    try:
        return attempt(flow, True, [])
    except Failure as failure:
        if not failure.former_texts:
            raise
        step, names = failure.step, listed(failure.former_texts)
    note = (
        f"step {step} does not fit the types of {names}, so the tables are read as with "
        "`legacy = true`: amounts are text, folders give no columns, and times are in UTC; "
        "to avoid that, declare a column as text in `types`"
    )
    try:
        return attempt(as_legacy(flow), False, [note])
    except Failure:
        return attempt(flow, False, [])


def read_source(
    db: Database, flow: Keys, name: str, path: Path | None, limit: int | None = None
) -> Frame:
    keys = sources(flow)[name]
    with blamed(0, f"table `{name}`"):
        options = resolve(description()["source"], {**keys, "uri": str(path)} if path else keys, [])
        if not path and not options["uri"].startswith(("postgresql://", "postgres://")):
            raise Refusal("its files are not here")
        options["mentions"] = json.dumps(flow)
        frame = read(db, path or options["uri"], options, limit)
        if not frame.rows:
            raise Refusal("it has no rows")
        return frame


def start(db: Database, flow: Keys, frames: Mapping[str, Frame], is_strict: bool) -> Table:
    others = {name: it for name, it in frames.items() if name != SOURCE}
    table = Table(db, frames[SOURCE], others, flow)
    table.is_strict = is_strict
    return table


class Steps:
    """Iterating applies them, and gives the number and the notes of each."""

    def __init__(self, table: Table, steps: list[Keys]) -> None:
        self.table, self.steps, self.number = table, steps, 0
        self.splits = [at + 1 for at, it in enumerate(steps) if it.get("type") == "split"]
        # If the split was made before its turn: before which step, and by which column.
        self.early: tuple[int, str | None] | None = None
        table.split_early = self.split_early

    def keys(self, number: int, notes: list[str]) -> Keys:
        given = dict(self.steps[number - 1])
        return resolve(fields_of(given.pop("type", "")), given, notes)

    def column(self, keys: Keys) -> str | None:
        """The column whose values decide a split."""
        found = self.table.columns.get(keys.get("column", ""))
        return found.sql if found and keys["method"] != "stratified" else None

    def split_early(self) -> None:
        if self.table.parts or not self.splits:
            return
        try:
            keys = self.keys(self.splits[0], [])
            rows.split(self.table, keys)
        except Refusal as refusal:
            needs = f"it is fitted on the rows for training, so it needs the split of step {self.splits[0]}"
            raise Refusal(f"{needs}, which cannot be made here: {refusal}") from None
        self.early = self.number, self.column(keys)

    def apply(self, kind: str, keys: Keys) -> None:
        if kind == "split" and self.number != self.splits[0]:
            raise Refusal(f"step {self.splits[0]} has split the rows already")
        if self.early:
            fitted = f"step {self.early[0]} is fitted on the rows for training"
            if kind in ("aggregate", "sql"):
                raise Refusal(f"{fitted}, but the split comes after this step: move one of them")
            if kind == "split":
                if self.column(keys) not in (None, self.early[1]):
                    raise Refusal(
                        f"{fitted}, but {shown(keys['column'])} changes later: move the split"
                    )
                self.table.notes.append(
                    f"the rows were divided before step {self.early[0]}, so that it is fitted on `train` alone"
                )
                self.early = None
                return
        # Each step is the function of its name.
        getattr(next(it for it in (rows, joins, conversion, columns) if hasattr(it, kind)), kind)(
            self.table, keys
        )

    def __iter__(self) -> Iterator[tuple[int, list[str]]]:
        for number, step in enumerate(self.steps, 1):
            self.number, self.table.notes = number, []
            try:
                with blamed(self.number, f"step {self.number} ({step.get('type')})"):
                    self.apply(step.get("type", ""), self.keys(self.number, self.table.notes))
            except Failure as failure:
                frames = (self.table.source, *self.table.others.values())
                every = (pair for it in frames for pair in it.columns.items())
                failure.former_texts = [name for name, it in every if it.was_text]
                raise
            yield self.number, self.table.notes
