"""What a flow makes of the first rows of its source."""

import json
import shutil
from collections.abc import Mapping
from copy import copy
from dataclasses import replace
from pathlib import Path

from ..files import Refusal, files_in
from ..monitor.tables import paths as listed_paths
from ..reading import Column, Database, Frame, literal
from .engine import SOURCE, Failure, Steps, blamed, read_source, sources, start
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

    def sample(self, db: Database, name: str, keys: Keys, path: Path | None) -> tuple[Frame, bool]:
        identity = json.dumps([keys, version(path)], sort_keys=True)
        file = self.folder / f"{name.encode().hex()}.parquet"
        if self.samples.get(name, [None])[0] != identity:
            self.samples.pop(name, None)
            most = ROWS if name == SOURCE else OTHER_ROWS
            frame = read_source(db, name, keys, path, most + 1)
            db.all(f"COPY (FROM {frame.sql} WHERE place < {most}) TO {literal(str(file))}")
            sql = f"read_parquet({listed_paths([file])}, hive_partitioning = false)"
            self.samples[name] = (
                identity,
                replace(frame, sql=sql, rows=min(frame.rows, most)),
                frame.rows > most,
            )
        db.files.append(file)
        return self.samples[name][1:]

    def preview(self, flow: Keys, paths: Mapping[str, Path], step: int | None = None) -> Keys:
        """`step`: 0 shows the source, and None the last step. A mistake is in the result."""
        result: Keys = {"stages": [], "tables": {}, "error": None, "step": None, "is_sample": False}
        result |= {"rows": [], "parts": {}, "profile": [], "warnings": []}
        scratch = self.folder / "scratch"
        scratch.mkdir(parents=True, exist_ok=True)
        try:
            with Database(scratch) as db:
                self.fill(result, db, flow, paths, step)
        except Failure as failure:
            result["error"] = {"step": failure.step, "message": failure.why}
        finally:
            shutil.rmtree(scratch)
        return result

    def fill(
        self, result: Keys, db: Database, flow: Keys, paths: Mapping[str, Path], step: int | None
    ) -> None:
        frames, notes = {}, []
        for name, keys in sources(flow).items():
            frames[name], has_more = self.sample(db, name, keys, paths.get(name))
            result["is_sample"] |= has_more
            notes += [it if name == SOURCE else f"`{name}`: {it}" for it in frames[name].notes]
        db.lock()
        table = start(db, flow, frames)
        result["tables"] = {name: outline(it.columns) for name, it in table.others.items()}
        shown = 0, copy(table)
        result["stages"].append(
            {"rows": table.rows, "columns": outline(table.columns), "notes": notes}
        )
        try:
            for number, notes in Steps(table, flow.get("steps") or []):
                result["stages"].append(
                    {"rows": table.rows, "columns": outline(table.columns), "notes": notes}
                )
                if step is None or number <= step:
                    shown = number, copy(table)
        finally:
            with blamed(shown[0], "the preview"):
                result |= {"step": shown[0], **look_at(shown[1])}


def look_at(table: Table) -> Keys:
    cells = ", ".join(f"left({it.sql}::VARCHAR, 1000)" for it in table.columns.values())
    rows = table.db.all(f"SELECT [{cells}] FROM {table.sql} LIMIT {SHOWN_ROWS}")
    return {"rows": [row for (row,) in rows], "parts": table.sizes(), **profile(table)}
