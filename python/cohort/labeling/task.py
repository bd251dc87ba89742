"""What a labeling job asks, and what people and models answer. A class is an index of `classes`."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

KINDS = ("text-classes", "text-spans", "image-classes", "image-boxes", "video-classes")


@dataclass(frozen=True)
class Task:
    name: str
    kind: str
    classes: tuple[str, ...]
    # The key of the label in a line of a manifest.
    attribute: str
    people: int = 1
    instructions: str = ""
    # The accuracy at which a model may label items. None: no active learning.
    accuracy: float | None = None


@dataclass(frozen=True)
class Item:
    index: int
    # Its line of the manifest, with `source` or `source-ref`.
    line: dict[str, Any]
    text: str | None = None
    path: Path | None = None


@dataclass(frozen=True)
class Span:
    """In code points. `end` is the first one behind it."""

    start: int
    end: int
    label: int


@dataclass(frozen=True)
class Box:
    """In pixels."""

    left: float
    top: float
    width: float
    height: float
    label: int


@dataclass(frozen=True)
class Boxes:
    """The size of an image, and its boxes."""

    width: int
    height: int
    boxes: tuple[Box, ...]


Value = int | tuple[Span, ...] | Boxes


@dataclass(frozen=True)
class Answer:
    item: int
    person: str
    value: Value
    # Seconds since the Unix epoch.
    time: float


@dataclass(frozen=True)
class Label:
    value: Value
    confidence: float
    is_human: bool
    time: float
    # Of each span or box.
    confidences: tuple[float, ...] = ()
