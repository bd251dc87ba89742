"""Previews a data preparation flow on the first rows of its source."""

import json
import shutil
from collections.abc import Mapping
from copy import copy
from dataclasses import replace
from pathlib import Path

from ..files import InputError, list_data_files
from ..monitor.tables import sql_path_list as listed_paths
from ..reading import Column, Database, Frame, literal, zones
from .engine import (
    SOURCE,
    StepError,
    StepRunner,
    attribute_errors,
    check_single_split,
    read_source,
    source_settings,
    start,
)
from .profile import SAMPLE_ROWS, profile_table
from .settings import Settings
from .stored import run_with_its_reading
from .table import FlowTable

# Sample size for joined tables. A smaller sample would leave rows without their matches.
MAX_JOINED_ROWS = 1_000_000
DISPLAYED_ROWS = 50


def describe_columns(columns: Mapping[str, Column]) -> list[Settings]:
    return [{"name": name, "type": it.type} for name, it in columns.items()]


def version(path: Path | None) -> list[object]:
    try:
        return (
            [(str(it), it.stat().st_size, it.stat().st_mtime_ns) for it in list_data_files(path)]
            if path
            else []
        )
    except (InputError, OSError):
        return []


class Previewer:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # For each table: a fingerprint of the input, its file-backed sample, and whether it has more rows.
        self.samples: dict[str, tuple[str, Frame, bool]] = {}

    def sample(
        self, db: Database, flow: Settings, name: str, path: Path | None
    ) -> tuple[Frame, bool]:
        settings = source_settings(flow)[name]
        # A DataFrame's index column is read only if the flow mentions it.
        mentions_index = [it in json.dumps(flow) for it in ("_c0", "Unnamed: 0")]
        inputs = [settings, mentions_index, version(path), flow.get("source_note")]
        fingerprint = json.dumps(inputs, sort_keys=True)

        # A stored flow may be read both with and without `legacy`, so cache them separately.
        cache_key = f"{name} {settings.get('legacy') is True}"
        file = self.folder / f"{cache_key.encode().hex()}.parquet"
        if self.samples.get(cache_key, [None])[0] != fingerprint:
            self.samples.pop(cache_key, None)
            max_rows = SAMPLE_ROWS if name == SOURCE else MAX_JOINED_ROWS
            check_single_split(flow, name, path)
            frame = read_source(db, flow, name, path, max_rows + 1)
            db.all(f"COPY (FROM {frame.sql} WHERE place < {max_rows}) TO {literal(str(file))}")
            sql = f"read_parquet({listed_paths([file])}, hive_partitioning = false)"
            self.samples[cache_key] = (
                fingerprint,
                replace(frame, sql=sql, rows=min(frame.rows, max_rows)),
                frame.rows > max_rows,
            )

        db.files.append(file)
        return self.samples[cache_key][1:]

    def preview(
        self, flow: Settings, paths: Mapping[str, Path], step: int | None = None
    ) -> Settings:
        """Previews the table after `step`: 0 is the source, None the last step. Errors go in the result."""
        result = Settings()
        scratch = self.folder / "scratch"

        def attempt(flow: Settings) -> None:
            result.update(stages=[], tables={}, error=None, step=None, is_sample=False)
            result.update(rows=[], parts={}, profile=[], warnings=[])
            notes = list[str]()
            scratch.mkdir(parents=True, exist_ok=True)

            try:
                with Database(scratch) as db:
                    frames = {}
                    for name in source_settings(flow):
                        frames[name], has_more = self.sample(db, flow, name, paths.get(name))
                        result["is_sample"] |= has_more
                        source_notes = frames[name].notes
                        notes += [
                            it if name == SOURCE else f"`{name}`: {it}" for it in source_notes
                        ]
                    db.lock()
                    run_steps_into(result, start(db, flow, frames), flow, notes, step)
            finally:
                shutil.rmtree(scratch)

        try:
            run_with_its_reading(flow, attempt)
        except StepError as failure:
            result["error"] = {"step": failure.step, "message": failure.reason}
        return result


def run_steps_into(
    result: Settings, table: FlowTable, flow: Settings, notes: list[str], step: int | None
) -> None:
    result["tables"] = {name: describe_columns(it.columns) for name, it in table.others.items()}
    # The step number and the table to display.
    snapshot = 0, copy(table)
    result["stages"].append(
        {"rows": table.rows, "columns": describe_columns(table.columns), "notes": notes}
    )

    try:
        for step_number, step_notes in StepRunner(table, flow.get("steps") or []):
            result["stages"].append(
                {
                    "rows": table.rows,
                    "columns": describe_columns(table.columns),
                    "notes": step_notes,
                }
            )
            if step is None or step_number <= step:
                snapshot = step_number, copy(table)
    finally:
        with attribute_errors(snapshot[0], "the preview"):
            result |= {"step": snapshot[0], **summarize_table(snapshot[1])}


def summarize_table(table: FlowTable) -> Settings:
    cells = ", ".join(
        f"left({zones.text_output_sql(it)}::VARCHAR, 1000)" for it in table.columns.values()
    )
    rows = table.db.all(f"SELECT [{cells}] FROM {table.sql} LIMIT {DISPLAYED_ROWS}")
    return {"rows": [row for (row,) in rows], "parts": table.sizes(), **profile_table(table)}
