"""Runs the data preparation flow in COHORT_FLOW on the job's input channels."""

import json
import os
import re
import sys
import tempfile
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from ..distributed import open_partitioned_database
from ..files import InputError, format_count, format_list
from ..monitor.tables import scale_with_threads
from ..reading import Column, Database, Frame, zones
from . import model
from .engine import (
    StepRunner,
    attribute_errors,
    check_single_split,
    read_source,
    source_settings,
    start,
    with_legacy_reading,
)
from .profile import profile_table
from .settings import Settings
from .stored import run_with_its_reading
from .table import SPLIT_NAMES, FlowTable

# DuckDB's memory limit, which keeps the whole process below 500 MB on four cores.
MEMORY_MIB = 256
# Ends the table reader's note on a header that could as well be a record.
GUESSED_HEADER_NOTE = "is treated as the header, although all cells are strings"


def print_with_notes(text: str, notes: list[str]) -> None:
    print(text, *(f"  note: {it}" for it in notes), sep="\n", flush=True)


def format_size(table: FlowTable | Frame) -> str:
    return f"{format_count(table.rows, 'row')}, {format_count(len(table.columns), 'column')}"


def format_for_csv(column: Column) -> Column:
    """Formats a column for CSV.

    `to_json` formats floats three times as fast as a cast, but writes exponents differently. It is therefore used
    only for values that need no exponent.
    """
    sql = column.sql
    fast_case = f"WHEN abs({sql}) BETWEEN 1e-3 AND 1e14 THEN to_json({sql})::VARCHAR"
    text = Column(f"CASE {fast_case} ELSE {sql}::VARCHAR END", "text")
    return text if column.type == "number" else Column(zones.text_output_sql(column), column.type)


def write(table: FlowTable, flow: Settings, folder: Path, notes: list[str]) -> dict[str, int]:
    extension = flow.get("format") or "csv"
    row_counts = {}
    columns = table.ordered()
    if extension == "csv":
        columns = {name: format_for_csv(it) for name, it in columns.items()}
    elif zoned_columns := [name for name, it in columns.items() if it.offset]:
        notes.append(
            f"Parquet has the times of {format_list(zoned_columns)} in UTC; CSV keeps their offsets"
        )
        print(f"note: {notes[-1]}")

    for name in table.parts or ["data"]:
        rows = f"(FROM {table.sql} WHERE part = {SPLIT_NAMES.index(name) if table.parts else 0})"
        row_counts[name] = table.db.copy_to(
            Frame(rows, columns, 0).named(),
            folder / f"{name}.{extension}",
            has_header=flow.get("header") is not False,
            options="WRITE_BLOOM_FILTER false",
        )
        if not row_counts[name]:
            raise InputError(f"no row is left for `{name}`")
        print(f"wrote {name}.{extension}: {format_count(row_counts[name], 'row')}")
    return row_counts


def check_header(flow: Settings, name: str, frame: Frame) -> None:
    """Rejects a table of only strings, unless the flow shows that its first row has the names of its columns."""
    is_guessed = any(note.endswith(GUESSED_HEADER_NOTE) for note in frame.notes)
    flow_text = json.dumps(flow)
    step_values = [it for step in flow.get("steps") or () for it in step.values()]
    steps_text = json.dumps(step_values, ensure_ascii=False)

    def is_named(column: str) -> bool:
        # A step can also name a column inside an SQL expression.
        in_expression = re.search(rf"(?<!\w){re.escape(column)}(?!\w)", steps_text)
        return json.dumps(column) in flow_text or in_expression is not None

    if is_guessed and not any(map(is_named, frame.columns)):
        raise InputError(
            f"table `{name}`: its first row ({format_list(list(frame.columns))}) could be a record "
            "or a header: set the table's `header` to true or false"
        )


def run(
    flow: Settings,
    paths: Mapping[str, Path],
    output: Path,
    model_dir: Path,
    memory_mib: int = MEMORY_MIB,
) -> Settings:
    """Writes the tables to `output` and the model to `model_dir`, and returns the report."""
    report = run_with_its_reading(flow, partial(run_once, paths, output, model_dir, memory_mib))
    (output / "report.json").write_text(json.dumps(report))
    return report


def run_once(
    paths: Mapping[str, Path], output: Path, model_dir: Path, memory_mib: int, flow: Settings
) -> Settings:
    notes = list[str]()

    # Avoid /tmp, which may be in memory, and the output's parent, which is uploaded to the store.
    with (
        tempfile.TemporaryDirectory(dir=model_dir.parent) as scratch,
        open_partitioned_database(Path(scratch)) or Database(Path(scratch), memory_mib) as db,
    ):
        frames = {}
        for name in source_settings(flow):
            check_single_split(flow, name, paths.get(name))
            frames[name] = read_source(db, flow, name, paths.get(name))
            check_header(flow, name, frames[name])
            print_with_notes(f"{name}: {format_size(frames[name])}", frames[name].notes)
            notes += [f"{name}: {it}" for it in frames[name].notes]
        db.lock([output, model_dir])

        table = start(db, flow, frames)
        steps = flow.get("steps") or []
        for step_number, step_notes in StepRunner(table, steps):
            print_with_notes(
                f"step {step_number} ({steps[step_number - 1]['type']}): {format_size(table)}",
                step_notes,
            )
            notes += [f"step {step_number}: {it}" for it in step_notes]

        with attribute_errors(len(steps), "the result"):
            if table.target:
                table.column(table.target)
            report = {
                "rows": write(table, flow, output, notes),
                "notes": notes,
                **profile_table(table),
            }
            for warning in report["warnings"]:
                print(f"warning: {warning['message']}")
            if table.unservable_reason or list(table.columns) == [table.target]:
                print(
                    f"this flow cannot be put in front of a model: {table.unservable_reason or 'it has only the target'}"
                )
            else:
                print(
                    f"a request needs the columns {format_list(model.save(table, model_dir), 30)}"
                )
    return report


def main() -> None:
    environment = os.environ
    flow = json.loads(environment["COHORT_FLOW"])
    # Schedules and pipelines stored by release a4043d3 have no `reading` key.
    flow = flow if "reading" in flow else with_legacy_reading(flow)

    channels = {
        name: environment.get(f"CLUSTER_DATA_{name.upper()}") for name in source_settings(flow)
    }
    paths = {name: Path(it) for name, it in channels.items() if it}
    output = Path(environment["CLUSTER_OUTPUT_DIR"])
    model_dir = Path(environment["CLUSTER_MODEL_DIR"])
    # Give DuckDB half of the job's memory, in MiB.
    memory_mib = int(environment.get("COHORT_MEMORY", 0)) >> 21 or scale_with_threads(MEMORY_MIB)

    try:
        report = run(flow, paths, output, model_dir, memory_mib)
    except InputError as error:
        sys.exit(str(error))

    if claim := environment.get("COHORT_FLOW_CLAIM"):
        # `store/src/publish/claim.rs` uses this file to remove the tables of an earlier run.
        files = [f"{it}.{flow.get('format') or 'csv'}" for it in report["rows"]]
        (output / ".published.json").write_text(json.dumps({**json.loads(claim), "files": files}))

    if path := environment.get("CLUSTER_METRICS_FILE"):
        metrics = {f"{name}_rows": count for name, count in report["rows"].items()}
        metrics["leaks"] = sum(it["kind"] == "leak" for it in report["warnings"])
        with open(path, "a") as file:
            file.write(json.dumps({"step": 0, **metrics}) + "\n")


if __name__ == "__main__":
    main()
