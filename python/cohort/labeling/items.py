"""Reads a labeling job's items from a manifest, a folder or a text file."""

import dataclasses
import itertools
import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from .. import table
from ..files import InputError, format_list, format_value
from ..gathered import ManifestChannel
from .task import Item

MAX_ITEMS = 100_000
MAX_TEXT_CHARS = 100_000
MAX_FILE_BYTES = 512 << 20
SUFFIXES = {
    "text": (".txt",),
    "image": (".jpg", ".jpeg", ".png", ".bmp", ".gif", ".tif", ".tiff", ".webp"),
    "video": (".mp4", ".m4v", ".mov", ".webm", ".ogv"),
}


def read(task_kind: str, path: Path, uri: str) -> list[Item]:
    """Reads and numbers all items. `path` is the local copy of the channel at `uri`."""
    media_type = task_kind.partition("-")[0]
    manifest_channel = ManifestChannel.find(path)
    if manifest_channel:
        item_stream = items_from_manifest(media_type, manifest_channel.manifest, manifest_channel)
    elif path.is_dir():
        item_stream = items_from_folder(media_type, path, uri)
    elif media_type == "text" and uri.lower().endswith(".txt"):
        item_stream = (
            text_item({"source": text}, text, location) for location, text in non_blank_lines(path)
        )
    else:
        item_stream = items_from_manifest(media_type, path, None)

    items = list(itertools.islice(item_stream, MAX_ITEMS + 1))
    if not items:
        raise InputError(f"{format_value(uri, 300)} is empty: there is nothing to label")
    if len(items) > MAX_ITEMS:
        raise InputError(f"found more than {MAX_ITEMS:,} items: split them across several jobs")
    return [dataclasses.replace(item, index=index) for index, item in enumerate(items)]


def read_text(path: Path, max_bytes: int) -> str:
    with table.open_as_utf8(path, print) as stream:
        data = stream.read(max_bytes + 1)
    if len(data) > max_bytes:
        raise InputError(f"{format_value(path.name)} has more than {max_bytes:,} bytes: split it")

    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise InputError(f"line {line:,} of {format_value(path.name)} is not UTF-8") from None

    if "\0" in text:
        raise InputError(f"{format_value(path.name)} is binary: expected text in UTF-8")
    return text


def non_blank_lines(path: Path) -> Iterator[tuple[str, str]]:
    """Yields (location, line) for each non-blank line."""
    # `splitlines` would also split at characters that JSON allows inside a string.
    text = read_text(path, MAX_FILE_BYTES).replace("\r\n", "\n").replace("\r", "\n")
    for number, line in enumerate(text.split("\n"), 1):
        if line.strip():
            yield f"line {number:,} of {format_value(path.name)}", line


def text_item(line: dict[str, Any], text: str, location: str) -> Item:
    if len(text) > MAX_TEXT_CHARS:
        raise InputError(
            f"{location} has {len(text):,} characters, expected at most {MAX_TEXT_CHARS:,}"
        )
    if any("\ud800" <= char <= "\udfff" or char == "\0" for char in set(text)):
        raise InputError(f"{location} contains a null character or half of a surrogate pair")
    # `read` replaces the placeholder index 0.
    return Item(0, line, text=text)


def file_item(media_type: str, line: dict[str, Any], path: Path, location: str) -> Item:
    if media_type == "text":
        # A UTF-8 character has at most 4 bytes.
        return text_item(line, read_text(path, 4 * MAX_TEXT_CHARS), location)
    if path.suffix.lower() not in SUFFIXES[media_type]:
        expected = ", ".join(SUFFIXES[media_type])
        raise InputError(f"{location}: found {format_value(path.name)}, expected one of {expected}")
    return Item(0, line, path=path)


def items_from_folder(media_type: str, folder: Path, uri: str) -> Iterator[Item]:
    def is_hidden(name: str) -> bool:
        return name.startswith(".") or name == "__MACOSX"

    def raise_walk_error(error: OSError) -> None:
        raise error

    paths = []
    visited = set()
    for root, folders, names in os.walk(folder, onerror=raise_walk_error, followlinks=True):
        # Guard against symlink cycles.
        is_new = os.path.realpath(root) not in visited
        visited.add(os.path.realpath(root))
        folders[:] = sorted(name for name in folders if is_new and not is_hidden(name))
        paths += [Path(root, name) for name in names if is_new and not is_hidden(name)]

    unsupported_files = sorted(
        path.name for path in paths if path.suffix.lower() not in SUFFIXES[media_type]
    )
    extensions = ", ".join(SUFFIXES[media_type])
    if unsupported_files and len(unsupported_files) == len(paths):
        raise InputError(
            f"{format_value(uri, 300)} has no file that ends with {extensions}, only {format_list(unsupported_files, 3)}; "
            "for a manifest, specify the file itself"
        )
    if unsupported_files:
        print(
            f"skipped because they do not end with {extensions}: {format_list(unsupported_files)}"
        )

    for path in sorted(path for path in paths if path.suffix.lower() in SUFFIXES[media_type]):
        name = path.relative_to(folder).as_posix()
        if not name.isprintable() and any("\udc80" <= char <= "\udcff" for char in name):
            raise InputError(f"the name {name!r} is not UTF-8: rename the file")
        yield file_item(
            media_type, {"source-ref": f"{uri.rstrip('/')}/{name}"}, path, format_value(name)
        )


def items_from_manifest(
    media_type: str, path: Path, manifest_channel: ManifestChannel | None
) -> Iterator[Item]:
    example = (
        '{"source": "A text"}' if media_type == "text" else '{"source-ref": "s3://bucket/key"}'
    )
    for location, text in non_blank_lines(path):
        try:
            line = json.loads(text)
        except (ValueError, RecursionError):
            line = None

        fields = line if isinstance(line, dict) else {}
        source, ref = fields.get("source"), fields.get("source-ref")
        if media_type == "text" and isinstance(source, str):
            yield text_item(line, source, location)
        elif not isinstance(ref, str):
            raise InputError(
                f"{location}: found {format_value(text)}, expected a line such as {example}"
            )
        elif manifest_channel and (file := manifest_channel.path(ref)):
            yield file_item(
                media_type, line | {"source-ref": manifest_channel.uri(ref)}, file, location
            )
        else:
            raise InputError(f"{location}: there is no file {format_value(ref, 300)}")
