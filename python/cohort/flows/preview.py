"""What a flow makes of the first rows of its source."""

import json
import shutil
from collections.abc import Mapping
from copy import copy
from dataclasses import replace
from pathlib import Path

from ..files import Refusal, files_in
from ..monitor.tables import paths as listed_paths
from ..reading import Column, Database, Frame, literal, zones
from .engine import SOURCE, Failure, Steps, blamed, in_fitting_reading, read_source, sources, start
from .profile import ROWS, profile
from .settings import Keys
from .table import Table

# Of a table that is joined. With fewer, rows would lack their matches.
OTHER_ROWS = 1_000_000
SHOWN_ROWS = 50


def outline(columns: Mapping[str, Column]) -> list[Keys]:
    return [{"name": name, "type": it.type} for name, it in columns.items()]


def version(path: Path | None) -> list[object]:
    try:
        return (
            [(str(it), it.stat().st_size, it.stat().st_mtime_ns) for it in files_in(path)]
            if path
            else []
        )
    except (Refusal, OSError):
        return []


class Previewer:
    def __init__(self, folder: Path) -> None:
        self.folder = folder
        # By the name of a table: what was read, its first rows in a file, and whether it has more.
        self.samples: dict[str, tuple[str, Frame, bool]] = {}

    def sample(self, db: Database, flow: Keys, name: str, path: Path | None) -> tuple[Frame, bool]:
        keys = sources(flow)[name]
        # The index of a data frame is only read if the flow names it.
        indices = [it in json.dumps(flow) for it in ("_c0", "Unnamed: 0")]
        identity = json.dumps([keys, indices, version(path)], sort_keys=True)
        # One preview can try both readings.
        own = f"{name} {keys.get('legacy') is True}"
        file = self.folder / f"{own.encode().hex()}.parquet"
        if self.samples.get(own, [None])[0] != identity:
            self.samples.pop(own, None)
            most = ROWS if name == SOURCE else OTHER_ROWS
            frame = read_source(db, flow, name, path, most + 1)
            db.all(f"COPY (FROM {frame.sql} WHERE place < {most}) TO {literal(str(file))}")
            sql = f"read_parquet({listed_paths([file])}, hive_partitioning = false)"
            self.samples[own] = (
                identity,
                replace(frame, sql=sql, rows=min(frame.rows, most)),
                frame.rows > most,
            )
        db.files.append(file)
        return self.samples[own][1:]

    def preview(self, flow: Keys, paths: Mapping[str, Path], step: int | None = None) -> Keys:
        """`step`: 0 shows the source, and None the last step. A mistake is in the result."""
        result, scratch = Keys(), self.folder / "scratch"

        def attempt(flow: Keys, is_strict: bool, notes: list[str]) -> None:
            result.update(stages=[], tables={}, error=None, step=None, is_sample=False)
            result.update(rows=[], parts={}, profile=[], warnings=[])
            scratch.mkdir(parents=True, exist_ok=True)
            try:
                with Database(scratch) as db:
                    frames = {}
                    for name in sources(flow):
                        frames[name], has_more = self.sample(db, flow, name, paths.get(name))
                        result["is_sample"] |= has_more
                        own = frames[name].notes
                        notes += [it if name == SOURCE else f"`{name}`: {it}" for it in own]
                    db.lock()
                    fill(result, start(db, flow, frames, is_strict), flow, notes, step)
            finally:
                shutil.rmtree(scratch)

        try:
            in_fitting_reading(flow, attempt)
        except Failure as failure:
            result["error"] = {"step": failure.step, "message": failure.why}
        return result


def fill(result: Keys, table: Table, flow: Keys, notes: list[str], step: int | None) -> None:
    result["tables"] = {name: outline(it.columns) for name, it in table.others.items()}
    shown = 0, copy(table)
    result["stages"].append({"rows": table.rows, "columns": outline(table.columns), "notes": notes})
    try:
        for number, own in Steps(table, flow.get("steps") or []):
            result["stages"].append(
                {"rows": table.rows, "columns": outline(table.columns), "notes": own}
            )
            if step is None or number <= step:
                shown = number, copy(table)
    finally:
        with blamed(shown[0], "the preview"):
            result |= {"step": shown[0], **look_at(shown[1])}


def look_at(table: Table) -> Keys:
    cells = ", ".join(f"left({zones.written(it)}::VARCHAR, 1000)" for it in table.columns.values())
    rows = table.db.all(f"SELECT [{cells}] FROM {table.sql} LIMIT {SHOWN_ROWS}")
    return {"rows": [row for (row,) in rows], "parts": table.sizes(), **profile(table)}
