"""A task as a form of Label Studio, and what people have entered there as values."""

import re
from typing import Any
from xml.sax.saxutils import quoteattr

from ..task import Box, Boxes, Item, Span, Task, Value

# By the kind of the task: the tag that shows an item, the tag that asks, and that of a class.
TAGS = {
    "text-classes": ("Text", "Choices", "Choice"),
    "text-spans": ("Text", "Labels", "Label"),
    "image-classes": ("Image", "Choices", "Choice"),
    "image-boxes": ("Image", "RectangleLabels", "Label"),
    "video-classes": ("Video", "Choices", "Choice"),
}
OPTIONS = {
    "Text": 'valueType="text" saveTextResult="yes"',
    "Image": 'zoom="true" zoomControl="true" defaultZoom="fit" maxHeight="65vh"',
    "Video": 'height="360"',
    "Choices": 'choice="single-radio" showInline="true" required="true"',
    "Labels": "",
    "RectangleLabels": 'canRotate="false"',
}
# The categories Cc (without the line feed) and Cs, and the other two characters that XML forbids.
UNFIT = re.compile(r"[\x00-\x09\x0b-\x1f\x7f-\x9f\ud800-\udfff\ufffe\uffff]")
WAIT = "If no item is left, the model is learning: load this page again in a minute."


def plain(text: str) -> str:
    """The value of an attribute. Invisible word joiners keep `$name` from being a variable."""
    return quoteattr(UNFIT.sub(" ", text).replace("$", "\u2060$\u2060"))


def form(task: Task) -> str:
    shows, asks, option = TAGS[task.kind]
    lines = [*task.instructions.splitlines(), WAIT if task.accuracy else ""]
    notes = [f'<Header size="5" value={plain(line)}/>' for line in lines if line.strip()]
    # Results have the alias.
    classes = [
        f'<{option} value={plain(name)} alias="class-{index}"/>'
        for index, name in enumerate(task.classes)
    ]
    question = f'<{asks} name="answer" toName="item" {OPTIONS[asks]}>{"".join(classes)}</{asks}>'
    item = f'<{shows} name="item" value="$item" {OPTIONS[shows]}/>'
    return f"<View>{''.join(notes)}{question}{item}</View>"


def value_of(task: Task, item: Item, results: Any, size: tuple[int, int]) -> Value:
    """`size`: that of an image. `ValueError`: it is no answer, and the person is told why."""
    key = TAGS[task.kind][1].lower()
    aliases = {f"class-{index}": index for index in range(len(task.classes))}

    def label(value: Any) -> int:
        if len(value.get(key) or []) != 1 or value[key][0] not in aliases:
            raise ValueError("Choose one class." if key == "choices" else "A region has no class.")
        return aliases[value[key][0]]

    def span(value: Any) -> Span:
        text, start, end = item.text or "", int(value["start"]), int(value["end"])
        # The editor changes line breaks in its copy of the marked text.
        marked = str(value.get("text", text[start:end])).replace("\\n", " ")
        is_same = marked.split() == text[start:end].replace("\\n", " ").split()
        if not (0 <= start < end <= len(text) and is_same):
            raise ValueError("A span does not fit the text. Delete it, and mark it again.")
        return Span(start, end, label(value))

    def box(value: Any) -> Box:
        # The editor counts in percent.
        (x, y), (width, height) = (value["x"], value["y"]), size
        edges = [x, x + value["width"], y, y + value["height"]]
        left, right, top, bottom = (min(max(edge / 100, 0.0), 1.0) for edge in edges)
        if not (left < right and top < bottom) or value.get("rotation"):
            raise ValueError("A box is empty or turned. Delete it, and draw it again.")
        pixels = left * width, top * height, (right - left) * width, (bottom - top) * height
        return Box(pixels[0], pixels[1], pixels[2], pixels[3], label(value))

    try:
        # Relations between regions have no value.
        values = [result["value"] for result in results or [] if "value" in result]
        if task.kind == "text-spans":
            return tuple(
                sorted(set(map(span, values)), key=lambda it: (it.start, it.end, it.label))
            )
        if task.kind == "image-boxes":
            return Boxes(*size, tuple(map(box, values)))
        return label(values[0] if len(values) == 1 else {})
    except (KeyError, TypeError, AttributeError, OverflowError):
        raise ValueError("This is no answer to the task.") from None
