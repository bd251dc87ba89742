"""Reads the labeled images of an input channel."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from ..images.sources import (
    ChannelFiles,
    ClassKey,
    DataError,
    ImageSource,
    content_type_parameter,
    merge_class_names,
    parse_class_id,
    parse_json,
)


@dataclass(frozen=True)
class Example:
    source: ImageSource
    # The image's classes: exactly one, unless the task is multi-label.
    keys: list[ClassKey]


def read(files: ChannelFiles, is_multi_label: bool, names: dict[int, str]) -> list[Example]:
    """Returns the channel's examples, and records the names of numbered classes in `names`."""
    uses_class_ids = (
        content_type_parameter(files.channel.content_type, "label-format") == "class-id"
    )

    def build_example(
        location: str, source: ImageSource, labels: list[Any], are_class_ids: bool
    ) -> Example:
        numbers = [parse_class_id(label, location) for label in labels]
        if not is_multi_label and len(numbers) != 1:
            raise DataError(
                f"{location}: found {len(numbers)} labels, expected one; set multi_label = 1"
            )
        if not is_multi_label or are_class_ids:
            return Example(source, list(numbers))

        if len(numbers) < 2 or max(numbers) > 1:
            raise DataError(
                f"{location}: found the labels {numbers[:10]}, expected 0 or 1 for each class; for "
                "class ids, add ;label-format=class-id to the content type"
            )
        names.update({index: str(index) for index in range(len(names), len(numbers))})
        return Example(source, [index for index, number in enumerate(numbers) if number])

    examples = [build_example(*row, uses_class_ids) for row in files.rows()]
    for location, source, label, metadata in () if examples else files.read_manifests():
        if isinstance(label, str) and label.startswith("["):
            label = parse_json(label, location)
        if isinstance(label, str) and not label.isdecimal():
            examples.append(Example(source, [label]))
            continue

        # Ground Truth labels are class IDs, with their names in the metadata.
        class_map = metadata.get("class-map")
        if isinstance(class_map, dict):
            merge_class_names(names, class_map, location)
        elif "class-name" in metadata:
            merge_class_names(names, {str(label): metadata["class-name"]}, location)
        labels = label if isinstance(label, list) else [label]
        examples.append(build_example(location, source, labels, uses_class_ids or bool(class_map)))

    return examples or examples_from_folders(files)


def examples_from_folders(files: ChannelFiles) -> list[Example]:
    images = files.split_images()
    paths = [files.relative(path).split("/") for path in images]
    # Skip directories that only wrap the class directories.
    while len({parts[0] for parts in paths}) == 1 and min(map(len, paths)) > 2:
        paths = [parts[1:] for parts in paths]

    # An image whose path has a single component is not in a class folder.
    if not paths or (shallowest_path := min(paths, key=len)) == shallowest_path[:1]:
        problem = f"{shallowest_path[0]} has no label" if paths else "there are no images"
        raise DataError(
            f"channel {files.name}: {problem}; expected a folder of images for each class, images "
            "with a .lst file or an augmented manifest, or RecordIO"
        )

    pairs = zip(images, paths, strict=True)
    return [Example(files.source(path), [parts[0]]) for path, parts in pairs]
