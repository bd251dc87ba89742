"""Files of CSV and JSON as tables of texts."""

import codecs
import csv
import io
import itertools
import json
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import IO, Any

import duckdb

from ..files import Refusal, check_width, counted, head, is_number, layout, listed, opened, shown
from ..monitor.tables import literal, paths, text_columns
from .database import Database

LINE_BYTES_MAX = 2 << 20
BLANK = re.compile(r"\n[ \t]+$", re.MULTILINE)


@dataclass
class Texts:
    """A table whose columns c0, c1, … are texts."""

    sql: str
    names: list[str]
    notes: list[str] = field(default_factory=list)
    # The types that its source knows.
    types: dict[str, str] = field(default_factory=dict)
    delimiter: str = ","
    # Finds better words for an error of DuckDB.
    diagnose: Callable[[], None] = lambda: None
    is_csv: bool = False
    # The columns in which the source has digits as text, although it could store numbers.
    strings: set[str] = field(default_factory=set)


def scan(files: Sequence[Path], width: int, delimiter: str = ",") -> str:
    """For files without a header, in UTF-8 and with one kind of line end."""
    return (
        f"read_csv({paths(files)}, auto_detect = false, columns = {text_columns(width)}, "
        f"header = false, delim = {literal(delimiter)}, quote = '\"', escape = '\"', "
        f"new_line = '\\n', max_line_size = {LINE_BYTES_MAX}, buffer_size = {2 * LINE_BYTES_MAX}, "
        "hive_partitioning = false)"
    )


def beginning(file: Path, options: Mapping[str, Any]) -> tuple[str, str]:
    """As `head`, but the options can name the encoding."""
    if not (encoding := options.get("encoding")):
        return head(file)
    try:
        encoding = "utf-8-sig" if codecs.lookup(encoding).name == "utf-8" else encoding
        with opened(file) as stream:
            return io.TextIOWrapper(stream, encoding, "replace").read(1 << 20), encoding
    except (LookupError, UnicodeError):
        raise Refusal(f"{shown(file.name)} cannot be read as {shown(encoding)}") from None


def in_utf8(
    db: Database, file: Path, start: tuple[str, str], write: Callable[[IO[str], IO[str]], None]
) -> Path:
    """A copy that `write` makes. DuckDB needs UTF-8, and one kind of line end."""
    (text, encoding), copy = start, db.new_file("txt")
    # The first letter that tells them apart can come late.
    for attempt in [encoding] + ["cp1252"] * (text.isascii() and encoding == "utf-8-sig"):
        try:
            with opened(file) as stream, copy.open("w", encoding="utf-8") as target:
                write(io.TextIOWrapper(stream, attempt), target)
        except UnicodeError:
            continue
        return copy
    found = encoding.removesuffix("-sig")
    raise Refusal(f"{shown(file.name)} is not all {found}: save it as UTF-8, or set `encoding`")


@dataclass(frozen=True)
class Shape:
    delimiter: str
    # The rows before the first one with data.
    skipped: int
    names: tuple[str, ...]


def first_row(rows: Sequence[Sequence[str]], start: int) -> int:
    """Skips titles of two cells, such as `Saved:,today`, which Excel fills with empty ones."""
    fullest = max(sum(bool(it.strip()) for it in row) for row in rows)

    def is_title(row: Sequence[str]) -> bool:
        is_short = not "".join(row[2:]).strip() and fullest > 3
        return not "".join(row).strip() or (is_short and not is_number(row[0]))

    return next((at for at in range(start, min(len(rows), 20)) if not is_title(rows[at])), start)


def shape_of(text: str, name: str, options: Mapping[str, Any], notes: list[str]) -> Shape:
    header, skip, delimiter = (options.get(it) for it in ("header", "skip", "delimiter"))
    delimiter = "\t" if delimiter in ("\\t", "tab") else delimiter
    if delimiter and (len(delimiter) > 1 or delimiter in '"\r\n'):
        raise Refusal(f"`delimiter` is {shown(delimiter)}: expected one character")
    rest = "".join(io.StringIO(text, newline="").readlines()[skip or 0 :])
    delimiter, width, start, rows = layout(rest, name, header, delimiter or ",;\t|")
    if not width:
        raise Refusal(f"{shown(name)} has no rows")
    if skip is None:
        start = first_row(rows, start) if header is not False else start
        if titles := [row for row in rows[:start] if "".join(row).strip()]:
            title = next(it for it in titles[0] if it.strip())
            notes.append(f"skipped {counted(len(titles), 'row')} above the table: {shown(title)}")
    else:
        start = 0
    first = [it.strip() for it in rows[start]]
    if header is None:
        is_range = len(first) > 2 and first == [str(it) for it in range(len(first))]
        header = is_range or not any(
            is_number(it) and it.lower() not in ("nan", "inf") for it in first
        )
        if not header:
            notes.append("the first row has numbers, so it is data; set `header` if it has names")
    start += skip or 0
    if not header:
        return Shape(delimiter, start, tuple(f"_c{index}" for index in range(width)))
    if twice := [it for it, count in Counter(first).items() if it and count > 1]:
        raise Refusal(f"{shown(name)} has two columns named {shown(twice[0])}: rename one")
    return Shape(delimiter, start + 1, tuple(first))


def check_rows(file: Path, copy: Path, shape: Shape) -> None:
    with copy.open(encoding="utf-8", newline="") as stream:
        reader, line = csv.reader(stream, delimiter=shape.delimiter, strict=True), 0
        try:
            for row in reader:
                if row and len(row) != len(shape.names):
                    found = f"has {counted(len(row), 'cell')}, expected {len(shape.names)}"
                    raise csv.Error(f"it {found}: {shown(shape.delimiter.join(row))}")
                line = reader.line_num
        except csv.Error as error:
            raise Refusal(f"{shown(file.name)}, line {shape.skipped + line + 1}: {error}") from None


def copy_rows(shape: Shape, limit: int | None, source: IO[str], target: IO[str]) -> None:
    """Copies the rows of data. Lines of spaces become empty, because DuckDB refuses them."""
    lines = list[str]()

    def noted() -> Iterator[str]:
        for line in source:
            lines.append(line)
            yield line

    rows = csv.reader(noted(), delimiter=shape.delimiter)
    list(itertools.islice(rows, shape.skipped))
    while limit is None and (block := source.read(1 << 20) + source.readline()):
        if BLANK.search("\n" + block):
            # Only a reader knows whether such a line is inside of quotes.
            source.seek(0)
            target.seek(0)
            target.truncate()
            return copy_rows(shape, sys.maxsize, source, target)
        target.write(block)
    lines.clear()
    for row in rows:
        is_blank = not "".join(row).strip()
        target.write("\n" if is_blank else "".join(lines))
        lines.clear()
        if limit and not is_blank and not (limit := limit - 1):
            return


def read_csv(
    db: Database, files: Sequence[Path], options: Mapping[str, Any], limit: int | None
) -> Texts:
    notes, parts, left = list[str](), list[tuple[Path, Path, Shape]](), limit
    for file in files:
        start = beginning(file, options)
        shape = shape_of(start[0], file.name, options, notes)
        if parts and sorted(shape.names) != sorted(parts[0][2].names):
            other = listed(sorted(set(shape.names) ^ set(parts[0][2].names)))
            both = f"{shown(files[0].name)} and {shown(file.name)}"
            raise Refusal(f"{both} differ in the columns {other}: give all files the same ones")
        if start[1] == "cp1252" and not options.get("encoding"):
            notes.append("the text is not UTF-8, and was read as cp1252; `encoding` names another")
        copy = in_utf8(db, file, start, partial(copy_rows, shape, limit))
        parts.append((file, copy, shape))
        # Only for a sample, so the copy is small.
        if left is not None and (left := left - copy.read_bytes().count(b"\n")) <= 0:
            break
    names, selects = parts[0][2].names, []
    for (delimiter, own), group in itertools.groupby(
        parts, lambda it: (it[2].delimiter, it[2].names)
    ):
        order = range(len(own)) if own == names else map(own.index, names)
        cells = [f"c{index}" for index in order]
        # Spreadsheets leave rows of empty cells.
        filled = f" WHERE coalesce({', '.join(cells)}) IS NOT NULL" if len(cells) > 1 else ""
        columns = ", ".join(f"{cell} AS c{index}" for index, cell in enumerate(cells))
        copies = [copy for _, copy, _ in group]
        selects.append(f"SELECT {columns} FROM {scan(copies, len(own), delimiter)}{filled}")

    def diagnose() -> None:
        for part in parts:
            check_rows(*part)

    sql, notes = f"({' UNION ALL '.join(selects)})", list(dict.fromkeys(notes))
    return Texts(sql, list(names), notes, {}, parts[0][2].delimiter, diagnose, is_csv=True)


def copy_lines(limit: int | None, source: IO[str], target: IO[str]) -> None:
    target.writelines(itertools.islice(source, limit))


def check_json(file: Path, copy: Path, is_lines: bool) -> None:
    with copy.open(encoding="utf-8") as stream:
        for before, text in enumerate(stream if is_lines else [stream.read()]):
            try:
                json.loads(text.rstrip() or "{}")
            except json.JSONDecodeError as error:
                where = f"{shown(file.name)}, line {before + error.lineno}"
                raise Refusal(f"{where} is not valid JSON: {error.msg}") from None


def read_json(
    db: Database, files: Sequence[Path], options: Mapping[str, Any], limit: int | None
) -> Texts:
    """Objects, each in a line or all in one list."""
    selects = []
    for file in files:
        start = beginning(file, options)
        is_lines = bool(re.match(r"\s*\{.*\}[ \t]*[\r\n]", start[0]))
        copy = in_utf8(db, file, start, partial(copy_lines, limit if is_lines else None))
        objects = f"read_json_objects({paths([copy])}, format = 'auto')"
        try:
            (other,) = db.one(f"SELECT min(json) FROM {objects} WHERE json_type(json) <> 'OBJECT'")
        except duckdb.InvalidInputException:
            check_json(file, copy, is_lines)
            raise
        if other is not None:
            raise Refusal(f"{shown(file.name)} has {shown(other)}, expected objects with names")
        selects.append(f"SELECT json FROM {objects}")
    every = f"({' UNION ALL '.join(selects)})"
    first = db.all(f"SELECT unnest(json_keys(json)) FROM (FROM {every} LIMIT 100)")
    others = db.all(f"SELECT DISTINCT unnest(json_keys(json)) FROM {every} ORDER BY 1")
    names = list(dict.fromkeys(name for (name,) in first + others))
    check_width(len(names))
    pointers = [literal("/" + it.replace("~", "~0").replace("/", "~1")) for it in names]
    cells = f"SELECT json_extract_string(json, [{', '.join(pointers)}]) AS cells FROM {every}"
    columns = ", ".join(f"cells[{index + 1}] AS c{index}" for index in range(len(names)))
    values = f"SELECT json_extract(json, [{', '.join(pointers)}]) AS cells FROM {every}"
    tests = [f"""bool_or(regexp_matches(cells[{at + 1}], '^".*\\d'))""" for at in range(len(names))]
    found = db.one(f"SELECT {', '.join(tests)} FROM ({values})") if names else ()
    strings = set(itertools.compress(names, found))
    return Texts(f"(SELECT {columns} FROM ({cells}))", names, strings=strings)
