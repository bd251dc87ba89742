"""Applies the steps of a data preparation flow in order."""

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

import duckdb

from ..algorithms.dataset_files import find_split_examples
from ..files import InputError, format_list, format_value
from ..reading import Database, Frame, read
from ..reading.database import format_database_error
from ..reading.exports import is_server_uri, source_kind
from ..reading.sources import files_of
from . import columns, conversion, joins, rows
from .settings import STORED_READING, Settings, load_step_schema, resolve_settings, step_fields
from .table import FlowTable

SOURCE = "source"


class StepError(InputError):
    def __init__(self, step: int, location: str, reason: str) -> None:
        """Creates the error. `step` is one-based, or 0 for a source table."""
        super().__init__(f"{location}: {reason}")
        self.step, self.reason = step, reason if step else str(self)
        # Set when a step fails: the source columns that `legacy` reads as text.
        self.legacy_text_columns: list[str] = []


@contextmanager
def attribute_errors(step: int, location: str) -> Iterator[None]:
    try:
        yield
    except StepError:
        raise
    except InputError as refusal:
        raise StepError(step, location, str(refusal)) from None
    except duckdb.PermissionException:
        raise StepError(step, location, "SQL cannot read files: add them to [tables]") from None
    except duckdb.Error as error:
        raise StepError(step, location, format_database_error(error)) from None
    except RecursionError:
        raise StepError(
            step, location, "it has too many levels: split it into several steps"
        ) from None


def source_settings(flow: Settings) -> dict[str, Settings]:
    return {SOURCE: flow.get("source") or {}, **(flow.get("tables") or {})}


def with_legacy_reading(flow: Settings) -> Settings:
    """Sets `legacy` for all tables, which leaves amounts with units as text, for example."""
    tables = {
        name: {**settings, "legacy": True} for name, settings in source_settings(flow).items()
    }
    return {**flow, SOURCE: tables.pop(SOURCE), "tables": tables}


def read_source(
    db: Database, flow: Settings, name: str, path: Path | None, limit: int | None = None
) -> Frame:
    settings = source_settings(flow)[name]
    with attribute_errors(0, f"table `{name}`"):
        options = resolve_settings(
            load_step_schema()["source"], {"uri": str(path), **settings} if path else settings, []
        )
        if not path and not is_server_uri(options["uri"]):
            raise InputError("its files are missing")

        options["mentions"] = json.dumps(flow)
        frame = read(db, path or options["uri"], options, limit)
        if not frame.rows:
            raise InputError("it has no rows")
        if name == SOURCE and "source_note" in flow:
            return replace(frame, notes=[flow["source_note"], *frame.notes])
        return frame


def check_single_split(flow: Settings, name: str, path: Path | None) -> None:
    """Rejects a folder with several splits, because reading it whole would put test rows among the training rows."""
    settings = source_settings(flow)[name]
    has_earlier_rules = flow.get("reading") == STORED_READING or settings.get("legacy")
    if not (path and path.is_dir()) or "format" in settings or has_earlier_rules:
        return

    with attribute_errors(0, f"table `{name}`"):
        # The folder of an Iceberg table, whose metadata list its files.
        if source_kind(path, settings) != "files":
            return
        if examples := find_split_examples(path, files_of(path)):
            raise InputError(
                f"its folder holds several splits, such as {format_list(examples)}: set `uri` to the "
                'file or folder of one split, or set format = "files" to read them all'
            )


def start(db: Database, flow: Settings, frames: Mapping[str, Frame]) -> FlowTable:
    other_frames = {name: it for name, it in frames.items() if name != SOURCE}
    return FlowTable(db, frames[SOURCE], other_frames, flow)


class StepRunner:
    """Applies the steps when iterated, yielding each step's number and notes."""

    def __init__(self, table: FlowTable, steps: list[Settings]) -> None:
        self.table = table
        self.steps = steps
        self.number = 0
        self.split_steps = [
            index + 1 for index, it in enumerate(steps) if it.get("type") == "split"
        ]
        # Set if the split was applied early, so that a step could be fitted on the training rows. Holds that step's
        # number and the split column.
        self.early_split: tuple[int, str | None] | None = None
        table.split_early = self.split_early

    def keys(self, number: int, notes: list[str]) -> Settings:
        raw_settings = dict(self.steps[number - 1])
        return resolve_settings(step_fields(raw_settings.pop("type", "")), raw_settings, notes)

    def column(self, settings: Settings) -> str | None:
        """Returns the SQL name of the column whose values determine a split."""
        split_column = self.table.columns.get(settings.get("column", ""))
        return split_column.sql if split_column and settings["method"] != "stratified" else None

    def split_early(self) -> None:
        if self.table.parts or not self.split_steps:
            return

        try:
            settings = self.keys(self.split_steps[0], [])
            rows.split(self.table, settings)
        except InputError as error:
            explanation = f"it is fitted on the training rows, so it needs the split of step {self.split_steps[0]}"
            raise InputError(f"{explanation}, which cannot be applied here: {error}") from None
        self.early_split = self.number, self.column(settings)

    def apply(self, step_type: str, settings: Settings) -> None:
        if step_type == "split" and self.number != self.split_steps[0]:
            raise InputError(f"step {self.split_steps[0]} has already split the rows")

        if self.early_split:
            explanation = f"step {self.early_split[0]} is fitted on the training rows"
            if step_type in ("aggregate", "sql"):
                raise InputError(
                    f"{explanation}, but the split comes after this step: move one of them"
                )
            if step_type == "split":
                if self.column(settings) not in (None, self.early_split[1]):
                    raise InputError(
                        f"{explanation}, but {format_value(settings['column'])} changes later: move the split"
                    )
                self.table.notes.append(
                    f"the rows were split before step {self.early_split[0]}, so that it is fitted on `train` only"
                )
                self.early_split = None
                return

        # Each step type is implemented by the function of the same name.
        getattr(
            next(it for it in (rows, joins, conversion, columns) if hasattr(it, step_type)),
            step_type,
        )(self.table, settings)

    def __iter__(self) -> Iterator[tuple[int, list[str]]]:
        for number, step in enumerate(self.steps, 1):
            self.number = number
            self.table.notes = []
            try:
                with attribute_errors(self.number, f"step {self.number} ({step.get('type')})"):
                    self.apply(step.get("type", ""), self.keys(self.number, self.table.notes))
            except StepError as failure:
                frames = (self.table.source, *self.table.others.values())
                all_columns = (pair for it in frames for pair in it.columns.items())
                failure.legacy_text_columns = [
                    name for name, it in all_columns if it.is_legacy_text
                ]
                raise
            yield self.number, self.table.notes
