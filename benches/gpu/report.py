"""Records results as they come, in `results.jsonl` and `report.md`, and prints them as a table."""

import json
import threading
import time
from collections.abc import Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from results import Row, format_spread

# The printed summary shortens these texts. The files have them in full.
PRINTED_NOTE_LENGTH = 280
PRINTED_FAILURE_LENGTH = 700


def format_table(rows: list[list[str]], note_length: int | None = None) -> str:
    lines = ["| what | result | target | note |", "|---|---|---|---|"]
    for *cells, note in rows:
        note = " ".join(note.replace("|", "/").split())
        lines.append(f"| {' | '.join(cells)} | {note[:note_length]} |")
    return "\n".join(lines)


class Report:
    """Can be used from several threads."""

    def __init__(self, folder: Path, heading: str) -> None:
        self.folder = folder
        self.heading = heading
        self.has_passed = True
        self._started = time.monotonic()
        self._rows: list[list[str]] = []
        self._failures: list[tuple[str, str]] = []
        self._attachments: list[tuple[str, str]] = []
        self._lock = threading.RLock()
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "results.jsonl").write_text("")
        self.record("host", heading)

    def progress(self, text: str) -> None:
        print(f"[{time.monotonic() - self._started:4.0f} s] {text}\n", end="", flush=True)

    def record(self, name: str, value: Any) -> None:
        """Appends a line to `results.jsonl`, and updates `report.md`."""
        line = {"name": name, "seconds": round(time.monotonic() - self._started, 1), "value": value}
        with self._lock:
            with (self.folder / "results.jsonl").open("a") as file:
                print(json.dumps(line), file=file)
            sections = [f"# GPU measurements\n\n{self.heading}", format_table(self._rows)]
            for title, text in [*self._failures, *self._attachments]:
                sections.append(f"## {title}\n\n```text\n{text.strip()}\n```")
            (self.folder / "report.md").write_text("\n\n".join(sections) + "\n")

    def add(self, row: Row) -> None:
        result = f"{format_spread(row.ours)} {row.unit}".rstrip()
        if row.peer:
            peer_result = f"{row.peer} {format_spread(row.theirs)}"
            result = f"**{format_spread(row.values)}**: {result}, {peer_result}"
        self._add_row([row.name, result, row.target, row.note], row.met, asdict(row))

    def figure(
        self,
        name: str,
        values: Sequence[float] | float,
        unit: str = "",
        *,
        at_least: float | None = None,
        at_most: float | None = None,
        note: str = "",
    ) -> None:
        ours = list(values) if isinstance(values, Sequence) else [values]
        self.add(Row(name, unit, ours, at_least=at_least, at_most=at_most, note=note))

    def check(self, claim: str, holds: bool, note: str = "") -> None:
        cells = [claim, "yes" if holds else "NO", "", note]
        self._add_row(cells, holds, {"holds": holds, "note": note})

    def attach(self, title: str, text: str) -> None:
        with self._lock:
            self._attachments.append((title, text))
            self.record(title, text)

    def fail(self, name: str, cause: str) -> None:
        with self._lock:
            self._failures.append((f"Failed: {name}", cause))
            summary = cause.strip().partition("\n")[0]
            self._add_row([name, "FAILED", "", summary], False, {"failure": cause})

    def _add_row(self, cells: list[str], has_passed: bool, value: Any) -> None:
        with self._lock:
            self._rows.append(cells)
            self.has_passed &= has_passed
            self.record(cells[0], value)
        self.progress(f"{cells[0]}: {cells[1]}")

    def print_summary(self) -> None:
        with self._lock:
            for title, cause in self._failures:
                print(f"\n{title}\n{cause[:PRINTED_FAILURE_LENGTH]}")
            print(f"\n{self.heading}\n\n{format_table(self._rows, PRINTED_NOTE_LENGTH)}\n")
        self.progress(f"the report is in {self.folder}")
