"""The images of a channel with their masks, whose pixels are classes."""

from __future__ import annotations

import filecmp
import io
from pathlib import Path
from typing import Any, NamedTuple

import numpy
from PIL import Image

from ..images.sources import BadData, Files, Source, name_classes, parse_json, read_text
from ..job import Job

# Pixels that count neither for training nor for the metrics.
IGNORED = 255


class Example(NamedTuple):
    image: Source
    mask: Source
    # The class of each value of a pixel, or -1.
    table: Any

    def classes(self) -> Any:
        try:
            values = numpy.asarray(Image.open(io.BytesIO(self.mask.read()), formats=["PNG"]))
        except Exception as error:  # noqa: BLE001
            why = type(error).__name__
            raise BadData(f"{self.mask.name} is no readable PNG file ({why})") from None
        if values.ndim == 3 and (values[..., : values.shape[2] // 3 * 3] != values[..., :1]).any():
            raise BadData(f"{self.mask.name} has colours, expected a palette or shades of grey")
        values = (values[..., 0] if values.ndim == 3 else values).astype(numpy.int32)
        found = self.table[values.clip(max=256)]
        if found.min() < 0:
            value, expected = values.flat[found.argmin()], "a class from 0 to 254, or of label_map"
            raise BadData(f"{self.mask.name} has the value {value}, expected {expected}")
        return found.astype(numpy.uint8)


def table_of(job: Job, name: str) -> Any:
    """Without a label map of its own, validation has that of train."""
    table, values = numpy.full(257, -1, numpy.int16), {at: at for at in range(IGNORED)}
    if channel := job.channels.get("label_map"):
        paths = {it.name: it for it in channel.files()}
        path = paths.get(f"{name}_label_map.json") or paths.get("train_label_map.json")
        try:
            given = parse_json(read_text(path), path.name) if path else {}
            if "map" in given:
                values = {int(value): int(key) for key, value in given["map"].items()}
            else:
                scale = int(given["scale"])
                values = {value: value // scale for value in range(0, 256, scale)}
            if not values or not all(0 <= it <= 255 for pair in values.items() for it in pair):
                raise ValueError
        except (KeyError, ValueError, TypeError, AttributeError):
            expected = 'train_label_map.json with {"scale": 3} or {"map": {"CLASS": VALUE}}'
            raise BadData(f"channel label_map: expected {expected}, up to 255") from None
    table[IGNORED], table[[*values]] = IGNORED, [*values.values()]
    return table


def read(job: Job, name: str, names: dict[int, str]) -> list[Example]:
    """Adds the names of classes in a manifest to `names`."""
    files, table, found = Files(job.channels, name, "annotation"), table_of(job, name), []
    for place, image, mask, about in files.manifests():
        found.append(Example(image, files.find(str(mask), place), table))
        try:
            colours = about.get("internal-color-map", {}).items()
            name_classes(names, {key: it["class-name"] for key, it in colours}, place)
        except (KeyError, TypeError, AttributeError):
            raise BadData(f"{place}: expected a class-name in each of internal-color-map") from None
    if found:
        return found
    if not files.images or not (channel := job.channels.get(f"{name}_annotation")):
        expected = f"images, with their masks in the channel {name}_annotation, or a manifest"
        raise BadData(f"channel {name}: expected {expected}")
    masks = {it.relative_to(channel.folder).with_suffix(""): it for it in files.ending(".png")}
    for path in files.images:
        stem = Path(files.relative(path)).with_suffix("")
        # The prefix `data/train` also brings the files of `data/train_annotation`.
        if (twin := masks.get(Path(*stem.parts[1:]))) and filecmp.cmp(twin, path, shallow=False):
            continue
        if stem not in masks:
            raise BadData(f"{files.source(path).name} has no mask {channel.name}/{stem}.png")
        mask = Source(f"{channel.name}/{stem}.png", masks[stem])
        found.append(Example(files.source(path), mask, table))
    return found
