"""Gets typed rows from the one reader of tables, `cluster table-reader`. Nothing is guessed here.

The options are those of store/dialect/src/options.rs. Cells are clean: plain numbers, `true` and
`false`, dates as in ISO 8601, and None or nothing for a missing value.
"""

from __future__ import annotations

import bisect
import codecs
import contextlib
import functools
import json
import os
import subprocess
import tempfile
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, BinaryIO, cast

from . import clean_row
from .files import Refusal, opened, shown

INPUTS_FILE = "layout.json"
FORMS_MAX, CLEAN_BYTES_MAX = 256, 1 << 14


class Table:
    """What the reader has decided. Its `notes` must be shown."""

    def __init__(self, answer: Mapping[str, Any]) -> None:
        done = answer["read"]
        self.layout: dict[str, Any] = answer["layout"]
        self.columns: list[dict[str, Any]] = self.layout["columns"]
        self.names: list[str] = [column["name"] for column in self.columns]
        self.cells: list[list[str | None]] = answer["cells"]
        self.rows: int = done["rows"]
        self.notes: list[str] = answer["notes"] + done["notes"]
        self.unknown: dict[str, int] = done["unknown"]
        self.misfits: dict[str, int] = done["misfits"]
        self.skipped: int = done["skipped"]
        # Files of Parquet that need no conversion, each with the values of its folders.
        self.direct = [(Path(path), values) for path, values in answer["direct"] or ()]
        # For each file, such as `train.csv, line `.
        self.places: list[str] = answer["places"]
        self._origins = done["origins"]

    def place(self, row: int) -> str:
        """Such as `train.csv, line 17`, for a row that is counted from 0."""
        if not self._origins:
            return f"row {row + 1}"
        first, part, line = self._origins[bisect.bisect_left(self._origins, [row + 1]) - 1]
        return f"{self.places[part]}{line + row - first}"


class _Reader:
    """The process. It ends when this one closes the pipe."""

    def __init__(self) -> None:
        self.forget()
        os.register_at_fork(after_in_child=self.forget)

    def forget(self) -> None:
        self.lock = threading.Lock()
        self.process: Any = None
        self.options: Mapping[str, Any] | None = None
        self.layout: dict[str, Any] | None = None

    def ask(self, question: Mapping[str, Any], options: Mapping[str, Any], body: bytes) -> Any:
        with self.lock:
            # A signal to the whole group may have ended it.
            line = self.exchange(question, options, body) or self.exchange(question, options, body)
            if not line:
                raise OSError("the reader of tables has ended: is there enough memory?")
            answer = json.loads(line)
            if "content_type" in question and "layout" in answer:
                # It is sent only if it has changed, so requests share it.
                answer["layout"] = self.layout = answer["layout"] or self.layout
        if "error" in answer:
            raise Refusal(answer["error"])
        return answer

    def exchange(self, question: Mapping[str, Any], options: Mapping[str, Any], body: bytes) -> Any:
        if self.process is None:
            command = [os.environ.get("COHORT_PROGRAM", "cluster"), "table-reader"]
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            self.options = None
        # A model's layout is long, so it is sent once. It must not be changed afterwards.
        is_known = "like" in options and options == self.options
        lines = f"{json.dumps(question)}\n{'' if is_known else json.dumps(options)}\n"
        self.options, line = options, b""
        try:
            with contextlib.suppress(BrokenPipeError):
                self.process.stdin.write(lines.encode() + body)
                self.process.stdin.flush()
                line = self.process.stdout.readline()
        finally:
            if not line.endswith(b"\n"):
                self.process.kill()
                self.process.wait()
                self.process, line = None, b""
        return line


class _Form:
    """Requests with one row that differ only in their cells."""

    def __init__(self, options: Mapping[str, Any], is_json: bool, first: Table) -> None:
        self.options, self.is_json, self.table = options, is_json, dict(vars(first))

    @functools.cached_property
    def row(self) -> clean_row.CleanRow:
        return clean_row.CleanRow(self.table["names"], self.options, self.is_json)

    def parse(self, written: list[str]) -> Table | None:
        if not (cells := self.row.cells(written)):
            return None
        found = Table.__new__(Table)
        vars(found).update(self.table, cells=[cells])
        return found


_READER = _Reader()
_FORMS: dict[tuple[object, ...], _Form] = {}


def _given(options: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in options.items() if value is not None}


def read(
    files: Sequence[Path],
    output: Path | None,
    root: Path | None = None,
    direct: bool = False,
    **options: Any,
) -> Table:
    """Writes the rows to `output` as CSV without a header, or else puts them into `cells`.

    `root`: the folders below it can be partitions. `direct`: the caller can read Parquet.
    """
    paths = [os.path.abspath(file) for file in files]
    question = {
        "files": paths,
        "root": os.path.abspath(root or (paths[0] if paths else "")),
        "output": output and os.path.abspath(output),
        "direct": direct,
    }
    return Table(_READER.ask(question, _given(options), b""))


def parse(body: bytes, content_type: str, **options: Any) -> Table:
    """The rows of a request, in `cells`. Only these may be changed: requests share the rest."""
    body, like = bytes(body), options.get("like")
    if not like or len(body) > CLEAN_BYTES_MAX or body.count(b"\n") > 2:
        return _parse(body, content_type, options)
    around, written, is_json = clean_row.split(body)
    key = (id(like), content_type, around, len(written))
    if form := _FORMS.get(key):
        known = form.options == options and form.parse(written)
        return known or _parse(body, content_type, options)
    found, header = _parse(body, content_type, options), around[0]
    cells = clean_row.unquoted(written) if is_json else written
    if found.notes or found.unknown or found.cells != [[it or None for it in cells]]:
        return found
    # Only the model's names make a header whatever stands below them.
    is_named = like["layout"].get("has_header", True) and not {*header} & {*";|\t"}
    is_named = is_named and header.rstrip().split(",") == found.names
    if is_json or (is_named if found.layout["has_header"] else not header):
        if len(_FORMS) >= FORMS_MAX:
            _FORMS.clear()
        _FORMS[key] = _Form(options, is_json, found)
    return found


def _parse(body: bytes, content_type: str, options: Mapping[str, Any]) -> Table:
    question = {"content_type": content_type or "", "bytes": len(body)}
    return Table(_READER.ask(question, {"is_request": True, **_given(options)}, body))


def _is_utf8(path: Path) -> bool:
    decoder = codecs.getincrementaldecoder("utf-8")()
    with opened(path) as stream, contextlib.suppress(UnicodeError):
        blocks = iter(lambda: stream.read(1 << 20), b"")
        return all("\0" not in decoder.decode(it) for it in blocks) and not decoder.decode(
            b"", True
        )
    return False


@contextlib.contextmanager
def in_utf8(path: Path, say: Callable[[str], None]) -> Iterator[BinaryIO]:
    """A file of text, converted if the reader finds another encoding. Damage stays as it is."""
    with contextlib.ExitStack() as stack:
        if not _is_utf8(path):
            copy = stack.enter_context(tempfile.NamedTemporaryFile()).name
            with contextlib.suppress(Refusal):
                found = _READER.ask({"text": os.path.abspath(path), "output": copy}, {}, b"")
                if encoding := found["encoding"]:
                    say(f"{shown(path.name)} is not UTF-8, and is converted from {encoding}")
                    path = Path(copy)
        yield cast(BinaryIO, stack.enter_context(opened(path)))


def is_json(path: Path) -> bool:
    """Whether a file begins as JSON does."""
    try:
        return bool(_READER.ask({"text": os.path.abspath(path)}, {}, b"")["is_json"])
    except Refusal:
        return False


def find(names: Sequence[str], name: str) -> int | None:
    """Where a name is, or else the only one that differs from it in case, spaces and signs."""
    found: int | None = _READER.ask({"find": [list(names), [name]]}, {}, b"")["found"][0]
    return found


def spellings(files: Sequence[Path], root: Path, column: str) -> dict[str, str]:
    """For each clean value of a column, its first cell as CSV has it, even with spaces."""
    paths = [os.path.abspath(file) for file in files]
    question = {"files": paths, "root": os.path.abspath(root), "spellings": column}
    return dict(_READER.ask(question, {}, b"")["spellings"])


def inputs(layout: Mapping[str, Any], needed: Sequence[int], label: int | None) -> dict[str, Any]:
    """What a model stores in `INPUTS_FILE`, and gives as `like`."""
    return {"layout": dict(layout), "needed": list(needed), "label": label}
