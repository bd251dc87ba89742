"""The labelled images of a channel."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from ..images.sources import (
    BadData,
    Files,
    Key,
    Source,
    class_number,
    name_classes,
    parameter,
    parse_json,
)


@dataclass(frozen=True)
class Example:
    source: Source
    # Exactly one, unless images can have several.
    keys: list[Key]


def read(files: Files, is_multiple: bool, names: dict[int, str]) -> list[Example]:
    """Adds the names of numbered classes to `names`."""
    lists_numbers = parameter(files.channel.content_type, "label-format") == "class-id"

    def example(place: str, source: Source, labels: list[Any], has_numbers: bool) -> Example:
        numbers = [class_number(label, place) for label in labels]
        if not is_multiple and len(numbers) != 1:
            raise BadData(
                f"{place}: found {len(numbers)} labels, expected one; set multi_label = 1"
            )
        if not is_multiple or has_numbers:
            return Example(source, list(numbers))
        if len(numbers) < 2 or max(numbers) > 1:
            raise BadData(
                f"{place}: found the labels {numbers[:10]}, expected 0 or 1 for each class; for "
                "numbers of classes, add ;label-format=class-id to the content type"
            )
        names.update({at: str(at) for at in range(len(names), len(numbers))})
        return Example(source, [at for at, number in enumerate(numbers) if number])

    found = [example(*row, lists_numbers) for row in files.rows()]
    for place, source, label, about in () if found else files.manifests():
        if isinstance(label, str) and label.startswith("["):
            label = parse_json(label, place)
        if isinstance(label, str) and not label.isdecimal():
            found.append(Example(source, [label]))
            continue
        # Ground Truth lists numbers, and names them.
        named = about.get("class-map")
        if isinstance(named, dict):
            name_classes(names, named, place)
        elif "class-name" in about:
            name_classes(names, {str(label): about["class-name"]}, place)
        labels = label if isinstance(label, list) else [label]
        found.append(example(place, source, labels, lists_numbers or bool(named)))
    return found or of_folders(files)


def of_folders(files: Files) -> list[Example]:
    paths = [files.relative(path).split("/") for path in files.images]
    # Folders that only wrap those of the classes.
    while len({parts[0] for parts in paths}) == 1 and min(map(len, paths)) > 2:
        paths = [parts[1:] for parts in paths]
    if not paths or (loose := min(paths, key=len)) == loose[:1]:
        found = f"{loose[0]} has no label" if paths else "there are no images"
        raise BadData(
            f"channel {files.name}: {found}; expected a folder of images for each class, images "
            "with a .lst file or an augmented manifest, or RecordIO"
        )
    pairs = zip(files.images, paths, strict=True)
    return [Example(files.source(path), [parts[0]]) for path, parts in pairs]
