"""Reads typed rows through `cluster table-reader`, which does all of Cohort's table format detection.

The options are defined in store/table-reader/src/options.rs. Cells are normalized: plain numbers, `true` and `false`,
ISO 8601 dates, and None or an empty cell for a missing value.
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
from .files import InputError, format_value, open_decompressed

INPUTS_FILE = "layout.json"
MAX_CACHED_TEMPLATES = 256
MAX_FAST_PATH_BYTES = 1 << 14
# Ends the reader's note on a header that could as well be a record.
GUESSED_HEADER_NOTE = "is treated as the header, although all cells are strings"
# Options for all files that this process reads. See `keep_doubtful_data`.
_FILE_OPTIONS: dict[str, Any] = {}


def keep_doubtful_data(is_kept: bool) -> None:
    """Sets whether this process reads the files that earlier releases read, and that are now refused."""
    _FILE_OPTIONS["keeps_doubtful_data"] = is_kept or None


class Table:
    """A parsed table and its detected layout. Callers must show its `notes` to the user."""

    def __init__(self, answer: Mapping[str, Any]) -> None:
        summary = answer["read"]
        self.layout: dict[str, Any] = answer["layout"]
        self.columns: list[dict[str, Any]] = self.layout["columns"]
        self.names: list[str] = [column["name"] for column in self.columns]
        self.cells: list[list[str | None]] = answer["cells"]
        self.rows: int = summary["rows"]
        self.notes: list[str] = answer["notes"] + summary["notes"]
        # The number of unknown categories in each column.
        self.unknown: dict[str, int] = summary["unknown"]
        self.misfits: dict[str, int] = summary["misfits"]
        self.skipped: int = summary["skipped"]
        # Parquet files that need no conversion, each with the partition values from its path.
        self.direct = [(Path(path), values) for path, values in answer["direct"] or ()]
        # A location prefix for each file, such as `train.csv, line `.
        self.places: list[str] = answer["places"]
        # Each entry is [first row, file index, line] for a run of consecutive rows.
        self._origins = summary["origins"]

    def place(self, row: int) -> str:
        """Returns the source location of a zero-based row, such as `train.csv, line 17`."""
        return _locate_row(self.places, self._origins, 0, row)

    def locator(self, first_row: int, row_count: int) -> Callable[[int], str]:
        """Returns `place` for a range of rows. It holds only that range's origins, and can be pickled."""
        start = max(0, bisect.bisect_left(self._origins, [first_row + 1]) - 1)
        end = bisect.bisect_left(self._origins, [first_row + row_count])
        return functools.partial(_locate_row, self.places, self._origins[start:end], first_row)


def _locate_row(places: list[str], origins: list[list[int]], row_offset: int, row: int) -> str:
    row += row_offset
    if not origins:
        return f"row {row + 1}"
    first_row, file_index, line = origins[bisect.bisect_left(origins, [row + 1]) - 1]
    return f"{places[file_index]}{line + row - first_row}"


class _ReaderProcess:
    """The `cluster table-reader` subprocess, which exits when its input pipe closes."""

    def __init__(self) -> None:
        self.forget()
        os.register_at_fork(after_in_child=self.forget)

    def forget(self) -> None:
        self.lock = threading.Lock()
        self.process: Any = None
        self.options: Mapping[str, Any] | None = None
        self.layout: dict[str, Any] | None = None

    def ask(self, request: Mapping[str, Any], options: Mapping[str, Any], body: bytes) -> Any:
        with self.lock:
            # Retry once, because a signal to the process group may have killed the reader.
            line = self.round_trip(request, options, body) or self.round_trip(
                request, options, body
            )
            if not line:
                raise OSError("the table reader exited: is there enough memory?")

            response = json.loads(line)
            if "content_type" in request and "layout" in response:
                # The reader sends the layout only when it changes, so requests share one object.
                response["layout"] = self.layout = response["layout"] or self.layout

        if "error" in response:
            raise InputError(response["error"])
        return response

    def round_trip(
        self, request: Mapping[str, Any], options: Mapping[str, Any], body: bytes
    ) -> Any:
        if self.process is None:
            command = [os.environ.get("COHORT_PROGRAM", "cluster"), "table-reader"]
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            self.options = None

        # The `like` option holds a model's input schema, which is large, so it is sent only once. Callers must not
        # mutate it afterwards.
        already_sent = "like" in options and options == self.options
        lines = f"{json.dumps(request)}\n{'' if already_sent else json.dumps(options)}\n"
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


class _RequestTemplate:
    """Parses single-row requests without the subprocess. This fast path applies to a request that differs from an
    earlier request only in its cell values.
    """

    def __init__(self, options: Mapping[str, Any], is_json: bool, first_table: Table) -> None:
        self.options = options
        self.is_json = is_json
        self.table = dict(vars(first_table))

    @functools.cached_property
    def row(self) -> clean_row.CleanRowMatcher:
        return clean_row.CleanRowMatcher(self.table["names"], self.options, self.is_json)

    def parse(self, raw_cells: list[str]) -> Table | None:
        if not (cells := self.row.cells(raw_cells)):
            return None
        table = Table.__new__(Table)
        vars(table).update(self.table, cells=[cells])
        return table


_READER = _ReaderProcess()
_TEMPLATES: dict[tuple[object, ...], _RequestTemplate] = {}


def _without_none(options: Mapping[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in options.items() if value is not None}


def read(
    files: Sequence[Path],
    output: Path | None,
    root: Path | None = None,
    direct: bool = False,
    **options: Any,
) -> Table:
    """Reads `files`, writing the rows to `output` as headerless CSV, or to `cells` if it is None.

    Folders under `root` may be partitions. Set `direct` if the caller can read Parquet itself.
    """
    paths = [os.path.abspath(file) for file in files]
    request = {
        "files": paths,
        "root": os.path.abspath(root or (paths[0] if paths else "")),
        "output": output and os.path.abspath(output),
        "direct": direct,
    }
    return Table(_READER.ask(request, _without_none(_FILE_OPTIONS | options), b""))


def is_parsed_whole(path: Path) -> bool:
    """Returns whether a file is JSON or a workbook, whose columns are known only at its end."""
    with path.open("rb") as stream:
        magic = stream.read(4)
    return magic == b"PK\x03\x04" or (magic != b"PAR1" and is_json(path))


def plan_tasks(
    files: Sequence[Path],
    root: Path,
    direct: bool,
    partitions: int,
    results: Mapping[str, Any],
    **options: Any,
) -> dict[str, Any]:
    """Splits a `read` into tasks for other hosts; see store/table-reader/src/split_read.rs.

    The response has either `pending`, the tasks whose `results` are needed, or the table and the `tasks` that write it.
    """
    request = {
        "files": [os.path.abspath(file) for file in files],
        "root": os.path.abspath(root),
        "direct": direct,
        "split": {"partitions": partitions, "results": results},
    }
    return dict(_READER.ask(request, _without_none(_FILE_OPTIONS | options), b""))


def run_task(
    file: Path, root: Path, task: Mapping[str, Any], output: Path | None, **options: Any
) -> dict[str, Any]:
    """Runs a task from `plan_tasks`."""
    request = {
        "files": [os.path.abspath(file)],
        "root": os.path.abspath(root),
        "output": output and os.path.abspath(output),
        "task": task,
    }
    return dict(_READER.ask(request, _without_none(_FILE_OPTIONS | options), b""))


def row_start(
    path: Path, offset: int, root: Path | None = None, **options: Any
) -> tuple[int, int] | None:
    """Returns the size of a text file's header, and the start of a row near a byte offset.

    Returns None if the file cannot be cut, for example because it is compressed.
    """
    request = {
        "files": [os.path.abspath(path)],
        "root": os.path.abspath(root or path),
        "row_starts": [offset],
    }
    response = _READER.ask(request, _without_none(_FILE_OPTIONS | options), b"")
    return (response["data_start"], response["row_starts"][0]) if response["row_starts"] else None


def parse(body: bytes, content_type: str, **options: Any) -> Table:
    """Parses a request body. Callers may mutate only `cells`, because requests share the other fields."""
    body = bytes(body)
    schema = options.get("like")
    if not schema or len(body) > MAX_FAST_PATH_BYTES or body.count(b"\n") > 2:
        return _parse_with_reader(body, content_type, options)

    surrounding_text, raw_cells, is_json = clean_row.split(body)
    key = (id(schema), content_type, surrounding_text, len(raw_cells))
    if template := _TEMPLATES.get(key):
        fast_result = template.options == options and template.parse(raw_cells)
        return fast_result or _parse_with_reader(body, content_type, options)

    table = _parse_with_reader(body, content_type, options)
    header = surrounding_text[0]
    cells = clean_row.unquote_values(raw_cells) if is_json else raw_cells
    if table.notes or table.unknown or table.cells != [[cell or None for cell in cells]]:
        return table

    # A header is safe to cache only if it has the model's column names. Otherwise header detection depends on the
    # row below.
    header_matches = schema["layout"].get("has_header", True) and not {*header} & {*";|\t"}
    header_matches = header_matches and header.rstrip().split(",") == table.names
    if is_json or (header_matches if table.layout["has_header"] else not header):
        if len(_TEMPLATES) >= MAX_CACHED_TEMPLATES:
            _TEMPLATES.clear()
        _TEMPLATES[key] = _RequestTemplate(options, is_json, table)
    return table


def _parse_with_reader(body: bytes, content_type: str, options: Mapping[str, Any]) -> Table:
    request = {"content_type": content_type or "", "bytes": len(body)}
    return Table(_READER.ask(request, {"is_request": True, **_without_none(options)}, body))


def _is_utf8(path: Path) -> bool:
    decoder = codecs.getincrementaldecoder("utf-8")()
    with open_decompressed(path) as stream, contextlib.suppress(UnicodeError):
        blocks = iter(lambda: stream.read(1 << 20), b"")
        return all("\0" not in decoder.decode(block) for block in blocks) and not decoder.decode(
            b"", True
        )
    return False


@contextlib.contextmanager
def open_as_utf8(path: Path, report_note: Callable[[str], None]) -> Iterator[BinaryIO]:
    """Opens a text file as UTF-8, converting it if a byte order mark names another encoding. Invalid bytes are left
    for the caller to report.
    """
    with contextlib.ExitStack() as stack:
        if not _is_utf8(path):
            copy = stack.enter_context(tempfile.NamedTemporaryFile()).name
            with contextlib.suppress(InputError):
                response = _READER.ask({"text": os.path.abspath(path), "output": copy}, {}, b"")
                if encoding := response["encoding"]:
                    report_note(
                        f"{format_value(path.name)} is not UTF-8, and is converted from {encoding}"
                    )
                    path = Path(copy)
        yield cast(BinaryIO, stack.enter_context(open_decompressed(path)))


def is_json(path: Path) -> bool:
    """Returns whether a file starts like JSON."""
    try:
        return bool(_READER.ask({"text": os.path.abspath(path)}, {}, b"")["is_json"])
    except InputError:
        return False


def find(names: Sequence[str], name: str) -> int | None:
    """Returns the index of `name`, or of the only name that matches it ignoring case, spaces and punctuation."""
    index: int | None = _READER.ask({"find": [list(names), [name]]}, {}, b"")["found"][0]
    return index


def spellings(files: Sequence[Path], root: Path, column: str) -> dict[str, str]:
    """Maps each normalized value in a column to its first raw spelling in the CSV, including spaces."""
    paths = [os.path.abspath(file) for file in files]
    request = {"files": paths, "root": os.path.abspath(root), "spellings": column}
    return dict(_READER.ask(request, {}, b"")["spellings"])


def inputs(layout: Mapping[str, Any], needed: Sequence[int], label: int | None) -> dict[str, Any]:
    """Builds the input schema that a model stores in `INPUTS_FILE` and passes as the `like` option."""
    return {"layout": dict(layout), "needed": list(needed), "label": label}
