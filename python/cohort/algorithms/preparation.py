"""The mapping from table cells to numeric features, which is stored with a model and applied to requests.

Legacy models are those saved by release a4043d3, which stored no table layout.
"""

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

from ..files import format_value
from ..serving import formats, tables
from ..serving.formats import CSV, JSON, JSON_LINES, RequestError
from ..table import INPUTS_FILE

PREPARATION_FILE = "preparation.json"
# The ML libraries compute in float32.
MAX_FLOAT32 = 3e38


def format_class_label(value: float) -> str:
    """Formats a number as a class label, without a trailing `.0`."""
    return str(int(value)) if value.is_integer() else repr(value)


def parse_lossless_number(text: str) -> float | None:
    """Parses a number, or returns None if it would not round-trip, as with `007` or `38.10`."""
    try:
        value = float(text)
    except ValueError:
        return None
    return (
        value if abs(value) < 2**53 and text in (format_class_label(value), repr(value)) else None
    )


def normalize_decimal_comma(text: str) -> str:
    return text.replace(",", ".") if re.fullmatch(r"[-+]?\d+,\d+([eE][-+]?\d+)?", text) else text


def legacy_category(text: str) -> str:
    """Normalizes a cell as legacy models did. An empty result means a missing value."""
    text = text.strip()
    try:
        value = float({"true": "1", "false": "0"}.get(text.lower(), text.replace("_", "x")))
    except ValueError:
        return text

    if not math.isfinite(value):
        return "" if text.lower() == "nan" else text
    return text.lstrip("0") or "0" if text.isdecimal() else format_class_label(value)


@dataclass
class Preparation:
    # The names of all training columns, or empty if there was no header.
    names: list[str]
    # The number of training columns.
    width: int
    # The column indices of the label and the features.
    label: int
    features: list[int]
    # Each feature's categories, or None for a numeric feature. A category is encoded as its index.
    categories: list[list[str] | None]
    # The label's classes, or None for regression.
    classes: list[str] | None
    # The layout of the training table. None for libsvm input and for legacy models.
    inputs: tables.InputSchema | None = None

    @classmethod
    def read(cls, read_file: Callable[[str], bytes | None]) -> Preparation | None:
        """Loads through `read_file`, which returns a model file's content, or None if it is absent."""
        content = read_file(PREPARATION_FILE)
        inputs = read_file(INPUTS_FILE)
        return cls(**json.loads(content), inputs=json.loads(inputs or "null")) if content else None

    @classmethod
    def load(cls, folder: Path) -> Preparation:
        preparation = cls.read(
            lambda name: (folder / name).read_bytes() if (folder / name).exists() else None
        )
        if not preparation:
            raise FileNotFoundError(f"the model is missing the file {PREPARATION_FILE}")
        return preparation

    def save(self, folder: Path) -> None:
        fields = ("names", "width", "label", "features", "categories", "classes")
        (folder / PREPARATION_FILE).write_text(
            json.dumps({name: getattr(self, name) for name in fields})
        )
        if self.inputs:
            (folder / INPUTS_FILE).write_text(json.dumps(self.inputs))

    @cached_property
    def like(self) -> tables.InputSchema:
        """The input description that the table reader uses to parse this model's requests."""
        if self.inputs:
            return self.inputs

        # List no categories, so that the reader leaves strings exactly as they were sent.
        column_types = dict.fromkeys(self.features, "number")
        column_types |= {self.features[index]: "text" for index in self.categorical()}
        column_types[self.label] = "text" if self.classes else "number"

        names = self.names or [""] * self.width
        columns = [
            {
                "name": name or f"_c{index}",
                "type": column_types.get(index, "text"),
                "has_no_groups": True,
            }
            for index, name in enumerate(names)
        ]
        inputs = tables.inputs(columns, bool(self.names))
        return inputs | {"needed": self.features, "label": self.label}

    @cached_property
    def codes(self) -> dict[int, dict[str, float]]:
        """Maps each categorical or boolean feature to its table of numeric codes."""
        column_types = [column["type"] for column in tables.needed_columns(self.like)]
        codes_by_feature = {
            index: {"false": 0.0, "true": 1.0}
            for index, it in enumerate(column_types)
            if it == "boolean"
        }
        for index, categories in enumerate(self.categories):
            if categories is not None:
                codes_by_feature[index] = {
                    text: float(code) for code, text in enumerate(categories)
                }
        return codes_by_feature

    def code(self, feature: int, text: str, separator: str = ",") -> float | None:
        """Returns a category's code, or None if training never saw it. `separator` is the source table's delimiter."""
        if self.inputs:
            return self.codes[feature].get(text)
        text = text if separator == "," else normalize_decimal_comma(text)
        return self.codes[feature].get(text) if (text := legacy_category(text)) else math.nan

    @cached_property
    def labels(self) -> list[Any]:
        """The class labels for responses, as numbers if all of them are numeric."""
        values = [it for it in map(parse_lossless_number, self.classes or []) if it is not None]
        if len(values) < len(self.classes or []):
            return list(self.classes or [])
        return [int(it) if it.is_integer() else it for it in values]

    def categorical(self) -> list[int]:
        """Returns the indices of the categorical features."""
        return [index for index, categories in enumerate(self.categories) if categories is not None]

    def title(self, column: int) -> str:
        return f"column {format_value(self.names[column]) if self.names else column + 1}"

    def name(self, feature: int) -> str:
        column = self.features[feature]
        return self.names[column] if self.names else f"column {column + 1}"

    def read_records_separately(
        self, body: bytes, content_type: str, original_error: RequestError
    ) -> list[Any]:
        """Reads JSON records one at a time, since their forms may differ.

        Raises `original_error`, the error from reading them together, if this also fails.
        """
        media_type = formats.media_type(content_type)
        with suppress(RequestError, ValueError, RecursionError):
            lines = {JSON: [body], JSON_LINES: filter(bytes.strip, body.split(b"\n"))}
            records: Any = list(map(json.loads, lines.get(media_type, ())))
            records = records[0] if media_type == JSON else records
            records = (
                records.get("instances", records.get("inputs"))
                if isinstance(records, dict)
                else records
            )
            if (
                records
                and isinstance(records, list)
                and all(isinstance(it, (list, dict)) for it in records)
            ):
                bodies = (json.dumps([record]).encode() for record in records)
                return [tables.read(record_body, JSON, like=self.like) for record_body in bodies]

        raise original_error

    def table(self, body: bytes, content_type: str) -> Any:
        """Parses a request. For legacy models, any cell may use a decimal comma unless commas are the delimiter."""
        is_csv = formats.media_type(content_type) == CSV
        if is_csv and not self.inputs and re.search(rb"[;\t|]", body):
            types = {column["name"]: "text" for column in tables.needed_columns(self.like)}
            text_table = tables.read(body, content_type, like=self.like, types=types)
            if text_table.layout["separator"] != ",":
                rows = [
                    [normalize_decimal_comma(cell or "") for cell in row]
                    for row in tables.rows(text_table, self.like)
                ]
                body = formats.write_csv(rows).encode()
                return tables.read(body, CSV, like=self.like, separator=",", header=False)

        return formats.read_table(body, content_type, like=self.like)

    def request(self, body: bytes, content_type: str) -> Any:
        """Returns a request's feature matrix. Unknown categories are treated as missing."""
        try:
            parts = [self.table(body, content_type)]
        except RequestError as original_error:
            parts = self.read_records_separately(body, content_type, original_error)
        rows = [row for part in parts for row in tables.rows(part, self.like)]

        tables.unknown_categories.clear()
        for index in self.codes:
            unknown_count = 0
            for row in rows:
                if row[index] is not None:
                    row[index] = self.code(index, row[index])
                    unknown_count += row[index] is None
            if unknown_count:
                tables.unknown_categories[
                    self.like["layout"]["columns"][self.features[index]]["name"]
                ] = unknown_count

        features = numpy.array(rows, dtype=float)
        if (is_huge := abs(features) > MAX_FLOAT32).any():
            row, index = numpy.argwhere(is_huge)[0]
            text = f"{self.title(self.features[index])} has {format_value(rows[row][index])}"
            raise RequestError(400, f"row {row + 1}: {text}, expected a number up to {MAX_FLOAT32}")
        return features
