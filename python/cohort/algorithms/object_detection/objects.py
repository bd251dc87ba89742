"""Reads a channel's images and bounding boxes from SageMaker's formats, Pascal VOC or COCO."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

from ..images.sources import (
    ChannelFiles,
    ClassKey,
    DataError,
    ImageSource,
    merge_class_names,
    parse_class_id,
    parse_json,
    read_text,
)

Corners = tuple[float, float, float, float]
# A box may extend past the edge by this fraction of the image. A larger overhang indicates wrong units.
MAX_OVERHANG = 0.5


class Box(NamedTuple):
    key: ClassKey
    # Left, top, right and bottom, from 0 to 1.
    corners: Corners
    # Marks a crowd or a difficult object, whose detection counts as neither correct nor wrong.
    is_ignored: bool = False


@dataclass
class Example:
    source: ImageSource
    # The image's width and height according to its annotations.
    size: tuple[float, float] | None = None
    boxes: list[Box] = field(default_factory=list)
    # Number of boxes skipped because they have no area inside the image.
    empty: int = 0

    def add(
        self, location: str, key: ClassKey, corners: list[Any], is_ignored: bool = False
    ) -> None:
        """Adds a box. Its corners are in pixels if `size` is set, and otherwise fractions of the image."""
        width, height = self.size or (1, 1)
        sides = (width, height, width, height)
        fractions = [float(value) / side for value, side in zip(corners, sides, strict=True)]
        is_inside = all(-MAX_OVERHANG <= fraction <= 1 + MAX_OVERHANG for fraction in fractions)
        if not is_inside or fractions[2] < fractions[0] or fractions[3] < fractions[1]:
            raise DataError(
                f"{location}: found a box with the corners {corners!r:.80}, expected left, top, right "
                f"and bottom within {width:g}x{height:g}"
            )

        left, top, right, bottom = (min(1.0, max(0.0, fraction)) for fraction in fractions)
        if right > left and bottom > top:
            self.boxes.append(Box(key, (left, top, right, bottom), is_ignored))
        else:
            self.empty += 1


def example_with_size(
    source: ImageSource, width: float | str | None, height: float | str | None
) -> Example:
    size = float(width or 0), float(height or 0)
    if all(0 < side < math.inf for side in size):
        return Example(source, size)

    # Some tools write no size, or 0.
    from ..images.pixels import decode

    return Example(source, decode(source.read(), source.name).size)


def xywh_to_corners(*box: Any) -> list[float]:
    left, top, width, height = map(float, box)
    return [left, top, left + width, top + height]


@contextmanager
def expect_format(location: str, format_name: str) -> Iterator[None]:
    try:
        yield
    except KeyError as error:
        raise DataError(f"{location}: expected {format_name}, but {error} is missing") from None
    except (
        ValueError,
        TypeError,
        LookupError,
        AttributeError,
        OverflowError,
        SyntaxError,
    ) as error:
        raise DataError(f"{location}: expected {format_name}: {error!s:.200}") from None


def parse_mxnet_labels(location: str, source: ImageSource, labels: list[float]) -> Example:
    """Parses MXNet's label layout: header length, object length, the rest of the header, then the objects."""
    header_length, object_length = [*labels, 0][:2]
    is_valid_header = (
        header_length >= 2
        and header_length % 1 == 0
        and object_length >= 5
        and object_length % 1 == 0
    )
    if (
        not is_valid_header
        or len(labels) < header_length
        or (len(labels) - header_length) % object_length
    ):
        raise DataError(
            f"{location}: found the labels {labels[:8]}, expected 2, 5 and then the class and four "
            "corners of each object; run im2rec with --pack-label"
        )

    example = Example(source)
    for offset in range(int(header_length), len(labels), int(object_length)):
        # -1 is padding.
        if labels[offset] != -1:
            is_difficult = object_length > 5 and labels[offset + 5] == 1
            example.add(
                location,
                parse_class_id(labels[offset], location),
                labels[offset + 1 : offset + 5],
                is_difficult,
            )
    return example


def parse_sagemaker_json(location: str, source: ImageSource, entry: dict[str, Any]) -> Example:
    size = entry["image_size"][0]
    example = example_with_size(source, size["width"], size["height"])
    for annotation in entry["annotations"]:
        box = xywh_to_corners(
            annotation["left"], annotation["top"], annotation["width"], annotation["height"]
        )
        example.add(location, parse_class_id(annotation["class_id"], location), box)
    return example


def parse_coco(location: str, files: ChannelFiles, document: dict[str, Any]) -> list[Example]:
    names = {item["id"]: str(item["name"]) for item in document["categories"]}
    examples = {
        item["id"]: example_with_size(
            files.find(item["file_name"], location), item.get("width"), item.get("height")
        )
        for item in document["images"]
    }

    for annotation in document["annotations"]:
        image = annotation["image_id"]
        category = annotation["category_id"]
        if image not in examples or category not in names:
            raise DataError(
                f"{location}: the image {image!r} or the category {category!r} is not listed"
            )
        examples[image].add(
            location,
            names[category],
            xywh_to_corners(*annotation["bbox"]),
            bool(annotation.get("iscrowd")),
        )
    return list(examples.values())


def parse_voc(path: Path, files: ChannelFiles, by_stem: dict[str, list[Path]]) -> Example:
    root = ElementTree.parse(path).getroot()
    if root.tag != "annotation":
        raise ValueError(f"found <{root.tag}> instead of <annotation>")

    # `filename` is often stale, so prefer an image with the same stem as the XML file.
    matches = by_stem.get(path.stem, [])
    matches = [item for item in matches if item.parent.name == path.parent.name] or matches
    filename = root.findtext("filename") or path.stem
    source = files.source(matches[0]) if len(matches) == 1 else files.find(filename, path.name)

    example = example_with_size(source, root.findtext("size/width"), root.findtext("size/height"))
    for element in root.findall("object"):
        fields = {
            it.tag: (it.text or "").strip() for it in (*element, *element.findall("bndbox/*"))
        }
        box = [fields[name] for name in ("xmin", "ymin", "xmax", "ymax")]
        example.add(path.name, fields["name"], box, fields.get("difficult") == "1")
    return example


def read(files: ChannelFiles, names: dict[int, str]) -> list[Example]:
    """Reads the first annotation format found in the channel, and records class names in `names`."""
    if examples := [parse_mxnet_labels(*row) for row in files.rows()]:
        return examples

    for location, source, entry, metadata in files.read_manifests():
        with expect_format(location, "a label with image_size and annotations"):
            examples.append(parse_sagemaker_json(location, source, entry))
            merge_class_names(names, metadata.get("class-map", {}), location)

    for path in [] if examples else files.ending(".json"):
        entry = parse_json(read_text(path), path.name)
        if isinstance(entry, dict) and "images" in entry:
            with expect_format(path.name, "COCO's annotations"):
                examples += parse_coco(path.name, files, entry)
            continue
        with expect_format(path.name, "SageMaker's or COCO's annotations"):
            examples.append(
                parse_sagemaker_json(path.name, files.find(entry["file"], path.name), entry)
            )
            names.update(
                {int(it["class_id"]): str(it["name"]) for it in entry.get("categories", [])}
            )

    by_stem: dict[str, list[Path]] = {}
    for path in files.images:
        by_stem.setdefault(path.stem, []).append(path)
    for path in [] if examples else files.ending(".xml"):
        with expect_format(path.name, "Pascal VOC"):
            examples.append(parse_voc(path, files, by_stem))

    if not examples:
        raise DataError(
            f"channel {files.name}: found {len(files.images)} images and no annotations, expected "
            "Pascal VOC, COCO, SageMaker's JSON, a .lst file, an augmented manifest or RecordIO"
        )
    return examples
