"""Reads and writes labels in SageMaker Ground Truth's augmented manifest format."""

from __future__ import annotations

import math
from datetime import datetime, timezone
from typing import Any

from .. import iso
from ..files import InputError, format_list, format_value
from .task import Box, ImageBoxes, Item, Label, LabelValue, Span, Task

GROUND_TRUTH_TYPES = {
    "text-classes": "groundtruth/text-classification",
    "text-spans": "groundtruth/text-span",
    "image-classes": "groundtruth/image-classification",
    "image-boxes": "groundtruth/object-detection",
    "video-classes": "groundtruth/video-classification",
}


def labeled_line(task: Task, item: Item, label: Label) -> dict[str, Any]:
    """Returns the item's input line with the label and its metadata added."""
    value = label.value
    names = task.classes
    confidences = [{"confidence": round(it, 2)} for it in label.confidences]

    attribute_value: Any
    metadata: dict[str, Any]
    if isinstance(value, int):
        attribute_value = value
        metadata = {"class-name": names[value], "confidence": round(label.confidence, 2)}
    elif isinstance(value, ImageBoxes):
        size = {"width": value.width, "height": value.height, "depth": 3}
        attribute_value = {
            "image_size": [size],
            "annotations": [box_annotation(it) for it in value.boxes],
        }
        used_classes = sorted({it.label for it in value.boxes})
        metadata = {
            "objects": confidences,
            "class-map": {str(it): names[it] for it in used_classes},
        }
    else:
        entities = [
            {"label": names[span.label], "startOffset": span.start, "endOffset": span.end}
            for span in value
        ]
        attribute_value = {
            "annotations": {"labels": [{"label": it} for it in names], "entities": entities}
        }
        metadata = {"entities": confidences}

    date = datetime.fromtimestamp(label.time, timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%f")
    metadata |= job_metadata(task, label.is_human) | {"creation-date": date}
    return item.line | {task.attribute: attribute_value, f"{task.attribute}-metadata": metadata}


def failure_line(task: Task, item: Item, reason: str) -> dict[str, Any]:
    """Returns the manifest line for an item that could not be labeled."""
    other_fields = {key: value for key, value in item.line.items() if key != task.attribute}
    return other_fields | {
        f"{task.attribute}-metadata": {"failure-reason": reason} | job_metadata(task, True)
    }


def job_metadata(task: Task, is_human: bool) -> dict[str, str]:
    return {
        "type": GROUND_TRUTH_TYPES[task.kind],
        "job-name": f"labeling-job/{task.name}",
        "human-annotated": "yes" if is_human else "no",
    }


def box_annotation(box: Box) -> dict[str, int]:
    left = round(box.left)
    top = round(box.top)
    width = round(box.left + box.width) - left
    height = round(box.top + box.height) - top
    sides = {"left": left, "top": top, "width": max(1, width), "height": max(1, height)}
    return {"class_id": box.label} | sides


def existing_label(task: Task, item: Item) -> Label | None:
    """Returns the label already present in an item's input line, if any."""
    attribute_value = item.line.get(task.attribute)
    metadata = item.line.get(f"{task.attribute}-metadata")
    metadata = metadata if isinstance(metadata, dict) else {}
    if attribute_value is None or metadata.get("failure-reason"):
        return None

    try:
        value = parse_label_value(task, attribute_value, metadata)
        marks = metadata.get("objects") or metadata.get("entities") or []
        confidences = tuple(float(it["confidence"]) for it in marks)
        confidence = float(metadata.get("confidence", 0))
    except (LookupError, TypeError, ValueError, AttributeError, OverflowError) as error:
        reason = f"{error} is missing" if isinstance(error, KeyError) else error
        raise InputError(
            f"item {item.index + 1} has the attribute {format_value(task.attribute)} already, but its value "
            f"{format_value(attribute_value)} is not a label of this job: {reason}; choose another attribute"
        ) from None

    is_human = metadata.get("human-annotated") not in ("no", "false", False)
    return Label(value, confidence, is_human, creation_time(metadata), confidences)


def parse_label_value(task: Task, attribute_value: Any, metadata: dict[str, Any]) -> LabelValue:
    if task.kind == "text-spans":
        entities = attribute_value["annotations"]["entities"]
        return tuple(
            Span(
                int(entity["startOffset"]),
                int(entity["endOffset"]),
                class_index_by_name(task, entity["label"]),
            )
            for entity in entities
        )

    if task.kind == "image-boxes":
        size = attribute_value["image_size"][0]
        names = metadata.get("class-map", {})
        boxes = []
        for annotation in attribute_value["annotations"]:
            left, top, width, height = (
                float(annotation[k]) for k in ("left", "top", "width", "height")
            )
            label = parse_class_index(
                task, annotation["class_id"], names.get(str(annotation["class_id"]))
            )
            boxes.append(Box(left, top, width, height, label))
        return ImageBoxes(int(size["width"]), int(size["height"]), tuple(boxes))

    # Require an index: a class name would be inconsistent with the other output lines.
    return parse_class_index(task, attribute_value, metadata.get("class-name"))


def class_index_by_name(task: Task, name: object) -> int:
    if name not in task.classes:
        raise ValueError(f"the classes are {format_list(task.classes)}")
    return task.classes.index(name)


def parse_class_index(task: Task, attribute_value: Any, name: object) -> int:
    is_number = type(attribute_value) in (int, float) or (
        isinstance(attribute_value, str) and attribute_value.isdecimal()
    )
    number = float(attribute_value) if is_number else math.nan
    if not (number.is_integer() and 0 <= number < len(task.classes)):
        raise ValueError(f"expected a class index from 0 to {len(task.classes) - 1}")

    expected_name = task.classes[int(number)]
    if name not in (None, expected_name):
        raise ValueError(
            f"the class {int(number)} is {format_value(name)} there, and {format_value(expected_name)} here"
        )
    return int(number)


def creation_time(metadata: dict[str, Any]) -> float:
    """Returns the label's creation time, or 0 if it is unknown."""
    try:
        date = iso.parse_datetime(metadata["creation-date"])
    except (KeyError, TypeError, ValueError):
        return 0
    return date.replace(tzinfo=date.tzinfo or timezone.utc).timestamp()
