"""Finds the images of a channel: in files, in lists, in manifests and in MXNet's RecordIO."""

from __future__ import annotations

import json
import math
import re
import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ...files import Refusal
from ...gathered import Gathered
from ..job import Channel

SUFFIXES = (".jpg", ".jpeg", ".png", ".bmp", ".gif", ".tif", ".tiff", ".webp")
MANIFESTS = (".manifest", ".jsonl", ".jsonlines")
METADATA = "-metadata"
MAGIC = struct.pack("<I", 0xCED7230A)
# The number of labels, the only label if that is 0, and two ids.
HEADER = struct.Struct("<IfQQ")
CLASSES_MAX = 100_000

# A class, by its number or by its name.
Key = int | str


class BadData(Refusal):
    """What is wrong with the data or the settings, in one line for their owner."""


@dataclass(frozen=True)
class Source:
    """The file of an image."""

    # For messages.
    name: str
    path: Path
    # In RecordIO: where its record begins.
    offset: int | None = None

    def read(self) -> bytes:
        if self.offset is None:
            return self.path.read_bytes()
        with self.path.open("rb") as file:
            file.seek(self.offset)
            return read_record(file, self.name)[1]


def read_record(file: Any, place: str) -> tuple[list[float], bytes]:
    """The labels and the image of the next record."""
    parts = []
    while True:
        head = file.read(8)
        if not MAGIC.startswith(head[:4]):
            raise BadData(f"{place}: this is no record of RecordIO; write the file with im2rec")
        flag, length = divmod(int.from_bytes(head[4:], "little"), 1 << 29)
        parts.append(file.read(length))
        if len(head) < 8 or len(parts[-1]) < length:
            raise BadData(f"{place}: the file ends inside this record; copy it again")
        file.read(-length % 4)
        # The writer splits a record wherever it contains the magic number.
        if flag in (0, 3):
            break
    content = MAGIC.join(parts)
    count, label, _, _ = HEADER.unpack_from(content.ljust(HEADER.size))
    start = HEADER.size + 4 * count
    if start >= len(content):
        raise BadData(f"{place}: expected labels and an image; write the file with im2rec")
    labels = list(struct.unpack_from(f"<{count}f", content, HEADER.size)) if count else [label]
    return labels, content[start:]


class Files:
    """The files of a channel such as `train`, with those of `train_lst` or `train_annotation`."""

    def __init__(self, channels: Mapping[str, Channel], name: str, beside: str) -> None:
        self.name, self.channel = name, channels[name]
        self.gathered = Gathered.find(self.channel.folder)
        own = [self.gathered.manifest] if self.gathered else self.channel.files()
        others = channels[f"{name}_{beside}"].files() if f"{name}_{beside}" in channels else []
        # Notes come from the other channel if there is one.
        self.notes = others or own
        self.packed = [] if others else [path for path in own if is_recordio(path)]
        self.images = [path for path in own if path.suffix.lower() in SUFFIXES]
        self.paths = {self.relative(path): path for path in own}
        self.by_name: dict[str, list[Path]] = {}
        for path in self.images:
            self.by_name.setdefault(path.name, []).append(path)

    def relative(self, path: Path) -> str:
        return path.relative_to(self.channel.folder).as_posix()

    def source(self, path: Path) -> Source:
        return Source(f"{self.name}/{self.relative(path)}", path)

    def ending(self, *suffixes: str) -> list[Path]:
        return [path for path in self.notes if path.suffix.lower() in suffixes]

    def find(self, written: str, place: str) -> Source:
        """The image that a note names. Notes often have the paths of another machine or of S3."""
        if self.gathered and written in self.gathered.files:
            uri, file = self.gathered.uri(written), self.gathered.path(written)
            if file is None:
                raise BadData(f"{place}: there is no file {uri[:300]}")
            return Source(uri, file)
        parts = written.strip().replace("\\", "/").split("/")
        for start in range(len(parts)):
            if path := self.paths.get("/".join(parts[start:])):
                return self.source(path)
        same = self.by_name.get(parts[-1], [])
        # Without this, `cats/1.jpg` would be taken for `dogs/1.jpg`.
        same = [path for path in same if len(parts) == 1 or path.parent.name == parts[-2]]
        if len(same) == 1:
            return self.source(same[0])
        found = f"{len(same)} images named" if same else "no image"
        raise BadData(f"{place}: the channel {self.name} has {found} {written.strip()[:200]!r}")

    def rows(self) -> Iterator[tuple[str, Source, list[float]]]:
        """The places, images and labels in RecordIO, or else in .lst files."""
        for path in self.packed:
            with path.open("rb") as file:
                number = 0
                while file.peek(1):
                    number += 1
                    source = Source(f"{path.name}, record {number}", path, file.tell())
                    yield source.name, source, read_record(file, source.name)[0]
        for place, line in lines([] if self.packed else self.ending(".lst")):
            cells = line.strip().split("\t")
            try:
                if len(cells) < 3:
                    raise ValueError
                labels = [float(cell) for cell in cells[1:-1]]
            except ValueError:
                expected = "a number, labels and a path, separated by tabs"
                raise BadData(f"{place}: found {line[:80]!r}, expected {expected}") from None
            yield place, self.find(cells[-1], place), labels

    def manifests(self) -> Iterator[tuple[str, Source, Any, dict[str, Any]]]:
        """The places, images, labels and metadata of labels in augmented manifests.

        The log names the lines that have no label.
        """
        named = [it.strip() for it in parameter(self.channel.content_type, "attributes").split(",")]
        paths = self.notes if self.gathered else self.ending(*MANIFESTS)
        entries = [(place, parse_json(line, place)) for place, line in lines(paths)]
        # In a labeling job's output, the other attributes of an unlabelled line are not labels.
        is_described = any(isinstance(it, dict) and label_names(it) for _, it in entries)
        left_out = []
        for place, entry in entries:
            keys = list(entry) if isinstance(entry, dict) else []
            images = [key for key in keys if key in ("source-ref", "image-ref")]
            labels = [key for key in keys if key not in images and not key.endswith(METADATA)]
            labels = label_names(entry) if is_described and keys else labels
            if len(named) == 2:
                images, labels = [key for key in keys if key == named[0]], named[1:]
            if len(images) != 1 or len(labels) > 1:
                raise BadData(
                    f"{place}: found the attributes {keys[:10]}, expected source-ref and one label; "
                    "name them in the content type: application/jsonlines;attributes=IMAGE,LABEL"
                )
            about = entry.get(labels[0] + METADATA) if labels else None
            if reason := failure(about):
                left_out.append(f"{place}: its labeling has failed ({reason[:80]})")
            elif not labels or entry.get(labels[0]) is None:
                label = " ".join(["label", *map(repr, labels)])
                left_out.append(f"{place} has no {label}, only the attributes {keys[:10]}")
            else:
                source = self.find(str(entry[images[0]]), place)
                yield place, source, entry[labels[0]], about if isinstance(about, dict) else {}
        if left_out and len(left_out) == len(entries):
            raise BadData(f"channel {self.name}: no line has a label: {left_out[0]}")
        if left_out:
            print(
                f"channel {self.name}: {len(left_out)} of {len(entries)} lines are left out, "
                f"the first: {left_out[0]}",
                flush=True,
            )


def label_names(entry: dict[str, Any]) -> list[str]:
    """The attributes that a labeling job has written, or has failed to write."""
    described = {key[: -len(METADATA)]: it for key, it in entry.items() if key.endswith(METADATA)}
    return [name for name, about in described.items() if name in entry or failure(about)]


def failure(about: Any) -> str:
    return str(about.get("failure-reason") or "") if isinstance(about, dict) else ""


def name_classes(names: dict[int, str], more: Mapping[Any, Any], place: str) -> None:
    """Adds to `names`. Two labeling jobs can give the same number to different classes."""
    for key, name in more.items():
        number = class_number(key, place)
        if names.setdefault(number, str(name)) != str(name):
            raise BadData(
                f"{place}: the class {number} is {name!r:.40} here, but {names[number]!r:.40} in an "
                "earlier line or channel; label all data with the same list of classes"
            )


def is_recordio(path: Path) -> bool:
    if path.suffix.lower() in SUFFIXES:
        return False
    with path.open("rb") as file:
        return path.suffix == ".rec" or file.read(4) == MAGIC


def parameter(content_type: str, name: str) -> str:
    """The value of a parameter of a content type, or nothing."""
    pairs = (part.partition("=") for part in content_type.split(";")[1:])
    return next((value.strip() for key, _, value in pairs if key.strip() == name), "")


def read_text(path: Path) -> str:
    content = path.read_bytes()
    is_wide = content[:2] in (b"\xff\xfe", b"\xfe\xff")
    return content.decode("utf-16" if is_wide else "utf-8-sig", "replace")


def lines(paths: Iterable[Path]) -> Iterator[tuple[str, str]]:
    for path in paths:
        for number, line in enumerate(re.split(r"\r\n?|\n", read_text(path)), 1):
            if line.strip():
                yield f"{path.name}, line {number}", line


def parse_json(text: str, place: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise BadData(f"{place}: this is not JSON: {error}") from None


def class_number(value: Any, place: str) -> int:
    try:
        number = float(value)
    except (TypeError, ValueError, OverflowError):
        number = math.nan
    if not (number.is_integer() and 0 <= number < CLASSES_MAX):
        expected = f"a whole number from 0 to {CLASSES_MAX - 1}"
        raise BadData(f"{place}: found the class {value!r:.40}, expected {expected}")
    return int(number)


class Classes:
    """Numbers the classes of the training data. Those that have numbers keep them."""

    def __init__(self, keys: Iterable[Key], names: Mapping[int, str], count: int | None) -> None:
        """`names`: those of numbered classes, as far as they are known. `count`: `num_classes`."""
        found = set(keys)
        numbers = [key for key in found if isinstance(key, int)]
        self.numbers: dict[Key, int]
        if numbers:
            count = count or max(numbers) + 1
            self.names = [names.get(number, str(number)) for number in range(count)]
            self.numbers = {number: number for number in range(count)}
            return
        texts = sorted(map(str, found))
        self.names = sorted(texts, key=lambda text: int(text) if text.isdecimal() else math.inf)
        self.numbers = {name: number for number, name in enumerate(self.names)}
        if count not in (None, len(texts)):
            raise BadData(
                f"num_classes is {count}, but the channel train has {len(texts)} classes "
                f"({self.listed()}); leave num_classes out"
            )

    def listed(self) -> str:
        keys = [f"{key!r:.40}" for key in self.numbers]
        return ", ".join(keys if len(keys) <= 6 else [*keys[:4], "…", keys[-1]])

    def number(self, key: Key, source: Source) -> int:
        if key not in self.numbers:
            raise BadData(
                f"{source.name}: found the class {key!r:.40}, expected one of {self.listed()}; "
                "the classes are those of num_classes, or of the channel train"
            )
        return self.numbers[key]
