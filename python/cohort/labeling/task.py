"""Data types for labeling tasks, answers and labels. A class is an index into the task's `classes`."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

TASK_KINDS = ("text-classes", "text-spans", "image-classes", "image-boxes", "video-classes")


@dataclass(frozen=True)
class Task:
    name: str
    kind: str
    classes: tuple[str, ...]
    # The key that holds the label in a manifest line.
    attribute: str
    # The number of labelers per item.
    people: int = 1
    instructions: str = ""
    # The accuracy that a model must reach to label items. None disables active learning.
    accuracy: float | None = None


@dataclass(frozen=True)
class Item:
    index: int
    # The item's manifest line, which has `source` or `source-ref`.
    line: dict[str, Any]
    text: str | None = None
    path: Path | None = None


@dataclass(frozen=True)
class Span:
    """A labeled text range, in code points. `end` is exclusive."""

    start: int
    end: int
    label: int


@dataclass(frozen=True)
class Box:
    """A labeled bounding box, in pixels."""

    left: float
    top: float
    width: float
    height: float
    label: int


@dataclass(frozen=True)
class ImageBoxes:
    """An image's size and bounding boxes."""

    width: int
    height: int
    boxes: tuple[Box, ...]


LabelValue = int | tuple[Span, ...] | ImageBoxes


@dataclass(frozen=True)
class Answer:
    item: int
    person: str
    value: LabelValue
    # Seconds since the Unix epoch.
    time: float


@dataclass(frozen=True)
class Label:
    value: LabelValue
    confidence: float
    is_human: bool
    time: float
    # The confidence of each span or box.
    confidences: tuple[float, ...] = ()
