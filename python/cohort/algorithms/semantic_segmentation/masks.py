"""Reads a channel's images and their segmentation masks."""

from __future__ import annotations

import filecmp
import io
from pathlib import Path
from typing import Any, NamedTuple

import numpy
from PIL import Image

from ..images.sources import (
    ChannelFiles,
    DataError,
    ImageSource,
    merge_class_names,
    parse_json,
    read_text,
)
from ..job import Job

# Pixels with this value are excluded from both the loss and the metrics.
IGNORE_INDEX = 255


class Example(NamedTuple):
    image: ImageSource
    mask: ImageSource
    # A lookup table from pixel value to class, with -1 for invalid values.
    table: Any

    def classes(self) -> Any:
        try:
            values = numpy.asarray(Image.open(io.BytesIO(self.mask.read()), formats=["PNG"]))
        except Exception as error:  # noqa: BLE001
            reason = type(error).__name__
            raise DataError(f"{self.mask.name} is not a readable PNG file ({reason})") from None

        # An RGB or RGBA mask is accepted only if its three colour channels are equal.
        if values.ndim == 3 and (values[..., : values.shape[2] // 3 * 3] != values[..., :1]).any():
            raise DataError(f"{self.mask.name} is a colour image, expected palette or greyscale")
        values = (values[..., 0] if values.ndim == 3 else values).astype(numpy.int32)

        class_ids = self.table[values.clip(max=256)]
        if class_ids.min() < 0:
            value = values.flat[class_ids.argmin()]
            expected = "a class from 0 to 254, or a value in label_map"
            raise DataError(f"{self.mask.name} has the value {value}, expected {expected}")
        return class_ids.astype(numpy.uint8)


def build_class_table(job: Job, name: str) -> Any:
    """Builds the pixel-to-class lookup table. Validation falls back to the training label map."""
    # The extra entry stands for all values above 255, which are invalid.
    table = numpy.full(257, -1, numpy.int16)
    class_by_value = {value: value for value in range(IGNORE_INDEX)}
    if channel := job.channels.get("label_map"):
        paths = {it.name: it for it in channel.files()}
        path = paths.get(f"{name}_label_map.json") or paths.get("train_label_map.json")
        try:
            label_map = parse_json(read_text(path), path.name) if path else {}
            if "map" in label_map:
                class_by_value = {int(value): int(key) for key, value in label_map["map"].items()}
            else:
                scale = int(label_map["scale"])
                class_by_value = {value: value // scale for value in range(0, 256, scale)}
            if not class_by_value or not all(
                0 <= it <= 255 for pair in class_by_value.items() for it in pair
            ):
                raise ValueError
        except (KeyError, ValueError, TypeError, AttributeError):
            expected = 'train_label_map.json with {"scale": 3} or {"map": {"CLASS": VALUE}}'
            raise DataError(f"channel label_map: expected {expected}, up to 255") from None

    table[IGNORE_INDEX], table[[*class_by_value]] = IGNORE_INDEX, [*class_by_value.values()]
    return table


def read(job: Job, name: str, names: dict[int, str]) -> list[Example]:
    """Returns the channel's examples, and records a manifest's class names in `names`."""
    files = ChannelFiles(job.channels, name, "annotation")
    table = build_class_table(job, name)
    examples = []
    for location, image, mask, metadata in files.read_manifests():
        examples.append(Example(image, files.find(str(mask), location), table))
        try:
            color_map = metadata.get("internal-color-map", {}).items()
            merge_class_names(names, {key: it["class-name"] for key, it in color_map}, location)
        except (KeyError, TypeError, AttributeError):
            raise DataError(
                f"{location}: expected a class-name in each entry of internal-color-map"
            ) from None
    if examples:
        return examples

    if not files.images or not (channel := job.channels.get(f"{name}_annotation")):
        expected = f"images, with their masks in the channel {name}_annotation, or a manifest"
        raise DataError(f"channel {name}: expected {expected}")

    masks = {it.relative_to(channel.folder).with_suffix(""): it for it in files.ending(".png")}
    for path in files.split_images():
        stem = Path(files.relative(path)).with_suffix("")
        # Skip masks that ended up here because the prefix `data/train` also matches `data/train_annotation`.
        if (matching_mask := masks.get(Path(*stem.parts[1:]))) and filecmp.cmp(
            matching_mask, path, shallow=False
        ):
            continue
        if stem not in masks:
            raise DataError(f"{files.source(path).name} has no mask {channel.name}/{stem}.png")
        mask = ImageSource(f"{channel.name}/{stem}.png", masks[stem])
        examples.append(Example(files.source(path), mask, table))
    return examples
