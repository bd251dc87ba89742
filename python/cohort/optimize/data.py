"""Cuts the user's files into requests, with their labels."""

from __future__ import annotations

import csv
import functools
import gzip
import io
import json
import mimetypes
import random
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

import numpy

from .. import table
from ..files import Refusal
from ..serving.formats import CSV, JSON, LIBSVM, NPY, media_type, write_npy
from ..serving.script import files_of
from . import Failure, first_line

# As `--label`: the name of the folder of each file.
FOLDER = "folder"
# The bodies of the sample may have so many bytes.
BYTES_MAX = 2 << 30


@dataclass(frozen=True)
class Request:
    # For messages, such as `rows.csv, line 17`.
    where: str
    body: bytes
    content_type: str
    label: Any = None
    # The line with the names of a row's columns, for a model that knows them.
    header: bytes = b""


@dataclass(frozen=True)
class Reading:
    """What the user says about the files."""

    label: str | None = None
    header: bool | None = None
    content_type: str | None = None
    # For the rows of arrays, unless there is a `content_type`.
    array_type: str = NPY


# Most rows are not in the sample, so they are never encoded.
Lazy = Callable[[], Request]


def sample(data: Path, reading: Reading, count: int) -> list[Request]:
    """Up to `count` requests from all over the data, in a random order that is always the same."""
    files = [data / path for path in files_of(data)] if data.is_dir() else [data]
    chance, kept, seen = random.Random(0), list[Lazy](), 0
    for path in files:
        try:
            for seen, request in enumerate(read(path, reading), seen + 1):  # noqa: B020
                if seen <= count:
                    kept.append(request)
                elif (at := chance.randrange(seen)) < count:
                    kept[at] = request
        except (OSError, ValueError, EOFError, Refusal) as error:
            raise Failure(f"cannot read {path.name}: {first_line(error)}") from None
    chance.shuffle(kept)
    requests, size = [], 0
    for make in kept:
        requests.append(make())
        if (size := size + len(requests[-1].body)) > BYTES_MAX:
            raise Failure(f"{len(requests)} requests have over 2 GiB: give a smaller --rows")
    return requests


def read(path: Path, reading: Reading) -> Iterator[Lazy]:
    suffix = Path(path.name.lower().removesuffix(".gz")).suffix
    if suffix in (".npy", ".npz"):
        return of_arrays(path, reading)
    if suffix in (".zip", ".tar", ".tgz"):
        raise ValueError("expected a table, JSON Lines, libsvm, NPY, or a file for each request")
    kinds = {".jsonl": JSON, ".ndjson": JSON, ".libsvm": LIBSVM}
    kinds |= dict.fromkeys((".csv", ".tsv", ".parquet", ".xlsx"), CSV)
    named = media_type(reading.content_type or "")
    kind = kinds.get(suffix) or (named if named in (CSV, LIBSVM) else None)
    if kind is None:
        return of_file(path, reading)
    return of_table(path, reading) if kind == CSV else of_lines(path, kind, reading)


def open_text(path: Path) -> IO[str]:
    opener: Any = gzip.open if path.suffix == ".gz" else open
    file: IO[str] = opener(path, "rt", encoding="utf-8-sig", newline="")
    return file


def ready(request: Request) -> Lazy:
    return lambda: request


def of_table(path: Path, reading: Reading) -> Iterator[Lazy]:
    """Rows of CSV. Their cells stay as they are typed, because the model reads them itself."""
    csv.field_size_limit(1 << 30)
    label = reading.label
    known = [label] if label and not label.lstrip("-").isdigit() else []
    with tempfile.TemporaryDirectory() as folder:
        clean = Path(folder, "rows.csv")
        found = table.read([path], clean, header=reading.header, names=known, rest="text")
        for note in found.notes:
            print(note)
        names = list(found.names) if found.layout["has_header"] else []
        column = column_of(label, names, len(found.columns))

        def line(cells: list[str]) -> bytes:
            text = io.StringIO()
            writer = csv.writer(text, delimiter=found.layout["separator"])
            writer.writerow(cells if column is None else cells[:column] + cells[column + 1 :])
            return text.getvalue().removesuffix("\r\n").encode()

        def request(row: int, cells: list[str]) -> Request:
            own, header = None if column is None else cells[column], line(names) + b"\n"
            kind = reading.content_type or CSV
            return Request(found.place(row), line(cells), kind, own, header * bool(names))

        with clean.open(encoding="utf-8", newline="") as file:
            for row, cells in enumerate(csv.reader(file)):
                yield functools.partial(request, row, cells or [""])


def column_of(label: str | None, names: list[str], width: int) -> int | None:
    if label is None:
        return None
    if (found := table.find(names, label)) is not None:
        return found
    if label.removeprefix("-").isdigit() and -width <= int(label) < width:
        return int(label) % width
    known = f"one of {', '.join(names)[:200]}, or " if names else ""
    raise ValueError(f"--label is `{label}`, expected {known}a number from 0 to {width - 1}")


def of_lines(path: Path, kind: str, reading: Reading) -> Iterator[Lazy]:
    with open_text(path) as file:
        for number, line in enumerate(map(str.strip, file), 1):
            if not line:
                continue
            label = None
            if reading.label is not None and kind == LIBSVM:
                label = line.split()[0]
            elif reading.label is not None:
                row = json.loads(line)
                if not isinstance(row, dict) or reading.label not in row:
                    raise ValueError(f"line {number} has no key `{reading.label}`")
                label = row.pop(reading.label)
                line = json.dumps(row)
            where = f"{path.name}, line {number}"
            yield ready(Request(where, line.encode(), reading.content_type or kind, label))


def of_arrays(path: Path, reading: Reading) -> Iterator[Lazy]:
    loaded = numpy.load(path, mmap_mode="r", allow_pickle=False)
    arrays = dict(loaded) if hasattr(loaded, "files") else {"": loaded}
    labels = arrays.pop(reading.label, None) if reading.label else None
    if reading.label is not None and labels is None:
        raise ValueError(f"it has no array `{reading.label}` with the labels: save both as NPZ")
    if len(arrays) != 1:
        found = ", ".join(arrays) or "none"
        raise ValueError(f"expected one array besides that of --label, found {found}")
    [rows] = arrays.values()
    if not rows.ndim or (labels is not None and labels.shape[:1] != rows.shape[:1]):
        raise ValueError(f"expected rows, and a label for each; found the shape {rows.shape}")
    kind = reading.content_type or reading.array_type

    def request(at: int) -> Request:
        row = rows[at : at + 1]
        if media_type(kind) == CSV:
            body = ",".join(map(str, row.ravel().tolist())).encode()
        else:
            body = json.dumps(row.tolist()).encode() if media_type(kind) == JSON else write_npy(row)
        label = None if labels is None else labels[at].tolist()
        return Request(f"row {at + 1} of {path.name}", body, kind, label)

    for at in range(len(rows)):
        yield lambda at=at: request(at)  # type: ignore[misc]


def of_file(path: Path, reading: Reading) -> Iterator[Lazy]:
    kind = reading.content_type or mimetypes.guess_type(path.name)[0]
    if kind is None:
        raise ValueError("its name does not tell its type: give --content-type")
    if reading.label not in (None, FOLDER):
        raise ValueError(f"it is one request, so only `--label {FOLDER}` can give it a label")
    label = path.parent.name if reading.label else None
    request = Request(f"{path.parent.name}/{path.name}", b"", kind, label)
    yield lambda: replace(request, body=path.read_bytes())
