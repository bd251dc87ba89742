"""Splits the user's files into requests and their labels."""

from __future__ import annotations

import csv
import functools
import gzip
import io
import json
import mimetypes
import random
import re
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path
from typing import IO, Any

import numpy

from .. import table
from ..files import InputError
from ..serving.formats import CSV, JSON, LIBSVM, NPY, media_type, write_npy
from ..serving.script import list_files
from . import OptimizationError, first_line

# The `--label` value that labels each file with its folder's name.
FOLDER_LABEL = "folder"
# The limit on the total size of the sampled request bodies.
MAX_SAMPLE_BYTES = 2 << 30


@dataclass(frozen=True)
class Request:
    # The request's origin for messages, such as `rows.csv, line 17`.
    where: str
    body: bytes
    content_type: str
    label: Any = None
    # The CSV header line, for a model that accepts column names.
    header: bytes = b""


@dataclass(frozen=True)
class ReadOptions:
    """The user's options for reading the files."""

    label: str | None = None
    header: bool | None = None
    content_type: str | None = None
    # The content type for array rows, unless `content_type` is set.
    array_type: str = NPY


# Requests are encoded lazily, because most rows are not sampled.
LazyRequest = Callable[[], Request]


def sample_requests(data: Path, options: ReadOptions, count: int) -> list[Request]:
    """Reservoir-samples up to `count` requests, and returns them in a fixed pseudorandom order."""
    files = [data / path for path in list_files(data)] if data.is_dir() else [data]
    rng = random.Random(0)
    reservoir = list[LazyRequest]()
    seen_count = 0
    for path in files:
        try:
            for seen_count, request in enumerate(read(path, options), seen_count + 1):  # noqa: B020
                if seen_count <= count:
                    reservoir.append(request)
                elif (index := rng.randrange(seen_count)) < count:
                    reservoir[index] = request
        except (OSError, ValueError, EOFError, InputError) as error:
            raise OptimizationError(f"cannot read {path.name}: {first_line(error)}") from None

    rng.shuffle(reservoir)
    requests = []
    total_bytes = 0
    for build_request in reservoir:
        requests.append(build_request())
        if (total_bytes := total_bytes + len(requests[-1].body)) > MAX_SAMPLE_BYTES:
            raise OptimizationError(f"{len(requests)} requests exceed 2 GiB: pass a smaller --rows")
    return requests


def read(path: Path, options: ReadOptions) -> Iterator[LazyRequest]:
    suffix = Path(path.name.lower().removesuffix(".gz")).suffix
    if suffix in (".npy", ".npz"):
        return read_arrays(path, options)
    if suffix in (".zip", ".tar", ".tgz"):
        raise ValueError("expected a table, JSON Lines, libsvm, NPY, or a file for each request")

    types_by_suffix = {".jsonl": JSON, ".ndjson": JSON, ".libsvm": LIBSVM}
    types_by_suffix |= dict.fromkeys((".csv", ".tsv", ".parquet", ".xlsx"), CSV)
    declared_type = media_type(options.content_type or "")
    content_type = types_by_suffix.get(suffix) or (
        declared_type if declared_type in (CSV, LIBSVM) else None
    )
    if content_type is None:
        return read_whole_file(path, options)
    return (
        read_table(path, options)
        if content_type == CSV
        else read_lines(path, content_type, options)
    )


def open_text(path: Path) -> IO[str]:
    opener: Any = gzip.open if path.suffix == ".gz" else open
    file: IO[str] = opener(path, "rt", encoding="utf-8-sig", newline="")
    return file


def as_lazy(request: Request) -> LazyRequest:
    return lambda: request


def read_table(path: Path, options: ReadOptions) -> Iterator[LazyRequest]:
    """Yields one CSV request per row. Cells keep their original text, because the model parses them."""
    csv.field_size_limit(1 << 30)
    label = options.label
    expected_names = [label] if label and not label.lstrip("-").isdigit() else []
    sheet = re.search(r"(?i);\s*sheet\s*=([^;]+)", options.content_type or "")
    with tempfile.TemporaryDirectory() as folder:
        normalized_csv = Path(folder, "rows.csv")
        parsed_table = table.read(
            [path],
            normalized_csv,
            header=options.header,
            names=expected_names,
            rest="text",
            sheet=sheet[1].strip().strip('"') if sheet else None,
        )
        for note in parsed_table.notes:
            print(note)
        names = list(parsed_table.names) if parsed_table.layout["has_header"] else []
        label_index = find_label_column(label, names, len(parsed_table.columns))

        def encode_row(cells: list[str]) -> bytes:
            text = io.StringIO()
            writer = csv.writer(text, delimiter=parsed_table.layout["separator"])
            writer.writerow(
                cells if label_index is None else cells[:label_index] + cells[label_index + 1 :]
            )
            return text.getvalue().removesuffix("\r\n").encode()

        def build_request(row: int, cells: list[str]) -> Request:
            row_label = None if label_index is None else cells[label_index]
            header = encode_row(names) + b"\n"
            content_type = options.content_type or CSV
            return Request(
                parsed_table.place(row),
                encode_row(cells),
                content_type,
                row_label,
                header * bool(names),
            )

        with normalized_csv.open(encoding="utf-8", newline="") as file:
            for row, cells in enumerate(csv.reader(file)):
                yield functools.partial(build_request, row, cells or [""])


def find_label_column(label: str | None, names: list[str], width: int) -> int | None:
    if label is None:
        return None
    if (index := table.find(names, label)) is not None:
        return index
    if label.removeprefix("-").isdigit() and -width <= int(label) < width:
        return int(label) % width
    names_hint = f"one of {', '.join(names)[:200]}, or " if names else ""
    raise ValueError(f"--label is `{label}`, expected {names_hint}a number from 0 to {width - 1}")


def read_lines(path: Path, content_type: str, options: ReadOptions) -> Iterator[LazyRequest]:
    with open_text(path) as file:
        for number, line in enumerate(map(str.strip, file), 1):
            if not line:
                continue
            label = None
            if options.label is not None and content_type == LIBSVM:
                label = line.split()[0]
            elif options.label is not None:
                row = json.loads(line)
                if not isinstance(row, dict) or options.label not in row:
                    raise ValueError(f"line {number} has no key `{options.label}`")
                label = row.pop(options.label)
                line = json.dumps(row)
            location = f"{path.name}, line {number}"
            yield as_lazy(
                Request(location, line.encode(), options.content_type or content_type, label)
            )


def read_arrays(path: Path, options: ReadOptions) -> Iterator[LazyRequest]:
    contents = numpy.load(path, mmap_mode="r", allow_pickle=False)
    arrays = dict(contents) if hasattr(contents, "files") else {"": contents}
    labels = arrays.pop(options.label, None) if options.label else None
    if options.label is not None and labels is None:
        raise ValueError(f"it has no array `{options.label}` with the labels: save both as NPZ")

    if len(arrays) != 1:
        array_names = ", ".join(arrays) or "none"
        raise ValueError(f"expected one array besides the --label array, found {array_names}")
    [rows] = arrays.values()
    if not rows.ndim or (labels is not None and labels.shape[:1] != rows.shape[:1]):
        raise ValueError(f"expected rows, and a label for each; found the shape {rows.shape}")
    content_type = options.content_type or options.array_type

    def build_request(row_index: int) -> Request:
        row = rows[row_index : row_index + 1]
        if media_type(content_type) == CSV:
            body = ",".join(map(str, row.ravel().tolist())).encode()
        else:
            body = (
                json.dumps(row.tolist()).encode()
                if media_type(content_type) == JSON
                else write_npy(row)
            )
        label = None if labels is None else labels[row_index].tolist()
        return Request(f"row {row_index + 1} of {path.name}", body, content_type, label)

    for index in range(len(rows)):
        yield lambda at=index: build_request(at)  # type: ignore[misc]


def read_whole_file(path: Path, options: ReadOptions) -> Iterator[LazyRequest]:
    content_type = options.content_type or mimetypes.guess_type(path.name)[0]
    if content_type is None:
        raise ValueError("cannot infer its type from its name: pass --content-type")
    if options.label not in (None, FOLDER_LABEL):
        raise ValueError(f"it is one request, so only `--label {FOLDER_LABEL}` can give it a label")

    label = path.parent.name if options.label else None
    request = Request(f"{path.parent.name}/{path.name}", b"", content_type, label)
    yield lambda: replace(request, body=path.read_bytes())
