"""Finds an input channel's images in directories, .lst files, manifests and MXNet RecordIO files."""

from __future__ import annotations

import json
import math
import re
import struct
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

from ...files import InputError, decode_text
from ...gathered import ManifestChannel
from ..dataset_files import select_split
from ..job import Channel

IMAGE_SUFFIXES = (".jpg", ".jpeg", ".png", ".bmp", ".gif", ".tif", ".tiff", ".webp")
MANIFEST_SUFFIXES = (".manifest", ".jsonl", ".jsonlines")
METADATA_SUFFIX = "-metadata"
RECORDIO_MAGIC = struct.pack("<I", 0xCED7230A)
# The label count, the single label if that count is 0, and two IDs.
RECORD_HEADER = struct.Struct("<IfQQ")
MAX_CLASSES = 100_000

# A class ID or a class name.
ClassKey = int | str


class DataError(InputError):
    """A problem with the user's data or settings, described in one line."""


@dataclass(frozen=True)
class ImageSource:
    """The location of an image's bytes."""

    # The name shown in messages.
    name: str
    path: Path
    # The record's byte offset, for an image inside a RecordIO file.
    offset: int | None = None

    def read(self) -> bytes:
        if self.offset is None:
            return self.path.read_bytes()
        with self.path.open("rb") as file:
            file.seek(self.offset)
            return read_record(file, self.name)[1]


def read_record(file: BinaryIO, location: str) -> tuple[list[float], bytes]:
    """Returns the labels and the image bytes of the next RecordIO record."""
    parts = []
    while True:
        head = file.read(8)
        if not RECORDIO_MAGIC.startswith(head[:4]):
            raise DataError(
                f"{location}: this is not a RecordIO record; write the file with im2rec"
            )
        flag, length = divmod(int.from_bytes(head[4:], "little"), 1 << 29)
        parts.append(file.read(length))
        if len(head) < 8 or len(parts[-1]) < length:
            raise DataError(f"{location}: the file is truncated in this record; copy it again")
        file.read(-length % 4)
        # The writer splits a record wherever it contains the magic number. Flag 0 marks an unsplit record, and 3
        # the last part.
        if flag in (0, 3):
            break

    content = RECORDIO_MAGIC.join(parts)
    count, label, _, _ = RECORD_HEADER.unpack_from(content.ljust(RECORD_HEADER.size))
    start = RECORD_HEADER.size + 4 * count
    if start >= len(content):
        raise DataError(f"{location}: expected labels and an image; write the file with im2rec")
    labels = (
        list(struct.unpack_from(f"<{count}f", content, RECORD_HEADER.size)) if count else [label]
    )
    return labels, content[start:]


class ChannelFiles:
    """The files of a channel such as `train`, and of its companion `train_lst` or `train_annotation`."""

    def __init__(self, channels: Mapping[str, Channel], name: str, annotation_suffix: str) -> None:
        self.name = name
        self.channel = channels[name]
        # Set if the channel consists of a manifest and the files that it lists.
        self.gathered = ManifestChannel.find(self.channel.folder)
        channel_files = [self.gathered.manifest] if self.gathered else self.channel.all_files()
        companion = channels.get(f"{name}_{annotation_suffix}")
        annotation_channel_files = companion.all_files() if companion else []

        # Annotations come from the companion channel if there is one.
        self.notes = annotation_channel_files or channel_files
        self.notes_folder = (
            companion.folder if companion and annotation_channel_files else self.channel.folder
        )
        recordio_files = [] if annotation_channel_files else [*filter(is_recordio, channel_files)]
        self.recordio_files = self.in_split(recordio_files, self.channel.folder, is_per_image=False)
        # The images of all splits, since an annotation may refer to any folder.
        self.images = [path for path in channel_files if path.suffix.lower() in IMAGE_SUFFIXES]
        self.paths = {self.relative(path): path for path in channel_files}
        self.by_name: dict[str, list[Path]] = {}
        for path in self.images:
            self.by_name.setdefault(path.name, []).append(path)

    def relative(self, path: Path) -> str:
        return path.relative_to(self.channel.folder).as_posix()

    def source(self, path: Path) -> ImageSource:
        return ImageSource(f"{self.name}/{self.relative(path)}", path)

    def ending(self, *suffixes: str) -> list[Path]:
        """Returns the annotation files of the channel's split that have one of `suffixes`."""
        paths = [path for path in self.notes if path.suffix.lower() in suffixes]
        image_stems = {path.stem for path in self.images}
        is_per_image = 2 * sum(path.stem in image_stems for path in paths) > len(paths)
        return self.in_split(paths, self.notes_folder, is_per_image)

    def split_images(self) -> list[Path]:
        """Returns the images of the channel's split, for channels in which no annotation lists them."""
        return self.in_split(self.images, self.channel.folder, is_per_image=True)

    def in_split(self, paths: list[Path], folder: Path, is_per_image: bool) -> list[Path]:
        if not self.channel.selects_files or len(paths) < 2:
            return paths
        return select_split(self.name, folder, paths, is_per_image)

    def find(self, reference: str, location: str) -> ImageSource:
        """Resolves an image path from an annotation, which often refers to another machine or to S3."""
        if self.gathered and reference in self.gathered.files:
            uri = self.gathered.uri(reference)
            file = self.gathered.path(reference)
            if file is None:
                raise DataError(f"{location}: there is no file {uri[:300]}")
            return ImageSource(uri, file)

        parts = reference.strip().replace("\\", "/").split("/")
        for start in range(len(parts)):
            if path := self.paths.get("/".join(parts[start:])):
                return self.source(path)

        matches = self.by_name.get(parts[-1], [])
        # Compare the parent directory too, so that `cats/1.jpg` does not match `dogs/1.jpg`.
        matches = [path for path in matches if len(parts) == 1 or path.parent.name == parts[-2]]
        if len(matches) == 1:
            return self.source(matches[0])

        problem = f"{len(matches)} images named" if matches else "no image"
        raise DataError(
            f"{location}: the channel {self.name} has {problem} {reference.strip()[:200]!r}"
        )

    def rows(self) -> Iterator[tuple[str, ImageSource, list[float]]]:
        """Yields (location, image, labels) from RecordIO files, or else from .lst files."""
        for path in self.recordio_files:
            with path.open("rb") as file:
                number = 0
                while file.peek(1):
                    number += 1
                    source = ImageSource(f"{path.name}, record {number}", path, file.tell())
                    yield source.name, source, read_record(file, source.name)[0]

        for location, line in read_lines([] if self.recordio_files else self.ending(".lst")):
            cells = line.strip().split("\t")
            try:
                if len(cells) < 3:
                    raise ValueError
                labels = [float(cell) for cell in cells[1:-1]]
            except ValueError:
                expected = "a number, labels and a path, separated by tabs"
                raise DataError(f"{location}: found {line[:80]!r}, expected {expected}") from None
            yield location, self.find(cells[-1], location), labels

    def read_manifests(self) -> Iterator[tuple[str, ImageSource, Any, dict[str, Any]]]:
        """Yields (location, image, label, label metadata) from augmented manifests.

        Lines without a label are skipped, and reported in the log.
        """
        attribute_names = [
            it.strip()
            for it in content_type_parameter(self.channel.content_type, "attributes").split(",")
        ]
        paths = self.notes if self.gathered else self.ending(*MANIFEST_SUFFIXES)
        entries = [(location, parse_json(line, location)) for location, line in read_lines(paths)]
        # In a labeling job's output, the other attributes of an unlabelled line are not labels.
        has_label_metadata = any(isinstance(it, dict) and label_names(it) for _, it in entries)

        skipped_lines = []
        for location, entry in entries:
            keys = list(entry) if isinstance(entry, dict) else []
            images = [key for key in keys if key in ("source-ref", "image-ref")]
            labels = [
                key for key in keys if key not in images and not key.endswith(METADATA_SUFFIX)
            ]
            labels = label_names(entry) if has_label_metadata and keys else labels
            if len(attribute_names) == 2:
                images = [key for key in keys if key == attribute_names[0]]
                labels = attribute_names[1:]
            if len(images) != 1 or len(labels) > 1:
                raise DataError(
                    f"{location}: found the attributes {keys[:10]}, expected source-ref and one label; "
                    "specify them in the content type: application/jsonlines;attributes=IMAGE,LABEL"
                )

            metadata = entry.get(labels[0] + METADATA_SUFFIX) if labels else None
            if reason := failure_reason(metadata):
                skipped_lines.append(f"{location}: its labeling has failed ({reason[:80]})")
            elif not labels or entry.get(labels[0]) is None:
                label = " ".join(["label", *map(repr, labels)])
                skipped_lines.append(f"{location} has no {label}, only the attributes {keys[:10]}")
            else:
                source = self.find(str(entry[images[0]]), location)
                yield (
                    location,
                    source,
                    entry[labels[0]],
                    metadata if isinstance(metadata, dict) else {},
                )

        if skipped_lines and len(skipped_lines) == len(entries):
            raise DataError(f"channel {self.name}: no line has a label: {skipped_lines[0]}")
        if skipped_lines:
            print(
                f"channel {self.name}: {len(skipped_lines)} of {len(entries)} lines are skipped, "
                f"the first: {skipped_lines[0]}",
                flush=True,
            )


def label_names(entry: dict[str, Any]) -> list[str]:
    """Returns the attributes that a labeling job wrote or failed to write."""
    metadata_by_label = {
        key[: -len(METADATA_SUFFIX)]: it
        for key, it in entry.items()
        if key.endswith(METADATA_SUFFIX)
    }
    return [
        name
        for name, metadata in metadata_by_label.items()
        if name in entry or failure_reason(metadata)
    ]


def failure_reason(metadata: object) -> str:
    return str(metadata.get("failure-reason") or "") if isinstance(metadata, dict) else ""


def merge_class_names(names: dict[int, str], new_names: Mapping[Any, Any], location: str) -> None:
    """Merges into `names` and rejects conflicts, since two labeling jobs may use one ID for different classes."""
    for key, name in new_names.items():
        number = parse_class_id(key, location)
        if names.setdefault(number, str(name)) != str(name):
            raise DataError(
                f"{location}: the class {number} is {name!r:.40} here, but {names[number]!r:.40} in an "
                "earlier line or channel; label all data with the same list of classes"
            )


def is_recordio(path: Path) -> bool:
    if path.suffix.lower() in IMAGE_SUFFIXES:
        return False
    with path.open("rb") as file:
        return path.suffix == ".rec" or file.read(4) == RECORDIO_MAGIC


def content_type_parameter(content_type: str, name: str) -> str:
    """Returns the value of a content type parameter, or an empty string."""
    pairs = (part.partition("=") for part in content_type.split(";")[1:])
    return next((value.strip() for key, _, value in pairs if key.strip() == name), "")


def read_text(path: Path) -> str:
    return decode_text(path.read_bytes(), path.name)


def read_lines(paths: Iterable[Path]) -> Iterator[tuple[str, str]]:
    for path in paths:
        for number, line in enumerate(re.split(r"\r\n?|\n", read_text(path)), 1):
            if line.strip():
                yield f"{path.name}, line {number}", line


def parse_json(text: str, location: str) -> Any:
    try:
        return json.loads(text)
    except (ValueError, RecursionError) as error:
        raise DataError(f"{location}: this is not JSON: {error}") from None


def parse_class_id(value: Any, location: str) -> int:
    try:
        number = float(value)
    except (TypeError, ValueError, OverflowError):
        number = math.nan
    if not (number.is_integer() and 0 <= number < MAX_CLASSES):
        expected = f"a whole number from 0 to {MAX_CLASSES - 1}"
        raise DataError(f"{location}: found the class {value!r:.40}, expected {expected}")
    return int(number)


class ClassIndex:
    """Assigns an index to each training class. Numeric classes keep their IDs."""

    def __init__(
        self, keys: Iterable[ClassKey], names: Mapping[int, str], count: int | None
    ) -> None:
        """Builds the index. `names` holds any known names of numeric classes, and `count` is `num_classes`."""
        unique_keys = set(keys)
        numbers = [key for key in unique_keys if isinstance(key, int)]
        self.numbers: dict[ClassKey, int]
        if numbers:
            count = count or max(numbers) + 1
            self.names = [names.get(number, str(number)) for number in range(count)]
            self.numbers = {number: number for number in range(count)}
            return

        class_names = sorted(map(str, unique_keys))
        self.names = sorted(
            class_names, key=lambda text: int(text) if text.isdecimal() else math.inf
        )
        self.numbers = {name: number for number, name in enumerate(self.names)}
        if count not in (None, len(class_names)):
            raise DataError(
                f"num_classes is {count}, but the channel train has {len(class_names)} classes "
                f"({self.listed()}); remove num_classes"
            )

    def listed(self) -> str:
        keys = [f"{key!r:.40}" for key in self.numbers]
        return ", ".join(keys if len(keys) <= 6 else [*keys[:4], "…", keys[-1]])

    def number(self, key: ClassKey, source: ImageSource) -> int:
        if key not in self.numbers:
            raise DataError(
                f"{source.name}: found the class {key!r:.40}, expected one of {self.listed()}; "
                "the classes come from num_classes, or from the channel train"
            )
        return self.numbers[key]
