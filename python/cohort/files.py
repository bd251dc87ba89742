"""Lists and opens users' files, and has words for what is wrong with them. `table.py` reads tables."""

from __future__ import annotations

import csv
import gzip
import io
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

MOST_COLUMNS = 2000

csv.field_size_limit(1 << 30)


class Refusal(Exception):
    """Bad input. The message is one line for the user."""


def shown(value: object, limit: int = 60) -> str:
    """A user's value inside a message."""
    text = str(value)
    return f"`{text[:limit]}…`" if len(text) > limit else f"`{text}`"


def listed(values: Sequence[object], limit: int = 8) -> str:
    more = f" and {len(values) - limit:,} more" if len(values) > limit else ""
    return ", ".join(shown(value) for value in values[:limit]) + more


def counted(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def files_in(source: Path) -> list[Path]:
    if not source.exists():
        raise Refusal(f"{shown(source, 200)} does not exist: expected a file or a folder of data")
    found = [source]
    if source.is_dir():
        found = [
            path
            for path in sorted(source.rglob("*"))
            if not any(
                part.startswith((".", "__MACOSX")) for part in path.relative_to(source).parts
            )
        ]
    return [it for it in found if it.is_file() and it.stat().st_size]


def check_width(width: int) -> None:
    if width > MOST_COLUMNS:
        raise Refusal(f"the data have more than {MOST_COLUMNS:,} columns: select fewer")


@contextmanager
def opened(path: Path) -> Iterator[io.BufferedReader | gzip.GzipFile]:
    with path.open("rb") as stream:
        try:
            yield gzip.GzipFile(fileobj=stream) if stream.peek(2)[:2] == b"\x1f\x8b" else stream
        except (EOFError, zlib.error, gzip.BadGzipFile) as error:
            raise Refusal(f"{shown(path.name)} is damaged: {error}") from None
