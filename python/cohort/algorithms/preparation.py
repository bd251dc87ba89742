"""How the cells of a table become numbers. It is stored with a model, and applied to requests."""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy

from ..files import shown
from ..serving import formats, tables
from ..serving.formats import CSV, JSON, JSON_LINES, Refused
from ..table import INPUTS_FILE

FILE = "preparation.json"
# The libraries compute with 32 bits.
LARGEST = 3e38


def written(value: float) -> str:
    """A number as a class."""
    return str(int(value)) if value.is_integer() else repr(value)


def amount(text: str) -> float | None:
    """The number, unless a part of the text would be lost, as of `007` or `38.10`."""
    try:
        value = float(text)
    except ValueError:
        return None
    return value if abs(value) < 2**53 and text in (written(value), repr(value)) else None


def with_point(text: str) -> str:
    return text.replace(",", ".") if re.fullmatch(r"[-+]?\d+,\d+([eE][-+]?\d+)?", text) else text


def earlier_category(text: str) -> str:
    """What the release a4043d3 has made of a cell. Empty: it was missing."""
    text = text.strip()
    try:
        value = float({"true": "1", "false": "0"}.get(text.lower(), text.replace("_", "x")))
    except ValueError:
        return text
    if not math.isfinite(value):
        return "" if text.lower() == "nan" else text
    return text.lstrip("0") or "0" if text.isdecimal() else written(value)


@dataclass
class Preparation:
    # Of all columns of the training data; empty if they have no header.
    names: list[str]
    width: int
    # Positions among these columns.
    label: int
    features: list[int]
    # For each feature its categories, or None for numbers. A category becomes its index.
    categories: list[list[str] | None]
    # The same for the label.
    classes: list[str] | None
    # How the table was read. None for libsvm, and for the models of a4043d3.
    inputs: tables.Inputs | None = None

    @classmethod
    def read(cls, content_of: Callable[[str], bytes | None]) -> Preparation | None:
        """`content_of`: that of a file of the model, if it has this file."""
        own, inputs = content_of(FILE), content_of(INPUTS_FILE)
        return cls(**json.loads(own), inputs=json.loads(inputs or "null")) if own else None

    @classmethod
    def load(cls, folder: Path) -> Preparation:
        found = cls.read(
            lambda name: (folder / name).read_bytes() if (folder / name).exists() else None
        )
        if not found:
            raise FileNotFoundError(f"the model lacks its file {FILE}")
        return found

    def save(self, folder: Path) -> None:
        fields = ("names", "width", "label", "features", "categories", "classes")
        (folder / FILE).write_text(json.dumps({name: getattr(self, name) for name in fields}))
        if self.inputs:
            (folder / INPUTS_FILE).write_text(json.dumps(self.inputs))

    @cached_property
    def like(self) -> tables.Inputs:
        """How the reader reads for this model."""
        if self.inputs:
            return self.inputs
        # Without categories, the reader leaves the texts as they are typed.
        kinds = dict.fromkeys(self.features, "number")
        kinds |= {self.features[at]: "text" for at in self.categorical()}
        kinds[self.label] = "text" if self.classes else "number"
        names = self.names or [""] * self.width
        columns = [
            {"name": name or f"_c{at}", "type": kinds.get(at, "text"), "has_no_groups": True}
            for at, name in enumerate(names)
        ]
        found = tables.inputs(columns, bool(self.names))
        return found | {"needed": self.features, "label": self.label}

    @cached_property
    def codes(self) -> dict[int, dict[str, float]]:
        """By feature, for those whose cells are no numbers."""
        kinds = [column["type"] for column in tables.needed(self.like)]
        found = {at: {"false": 0.0, "true": 1.0} for at, it in enumerate(kinds) if it == "boolean"}
        for at, texts in enumerate(self.categories):
            if texts is not None:
                found[at] = {text: float(code) for code, text in enumerate(texts)}
        return found

    def code(self, feature: int, text: str, separator: str = ",") -> float | None:
        """None for a category that training has not seen. `separator`: that of the cell's table."""
        if self.inputs:
            return self.codes[feature].get(text)
        text = text if separator == "," else with_point(text)
        return self.codes[feature].get(text) if (text := earlier_category(text)) else math.nan

    @cached_property
    def labels(self) -> list[Any]:
        """The classes as answers have them: numbers if all are numbers."""
        values = [it for it in map(amount, self.classes or []) if it is not None]
        if len(values) < len(self.classes or []):
            return list(self.classes or [])
        return [int(it) if it.is_integer() else it for it in values]

    def categorical(self) -> list[int]:
        """The indices of the features with categories."""
        return [at for at, texts in enumerate(self.categories) if texts is not None]

    def title(self, column: int) -> str:
        return f"column {shown(self.names[column]) if self.names else column + 1}"

    def name(self, feature: int) -> str:
        column = self.features[feature]
        return self.names[column] if self.names else f"column {column + 1}"

    def one_by_one(self, body: bytes, content_type: str, refused: Refused) -> list[Any]:
        """The records of JSON need not have the same form. Else the whole is `refused`."""
        kind = formats.media_type(content_type)
        with suppress(Refused, ValueError, RecursionError):
            lines = {JSON: [body], JSON_LINES: filter(bytes.strip, body.split(b"\n"))}
            found: Any = list(map(json.loads, lines.get(kind, ())))
            found = found[0] if kind == JSON else found
            found = (
                found.get("instances", found.get("inputs")) if isinstance(found, dict) else found
            )
            if (
                found
                and isinstance(found, list)
                and all(isinstance(it, (list, dict)) for it in found)
            ):
                bodies = (json.dumps([record]).encode() for record in found)
                return [tables.read(one, JSON, like=self.like) for one in bodies]
        raise refused

    def table(self, body: bytes, content_type: str) -> Any:
        """For a model of a4043d3, any cell can have a decimal comma, unless commas separate them."""
        is_csv = formats.media_type(content_type) == CSV
        if is_csv and not self.inputs and re.search(rb"[;\t|]", body):
            types = {column["name"]: "text" for column in tables.needed(self.like)}
            texts = tables.read(body, content_type, like=self.like, types=types)
            if texts.layout["separator"] != ",":
                rows = [
                    [with_point(cell or "") for cell in row]
                    for row in tables.rows(texts, self.like)
                ]
                body = formats.write_csv(rows).encode()
                return tables.read(body, CSV, like=self.like, separator=",", header=False)
        return formats.read_table(body, content_type, like=self.like)

    def request(self, body: bytes, content_type: str) -> Any:
        """The features of a request, as an array. An unknown category counts as missing."""
        try:
            parts = [self.table(body, content_type)]
        except Refused as refused:
            parts = self.one_by_one(body, content_type, refused)
        rows = [row for part in parts for row in tables.rows(part, self.like)]
        tables.unknown.clear()
        for at in self.codes:
            count = 0
            for row in rows:
                if row[at] is not None:
                    row[at] = self.code(at, row[at])
                    count += row[at] is None
            if count:
                tables.unknown[self.like["layout"]["columns"][self.features[at]]["name"]] = count
        features = numpy.array(rows, dtype=float)
        if (is_huge := abs(features) > LARGEST).any():
            row, at = numpy.argwhere(is_huge)[0]
            text = f"{self.title(self.features[at])} has {shown(rows[row][at])}"
            raise Refused(400, f"row {row + 1}: {text}, expected a number up to {LARGEST}")
        return features
