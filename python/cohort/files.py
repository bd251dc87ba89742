"""Lists and opens users' data files, and formats input errors. See `table.py` for reading tables."""

from __future__ import annotations

import csv
import gzip
import io
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

MAX_COLUMNS = 2000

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
