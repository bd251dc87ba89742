"""Builds a task's Label Studio form, and parses the submitted results."""

import re
from typing import Any
from xml.sax.saxutils import quoteattr

from ..task import Box, ImageBoxes, Item, LabelValue, Span, Task

# Label Studio's object, control and class tags for each kind of task.
TAGS = {
    "text-classes": ("Text", "Choices", "Choice"),
    "text-spans": ("Text", "Labels", "Label"),
    "image-classes": ("Image", "Choices", "Choice"),
    "image-boxes": ("Image", "RectangleLabels", "Label"),
    "video-classes": ("Video", "Choices", "Choice"),
}
TAG_ATTRIBUTES = {
    "Text": 'valueType="text" saveTextResult="yes"',
    "Image": 'zoom="true" zoomControl="true" defaultZoom="fit" maxHeight="65vh"',
    "Video": 'height="360"',
    "Choices": 'choice="single-radio" showInline="true" required="true"',
    "Labels": "",
    "RectangleLabels": 'canRotate="false"',
}
# Control characters other than the line feed, surrogates, and the two noncharacters that XML forbids.
INVALID_XML_CHARACTERS = re.compile(r"[\x00-\x09\x0b-\x1f\x7f-\x9f\ud800-\udfff\ufffe\uffff]")
WAIT_NOTICE = "If no items are left, the model is training: reload this page in a minute."


def quote_attribute(text: str) -> str:
    """Quotes an XML attribute. Invisible word joiners stop Label Studio from expanding `$name`."""
    return quoteattr(INVALID_XML_CHARACTERS.sub(" ", text).replace("$", "\u2060$\u2060"))


def labeling_config(task: Task) -> str:
    object_tag, control_tag, class_tag = TAGS[task.kind]
    lines = [*task.instructions.splitlines(), WAIT_NOTICE if task.accuracy else ""]
    headers = [
        f'<Header size="5" value={quote_attribute(line)}/>' for line in lines if line.strip()
    ]

    # Results refer to classes by their alias.
    classes = [
        f'<{class_tag} value={quote_attribute(name)} alias="class-{index}"/>'
        for index, name in enumerate(task.classes)
    ]

    question = f'<{control_tag} name="answer" toName="item" {TAG_ATTRIBUTES[control_tag]}>{"".join(classes)}</{control_tag}>'
    item = f'<{object_tag} name="item" value="$item" {TAG_ATTRIBUTES[object_tag]}/>'
    return f"<View>{''.join(headers)}{question}{item}</View>"


def parse_results(
    task: Task, item: Item, results: list[dict[str, Any]] | None, size: tuple[int, int]
) -> LabelValue:
    """Parses a submission. `size` is the image size. Raises ValueError with a message for the labeler."""
    key = TAGS[task.kind][1].lower()
    aliases = {f"class-{index}": index for index in range(len(task.classes))}

    def parse_label(value: dict[str, Any]) -> int:
        if len(value.get(key) or []) != 1 or value[key][0] not in aliases:
            raise ValueError("Choose one class." if key == "choices" else "A region has no class.")
        return aliases[value[key][0]]

    def parse_span(value: dict[str, Any]) -> Span:
        text = item.text or ""
        start = int(value["start"])
        end = int(value["end"])
        # The editor changes line breaks in its copy of the marked text.
        selected_text = str(value.get("text", text[start:end])).replace("\\n", " ")
        text_matches = selected_text.split() == text[start:end].replace("\\n", " ").split()
        if not (0 <= start < end <= len(text) and text_matches):
            raise ValueError("A span does not match the text. Delete it, and mark it again.")
        return Span(start, end, parse_label(value))

    def parse_box(value: dict[str, Any]) -> Box:
        # The editor's coordinates are percentages.
        (x, y), (width, height) = (value["x"], value["y"]), size
        edges = [x, x + value["width"], y, y + value["height"]]
        left, right, top, bottom = (min(max(edge / 100, 0.0), 1.0) for edge in edges)
        if not (left < right and top < bottom) or value.get("rotation"):
            raise ValueError("A box is empty or rotated. Delete it, and draw it again.")
        pixels = left * width, top * height, (right - left) * width, (bottom - top) * height
        return Box(pixels[0], pixels[1], pixels[2], pixels[3], parse_label(value))

    try:
        # Relations between regions have no value.
        values = [result["value"] for result in results or [] if "value" in result]
        if task.kind == "text-spans":
            return tuple(
                sorted(set(map(parse_span, values)), key=lambda it: (it.start, it.end, it.label))
            )
        if task.kind == "image-boxes":
            return ImageBoxes(*size, tuple(map(parse_box, values)))
        return parse_label(values[0] if len(values) == 1 else {})
    except (KeyError, TypeError, AttributeError, OverflowError):
        raise ValueError("This is not a valid answer for this task.") from None
