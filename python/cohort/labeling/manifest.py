"""Writes and reads the labels in an augmented manifest, in the format of SageMaker Ground Truth."""

from __future__ import annotations

import math
from datetime import datetime, timezone
from typing import Any

from .. import iso
from ..files import Refusal, listed, shown
from .task import Box, Boxes, Item, Label, Span, Task, Value

TYPES = {
    "text-classes": "groundtruth/text-classification",
    "text-spans": "groundtruth/text-span",
    "image-classes": "groundtruth/image-classification",
    "image-boxes": "groundtruth/object-detection",
    "video-classes": "groundtruth/video-classification",
}


def line(task: Task, item: Item, label: Label) -> dict[str, Any]:
    """The line of the input, with the label and its metadata."""
    value, names = label.value, task.classes
    sure = [{"confidence": round(it, 2)} for it in label.confidences]
    written: Any
    about: dict[str, Any]
    if isinstance(value, int):
        written = value
        about = {"class-name": names[value], "confidence": round(label.confidence, 2)}
    elif isinstance(value, Boxes):
        size = {"width": value.width, "height": value.height, "depth": 3}
        written = {"image_size": [size], "annotations": [in_pixels(it) for it in value.boxes]}
        used = sorted({it.label for it in value.boxes})
        about = {"objects": sure, "class-map": {str(it): names[it] for it in used}}
    else:
        entities = [
            {"label": names[it.label], "startOffset": it.start, "endOffset": it.end} for it in value
        ]
        written = {"annotations": {"labels": [{"label": it} for it in names], "entities": entities}}
        about = {"entities": sure}
    date = datetime.fromtimestamp(label.time, timezone.utc).strftime("%Y-%m-%dT%H:%M:%S.%f")
    about |= of_job(task, label.is_human) | {"creation-date": date}
    return item.line | {task.attribute: written, f"{task.attribute}-metadata": about}


def failure(task: Task, item: Item, reason: str) -> dict[str, Any]:
    """The line of an item that people could not label."""
    rest = {key: value for key, value in item.line.items() if key != task.attribute}
    return rest | {f"{task.attribute}-metadata": {"failure-reason": reason} | of_job(task, True)}


def of_job(task: Task, is_human: bool) -> dict[str, str]:
    return {
        "type": TYPES[task.kind],
        "job-name": f"labeling-job/{task.name}",
        "human-annotated": "yes" if is_human else "no",
    }


def in_pixels(box: Box) -> dict[str, int]:
    left, top = round(box.left), round(box.top)
    width, height = round(box.left + box.width) - left, round(box.top + box.height) - top
    sides = {"left": left, "top": top, "width": max(1, width), "height": max(1, height)}
    return {"class_id": box.label} | sides


def label_of(task: Task, item: Item) -> Label | None:
    """The label that a line of the input has already."""
    written, about = item.line.get(task.attribute), item.line.get(f"{task.attribute}-metadata")
    about = about if isinstance(about, dict) else {}
    if written is None or about.get("failure-reason"):
        return None
    try:
        value = value_of(task, written, about)
        marks = about.get("objects") or about.get("entities") or []
        sure = tuple(float(it["confidence"]) for it in marks)
        confidence = float(about.get("confidence", 0))
    except (LookupError, TypeError, ValueError, AttributeError, OverflowError) as error:
        why = f"{error} is missing" if isinstance(error, KeyError) else error
        raise Refusal(
            f"item {item.index + 1} has the attribute {shown(task.attribute)} already, but its value "
            f"{shown(written)} is not a label of this job: {why}; choose another attribute"
        ) from None
    is_human = about.get("human-annotated") not in ("no", "false", False)
    return Label(value, confidence, is_human, time_of(about), sure)


def value_of(task: Task, written: Any, about: dict[str, Any]) -> Value:
    if task.kind == "text-spans":
        entities = written["annotations"]["entities"]
        return tuple(
            Span(int(it["startOffset"]), int(it["endOffset"]), named(task, it["label"]))
            for it in entities
        )
    if task.kind == "image-boxes":
        size, names, boxes = written["image_size"][0], about.get("class-map", {}), []
        for it in written["annotations"]:
            left, top, width, height = (float(it[k]) for k in ("left", "top", "width", "height"))
            label = numbered(task, it["class_id"], names.get(str(it["class_id"])))
            boxes.append(Box(left, top, width, height, label))
        return Boxes(int(size["width"]), int(size["height"]), tuple(boxes))
    # A name would not go with the numbers in the other lines of the output.
    return numbered(task, written, about.get("class-name"))


def named(task: Task, name: Any) -> int:
    if name not in task.classes:
        raise ValueError(f"the classes are {listed(task.classes)}")
    return task.classes.index(name)


def numbered(task: Task, written: Any, name: Any) -> int:
    is_number = type(written) in (int, float) or (isinstance(written, str) and written.isdecimal())
    number = float(written) if is_number else math.nan
    if not (number.is_integer() and 0 <= number < len(task.classes)):
        raise ValueError(f"expected the number of a class, from 0 to {len(task.classes) - 1}")
    own = task.classes[int(number)]
    if name not in (None, own):
        raise ValueError(f"the class {int(number)} is {shown(name)} there, and {shown(own)} here")
    return int(number)


def time_of(about: dict[str, Any]) -> float:
    """0 if it is unknown."""
    try:
        date = iso.moment(about["creation-date"])
    except (KeyError, TypeError, ValueError):
        return 0
    return date.replace(tzinfo=date.tzinfo or timezone.utc).timestamp()
