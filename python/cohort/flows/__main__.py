"""Runs the flow in COHORT_FLOW on the channels of a command."""

import json
import os
import sys
import tempfile
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from ..files import Refusal, counted, listed
from ..reading import Column, Database, Frame, literal, zones
from . import model
from .engine import Steps, as_legacy, blamed, in_fitting_reading, read_source, sources, start
from .profile import profile
from .settings import Keys
from .table import PARTS, Table

# For DuckDB. The whole process then stays below 500 MB.
MEMORY_MIB = 256


def say(text: str, notes: list[str]) -> None:
    print(text, *(f"  note: {it}" for it in notes), sep="\n", flush=True)


def size(table: Table | Frame) -> str:
    return f"{counted(table.rows, 'row')}, {counted(len(table.columns), 'column')}"


def as_text(column: Column) -> Column:
    """JSON's code writes the same digits three times as fast, but other exponents."""
    sql = column.sql
    fast = f"WHEN abs({sql}) BETWEEN 1e-3 AND 1e14 THEN to_json({sql})::VARCHAR"
    text = Column(f"CASE {fast} ELSE {sql}::VARCHAR END", "text")
    return text if column.type == "number" else Column(zones.written(column), column.type)


def write(table: Table, flow: Keys, folder: Path, notes: list[str]) -> dict[str, int]:
    ending, found = flow.get("format") or "csv", {}
    columns, options = table.ordered(), "FORMAT parquet, WRITE_BLOOM_FILTER false"
    if ending == "csv":
        columns = {name: as_text(it) for name, it in columns.items()}
        options = f"FORMAT csv, HEADER {flow.get('header') is not False}"
    elif zoned := [name for name, it in columns.items() if it.offset]:
        notes.append(f"Parquet has the times of {listed(zoned)} in UTC; CSV keeps their offsets")
        print(f"note: {notes[-1]}")
    for name in table.parts or ["data"]:
        rows = f"(FROM {table.sql} WHERE part = {PARTS.index(name) if table.parts else 0})"
        file = literal(str(folder / f"{name}.{ending}"))
        (found[name],) = table.db.one(
            f"COPY ({Frame(rows, columns, 0).named()}) TO {file} ({options})"
        )
        if not found[name]:
            raise Refusal(f"no row is left for `{name}`")
        print(f"wrote {name}.{ending}: {counted(found[name], 'row')}")
    return found


def run(
    flow: Keys, paths: Mapping[str, Path], output: Path, fitted: Path, memory: int = MEMORY_MIB
) -> Keys:
    """Writes the tables to `output`, and the model to `fitted`. Returns the report."""
    report = in_fitting_reading(flow, partial(attempt, paths, output, fitted, memory))
    (output / "report.json").write_text(json.dumps(report))
    return report


def attempt(
    paths: Mapping[str, Path],
    output: Path,
    fitted: Path,
    memory: int,
    flow: Keys,
    is_strict: bool,
    notes: list[str],
) -> Keys:
    if notes:
        say("starting again", notes)
    # /tmp can be in memory, and what is beside the output is saved in the store.
    with (
        tempfile.TemporaryDirectory(dir=fitted.parent) as scratch,
        Database(Path(scratch), memory) as db,
    ):
        frames = {}
        for name in sources(flow):
            frames[name] = read_source(db, flow, name, paths.get(name))
            say(f"{name}: {size(frames[name])}", frames[name].notes)
            notes += [f"{name}: {it}" for it in frames[name].notes]
        db.lock([output, fitted])
        table, steps = start(db, flow, frames, is_strict), flow.get("steps") or []
        for number, own in Steps(table, steps):
            say(f"step {number} ({steps[number - 1]['type']}): {size(table)}", own)
            notes += [f"step {number}: {it}" for it in own]
        with blamed(len(steps), "the result"):
            if table.target:
                table.column(table.target)
            report = {"rows": write(table, flow, output, notes), "notes": notes, **profile(table)}
            for warning in report["warnings"]:
                print(f"warning: {warning['message']}")
            if table.unserved or list(table.columns) == [table.target]:
                print(
                    f"this flow cannot be put in front of a model: {table.unserved or 'it has only the target'}"
                )
            else:
                print(f"a request needs the columns {listed(model.save(table, fitted), 30)}")
    return report


def main() -> None:
    variables = os.environ
    flow = json.loads(variables["COHORT_FLOW"])
    # A schedule or a pipeline of a4043d3 has stored this command.
    flow = flow if "reading" in flow else as_legacy(flow)
    channels = {name: variables.get(f"CLUSTER_DATA_{name.upper()}") for name in sources(flow)}
    paths = {name: Path(it) for name, it in channels.items() if it}
    output, fitted = Path(variables["CLUSTER_OUTPUT_DIR"]), Path(variables["CLUSTER_MODEL_DIR"])
    memory = int(variables.get("COHORT_MEMORY", 0)) >> 21 or MEMORY_MIB
    try:
        report = run(flow, paths, output, fitted, memory)
    except Refusal as refusal:
        sys.exit(str(refusal))
    if claim := variables.get("COHORT_FLOW_CLAIM"):
        # With this, `store/src/publish/claim.rs` removes the tables of an earlier run.
        files = [f"{it}.{flow.get('format') or 'csv'}" for it in report["rows"]]
        (output / ".published.json").write_text(json.dumps({**json.loads(claim), "files": files}))
    if path := variables.get("CLUSTER_METRICS_FILE"):
        metrics = {f"{name}_rows": count for name, count in report["rows"].items()}
        metrics["leaks"] = sum(it["kind"] == "leak" for it in report["warnings"])
        with open(path, "a") as file:
            file.write(json.dumps({"step": 0, **metrics}) + "\n")


if __name__ == "__main__":
    main()
