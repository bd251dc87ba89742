"""The images of a channel with their objects, from SageMaker's formats, Pascal VOC and COCO."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

from ..images.sources import (
    BadData,
    Files,
    Key,
    Source,
    class_number,
    name_classes,
    parse_json,
    read_text,
)

Corners = tuple[float, float, float, float]
# A box may reach over the edge by this share of the image. More means that the units are wrong.
OVERHANG_MAX = 0.5


class Box(NamedTuple):
    key: Key
    # Left, top, right and bottom, from 0 to 1.
    corners: Corners
    # A crowd or a difficult object: finding it is neither right nor wrong.
    is_ignored: bool = False


@dataclass
class Example:
    source: Source
    # The width and height in its annotations.
    size: tuple[float, float] | None = None
    boxes: list[Box] = field(default_factory=list)
    # The boxes that were left out because they have no area in the image.
    empty: int = 0

    def add(self, place: str, key: Key, written: list[Any], is_ignored: bool = False) -> None:
        """`written`: corners, in pixels if it has a size."""
        width, height = self.size or (1, 1)
        sides = (width, height, width, height)
        shares = [float(value) / side for value, side in zip(written, sides, strict=True)]
        is_inside = all(-OVERHANG_MAX <= share <= 1 + OVERHANG_MAX for share in shares)
        if not is_inside or shares[2] < shares[0] or shares[3] < shares[1]:
            raise BadData(
                f"{place}: found a box with the corners {written!r:.80}, expected left, top, right "
                f"and bottom within {width:g}x{height:g}"
            )
        left, top, right, bottom = (min(1.0, max(0.0, share)) for share in shares)
        if right > left and bottom > top:
            self.boxes.append(Box(key, (left, top, right, bottom), is_ignored))
        else:
            self.empty += 1


def sized(source: Source, width: Any, height: Any) -> Example:
    size = float(width or 0), float(height or 0)
    if all(0 < side < math.inf for side in size):
        return Example(source, size)
    # Some tools write no size, or 0.
    from ..images.pixels import decode

    return Example(source, decode(source.read(), source.name).size)


def corners(*box: Any) -> list[float]:
    left, top, width, height = map(float, box)
    return [left, top, left + width, top + height]


@contextmanager
def expecting(place: str, kind: str) -> Iterator[None]:
    try:
        yield
    except KeyError as error:
        raise BadData(f"{place}: expected {kind}, but {error} is missing") from None
    except (
        ValueError,
        TypeError,
        LookupError,
        AttributeError,
        OverflowError,
        SyntaxError,
    ) as error:
        raise BadData(f"{place}: expected {kind}: {error!s:.200}") from None


def of_numbers(place: str, source: Source, labels: list[float]) -> Example:
    """MXNet's labels: the lengths of the header and of an object, the header's rest, the objects."""
    start, length = [*labels, 0][:2]
    is_whole = start >= 2 and start % 1 == 0 and length >= 5 and length % 1 == 0
    if not is_whole or len(labels) < start or (len(labels) - start) % length:
        raise BadData(
            f"{place}: found the labels {labels[:8]}, expected 2, 5 and then the class and four "
            "corners of each object; run im2rec with --pack-label"
        )
    example = Example(source)
    for at in range(int(start), len(labels), int(length)):
        # -1 is padding.
        if labels[at] != -1:
            is_difficult = length > 5 and labels[at + 5] == 1
            example.add(
                place, class_number(labels[at], place), labels[at + 1 : at + 5], is_difficult
            )
    return example


def of_sagemaker(place: str, source: Source, entry: Any) -> Example:
    size = entry["image_size"][0]
    example = sized(source, size["width"], size["height"])
    for one in entry["annotations"]:
        box = corners(one["left"], one["top"], one["width"], one["height"])
        example.add(place, class_number(one["class_id"], place), box)
    return example


def of_coco(place: str, files: Files, document: Any) -> list[Example]:
    names = {one["id"]: str(one["name"]) for one in document["categories"]}
    examples = {
        one["id"]: sized(files.find(one["file_name"], place), one.get("width"), one.get("height"))
        for one in document["images"]
    }
    for one in document["annotations"]:
        image, category = one["image_id"], one["category_id"]
        if image not in examples or category not in names:
            raise BadData(
                f"{place}: the image {image!r} or the category {category!r} is not listed"
            )
        examples[image].add(place, names[category], corners(*one["bbox"]), bool(one.get("iscrowd")))
    return list(examples.values())


def of_voc(path: Path, files: Files, by_stem: dict[str, list[Path]]) -> Example:
    root = ElementTree.parse(path).getroot()
    if root.tag != "annotation":
        raise ValueError(f"found <{root.tag}> instead of <annotation>")
    # `filename` is often out of date, so an image with the name of the file comes first.
    same = by_stem.get(path.stem, [])
    same = [one for one in same if one.parent.name == path.parent.name] or same
    written = root.findtext("filename") or path.stem
    source = files.source(same[0]) if len(same) == 1 else files.find(written, path.name)
    example = sized(source, root.findtext("size/width"), root.findtext("size/height"))
    for one in root.findall("object"):
        fields = {it.tag: (it.text or "").strip() for it in (*one, *one.findall("bndbox/*"))}
        box = [fields[name] for name in ("xmin", "ymin", "xmax", "ymax")]
        example.add(path.name, fields["name"], box, fields.get("difficult") == "1")
    return example


def read(files: Files, names: dict[int, str]) -> list[Example]:
    """Takes the first format that the channel has. Adds the names of numbered classes to `names`."""
    if found := [of_numbers(*row) for row in files.rows()]:
        return found
    for place, source, entry, about in files.manifests():
        with expecting(place, "a label with image_size and annotations"):
            found.append(of_sagemaker(place, source, entry))
            name_classes(names, about.get("class-map", {}), place)
    for path in [] if found else files.ending(".json"):
        entry = parse_json(read_text(path), path.name)
        if isinstance(entry, dict) and "images" in entry:
            with expecting(path.name, "COCO's annotations"):
                found += of_coco(path.name, files, entry)
            continue
        with expecting(path.name, "SageMaker's or COCO's annotations"):
            found.append(of_sagemaker(path.name, files.find(entry["file"], path.name), entry))
            names.update(
                {int(it["class_id"]): str(it["name"]) for it in entry.get("categories", [])}
            )
    by_stem: dict[str, list[Path]] = {}
    for path in files.images:
        by_stem.setdefault(path.stem, []).append(path)
    for path in [] if found else files.ending(".xml"):
        with expecting(path.name, "Pascal VOC"):
            found.append(of_voc(path, files, by_stem))
    if not found:
        raise BadData(
            f"channel {files.name}: found {len(files.images)} images and no annotations, expected "
            "Pascal VOC, COCO, SageMaker's JSON, a .lst file, an augmented manifest or RecordIO"
        )
    return found
