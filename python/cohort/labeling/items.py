"""Reads the items of a labeling job from a manifest, a folder or a file of texts."""

import dataclasses
import itertools
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from .. import table
from ..files import Refusal, listed, shown
from ..gathered import Gathered
from .task import Item

ITEMS_MAX = 100_000
TEXT_CHARS_MAX = 100_000
FILE_BYTES_MAX = 512 << 20
SUFFIXES = {
    "text": (".txt",),
    "image": (".jpg", ".jpeg", ".png", ".bmp", ".gif", ".tif", ".tiff", ".webp"),
    "video": (".mp4", ".m4v", ".mov", ".webm", ".ogv"),
}


def read(kind: str, path: Path, uri: str) -> list[Item]:
    """`path`: the channel whose address is `uri`."""
    medium = kind.partition("-")[0]
    gathered = Gathered.find(path)
    if gathered:
        found = of_manifest(medium, gathered.manifest, gathered)
    elif path.is_dir():
        found = of_folder(medium, path, uri)
    elif medium == "text" and uri.lower().endswith(".txt"):
        found = (of_text({"source": text}, text, place) for place, text in lines(path))
    else:
        found = of_manifest(medium, path, None)
    items = list(itertools.islice(found, ITEMS_MAX + 1))
    if not items:
        raise Refusal(f"{shown(uri, 300)} is empty: there is nothing to label")
    if len(items) > ITEMS_MAX:
        raise Refusal(f"found more than {ITEMS_MAX:,} items: divide them among several jobs")
    return [dataclasses.replace(item, index=index) for index, item in enumerate(items)]


def text_of(path: Path, bytes_max: int) -> str:
    with table.in_utf8(path, print) as stream:
        data = stream.read(bytes_max + 1)
    if len(data) > bytes_max:
        raise Refusal(f"{shown(path.name)} has more than {bytes_max:,} bytes: divide it")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise Refusal(f"line {line:,} of {shown(path.name)} is not UTF-8") from None
    if "\0" in text:
        raise Refusal(f"{shown(path.name)} is binary: expected text in UTF-8")
    return text


def lines(path: Path) -> Iterator[tuple[str, str]]:
    """The lines that are not blank, and their places."""
    # `splitlines` would also divide a text at characters that JSON allows in a string.
    text = text_of(path, FILE_BYTES_MAX).replace("\r\n", "\n").replace("\r", "\n")
    for number, line in enumerate(text.split("\n"), 1):
        if line.strip():
            yield f"line {number:,} of {shown(path.name)}", line


def of_text(line: dict[str, Any], text: str, place: str) -> Item:
    if len(text) > TEXT_CHARS_MAX:
        raise Refusal(f"{place} has {len(text):,} characters, expected at most {TEXT_CHARS_MAX:,}")
    if any("\ud800" <= letter <= "\udfff" or letter == "\0" for letter in set(text)):
        raise Refusal(f"{place} contains a null character or half of a surrogate pair")
    return Item(0, line, text=text)


def of_file(medium: str, line: dict[str, Any], path: Path, place: str) -> Item:
    if medium == "text":
        return of_text(line, text_of(path, 4 * TEXT_CHARS_MAX), place)
    if path.suffix.lower() not in SUFFIXES[medium]:
        expected = ", ".join(SUFFIXES[medium])
        raise Refusal(f"{place}: found {shown(path.name)}, expected one of {expected}")
    return Item(0, line, path=path)


def of_folder(medium: str, folder: Path, uri: str) -> Iterator[Item]:
    def is_hidden(name: str) -> bool:
        return name.startswith(".") or name == "__MACOSX"

    def unreadable(error: OSError) -> None:
        raise error

    paths, seen = [], set()
    for root, folders, names in os.walk(folder, onerror=unreadable, followlinks=True):
        # Links can lead in a circle.
        is_new = os.path.realpath(root) not in seen
        seen.add(os.path.realpath(root))
        folders[:] = sorted(name for name in folders if is_new and not is_hidden(name))
        paths += [Path(root, name) for name in names if is_new and not is_hidden(name)]
    others = sorted(path.name for path in paths if path.suffix.lower() not in SUFFIXES[medium])
    endings = ", ".join(SUFFIXES[medium])
    if others and len(others) == len(paths):
        raise Refusal(
            f"{shown(uri, 300)} has no file that ends with {endings}, only {listed(others, 3)}; "
            "for a manifest, name the file"
        )
    if others:
        print(f"left out, because they do not end with {endings}: {listed(others)}")
    for path in sorted(path for path in paths if path.suffix.lower() in SUFFIXES[medium]):
        name = path.relative_to(folder).as_posix()
        if not name.isprintable() and any("\udc80" <= letter <= "\udcff" for letter in name):
            raise Refusal(f"the name {name!r} is not UTF-8: rename the file")
        yield of_file(medium, {"source-ref": f"{uri.rstrip('/')}/{name}"}, path, shown(name))


def of_manifest(medium: str, path: Path, gathered: Gathered | None) -> Iterator[Item]:
    example = '{"source": "A text"}' if medium == "text" else '{"source-ref": "s3://bucket/key"}'
    for place, text in lines(path):
        try:
            line = json.loads(text)
        except (ValueError, RecursionError):
            line = None
        fields = line if isinstance(line, dict) else {}
        source, ref = fields.get("source"), fields.get("source-ref")
        if medium == "text" and isinstance(source, str):
            yield of_text(line, source, place)
        elif not isinstance(ref, str):
            raise Refusal(f"{place}: found {shown(text)}, expected a line such as {example}")
        elif gathered and (file := gathered.path(ref)):
            yield of_file(medium, line | {"source-ref": gathered.uri(ref)}, file, place)
        else:
            raise Refusal(f"{place}: there is no file {shown(ref, 300)}")
