"""Lists and opens users' data files, and formats input errors. See `table.py` for reading tables."""

from __future__ import annotations

import csv
import gzip
import io
import itertools
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

MAX_COLUMNS = 2000
# Ends the names of an Iceberg table's metadata files.
METADATA_SUFFIX = ".metadata.json"

csv.field_size_limit(1 << 30)


class InputError(Exception):
    """Invalid input, with a one-line message for the user."""


def format_value(value: object, limit: int = 60) -> str:
    """Quotes a user's value for a message, truncating it if necessary."""
    text = str(value)
    return f"`{text[:limit]}…`" if len(text) > limit else f"`{text}`"


def format_list(values: Sequence[object], limit: int = 8) -> str:
    suffix = f" and {len(values) - limit:,} more" if len(values) > limit else ""
    return ", ".join(format_value(value) for value in values[:limit]) + suffix


def format_count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def decode_text(content: bytes, name: str) -> str:
    """Decodes a file in UTF-8, or in UTF-16 if it has that byte order mark."""
    is_utf16 = content[:2] in (b"\xff\xfe", b"\xfe\xff")
    try:
        return content.decode("utf-16" if is_utf16 else "utf-8-sig")
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise InputError(
            f"line {line:,} of {format_value(name)} is not {error.encoding.upper()}: "
            "save the file as UTF-8"
        ) from None


def list_data_files(source: Path) -> list[Path]:
    if not source.exists():
        raise InputError(
            f"{format_value(source, 200)} does not exist: expected a file or a folder of data"
        )

    candidates = [source]
    if source.is_dir():
        candidates = [
            path
            for path in sorted(source.rglob("*"))
            if not any(
                part.startswith((".", "__MACOSX")) for part in path.relative_to(source).parts
            )
        ]

    return [it for it in candidates if it.is_file() and it.stat().st_size]


def detect_format(folder: Path) -> str | None:
    try:
        if (folder / "_delta_log").is_dir():
            return "delta"
        return "iceberg" if any(folder.glob(f"metadata/*{METADATA_SUFFIX}*")) else None
    except OSError:
        # A project may be able to read a folder, but not its parents.
        return None


def find_table(source: Path) -> tuple[str, str] | None:
    """If a folder is a table or a part of one, returns its format and why plain files are wrong."""
    if not source.is_dir():
        return None

    # A partition or `data` is inside its table, and a folder may also hold a table.
    partitions = itertools.takewhile(
        lambda it: it.name == "data" or "=" in it.name, (source, *source.parents)
    )
    subfolders = (it for it in sorted(source.iterdir()) if it.is_dir() and "=" not in it.name)
    for folder in itertools.chain([source], (it.parent for it in partitions), subfolders):
        if table_format := detect_format(folder):
            description = "a Delta table" if table_format == "delta" else "an Iceberg table"
            return table_format, (
                f"{format_value(folder.name)} is {description}, whose plain files can hold deleted and "
                "outdated rows"
            )
    return None


def plain_reading_problem(source: Path) -> str | None:
    """Says why a folder must not be read as plain files, if it is a table or a part of one."""
    if (table := find_table(source)) is None:
        return None
    table_format, reason = table
    return (
        f'{reason}: read its folder in a flow, with format = "{table_format}", '
        'or with format = "files" to get those rows too'
    )


def check_column_count(width: int) -> None:
    if width > MAX_COLUMNS:
        raise InputError(f"the data has more than {MAX_COLUMNS:,} columns: select fewer")


@contextmanager
def open_decompressed(path: Path) -> Iterator[io.BufferedReader | gzip.GzipFile]:
    with path.open("rb") as stream:
        try:
            yield gzip.GzipFile(fileobj=stream) if stream.peek(2)[:2] == b"\x1f\x8b" else stream
        except (EOFError, zlib.error, gzip.BadGzipFile) as error:
            raise InputError(f"{format_value(path.name)} is damaged: {error}") from None
