"""How the cells of a table become numbers. It is stored with a model, and applied to requests."""

from __future__ import annotations

import codecs
import csv
import io
import json
import math
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy

from ..files import MISSING, Refusal, listed, shown
from ..serving import formats
from ..serving.formats import CSV, JSON, JSON_LINES, NPY, Refused

FILE = "preparation.json"
DECIMAL_COMMA = re.compile(r"\s*[-+]?\d+,\d+([eE][-+]?\d+)?\s*")
CHARSET = re.compile(r';\s*charset\s*=\s*"?([\w.:-]+)', re.IGNORECASE)
WORDS = {"true": 1.0, "false": 0.0, "": math.nan} | dict.fromkeys(MISSING, math.nan)


def number(cell: Any) -> float | None:
    """NaN if it is missing, and None for a text."""
    if cell is None:
        return math.nan
    try:
        # Python would read 1_2 as 12.
        return None if isinstance(cell, str) and "_" in cell else float(cell)
    except (ValueError, TypeError, OverflowError):
        return WORDS.get(str(cell).strip().lower())


def category(cell: Any) -> str:
    """Empty if it is missing. Programs write the same one as 1, 01 or 1.0."""
    text, value = "" if cell is None else str(cell).strip(), number(cell)
    if value is None or not math.isfinite(value):
        # In a column of texts, `None` and `NA` may mean something.
        return "" if text.lower() == "nan" else text
    if text.isdecimal():
        return text.lstrip("0") or "0"
    return str(int(value)) if value.is_integer() else repr(value)


def with_point(cell: Any) -> Any:
    is_decimal = isinstance(cell, str) and DECIMAL_COMMA.fullmatch(cell)
    return cell.replace(",", ".") if is_decimal else cell


def split(text: str, delimiter: str) -> list[list[str]]:
    lines = io.StringIO(text, newline="")
    return list(csv.reader(lines, delimiter=delimiter, skipinitialspace=True))


def decoded(body: bytes, content_type: str) -> str:
    """A byte order mark tells the encoding, else `charset=`, else it is UTF-8."""
    if body[:2] in (b"\xff\xfe", b"\xfe\xff"):
        return body.decode("utf-16")
    named = None if body.startswith(codecs.BOM_UTF8) else CHARSET.search(content_type)
    name = named[1] if named else "UTF-8"
    try:
        own = codecs.lookup(name).name
        # As in browsers, Latin-1 includes the euro sign of Windows.
        return body.decode({"utf-8": "utf-8-sig", "iso8859-1": "cp1252"}.get(own, own))
    except LookupError:
        raise Refusal(f"the encoding {shown(name)} is not known: send UTF-8") from None
    except UnicodeError:
        advice = "send UTF-8, or name the encoding in the content type, as in `charset=cp1252`"
        raise Refusal(f"the body is not {name}: {advice}") from None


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

    @classmethod
    def load(cls, folder: Path) -> Preparation:
        return cls(**json.loads((folder / FILE).read_text()))

    def save(self, folder: Path) -> None:
        (folder / FILE).write_text(json.dumps(asdict(self)))

    @cached_property
    def codes(self) -> list[dict[str, int] | None]:
        return [
            None if texts is None else {text: at for at, text in enumerate(texts)}
            for texts in self.categories
        ]

    @cached_property
    def labels(self) -> list[Any]:
        """The classes as answers have them: numbers if all are numbers."""
        values = [number(text) for text in self.classes or []]
        known = [it for it in values if it is not None and math.isfinite(it)]
        if len(known) < len(values):
            return list(self.classes or [])
        return [int(it) if it.is_integer() else it for it in known]

    def categorical(self) -> list[int]:
        """The indices of the features with categories."""
        return [at for at, texts in enumerate(self.categories) if texts is not None]

    def title(self, column: int) -> str:
        return f"column {shown(self.names[column]) if self.names else column + 1}"

    def name(self, feature: int) -> str:
        column = self.features[feature]
        return self.names[column] if self.names else f"column {column + 1}"

    def value(self, feature: int, cell: Any) -> float:
        """A category that training has not seen counts as missing."""
        if (codes := self.codes[feature]) is not None:
            return codes.get(category(cell), math.nan)
        value = number(cell)
        if value is None or abs(value) > 3e38:
            title = self.title(self.features[feature])
            raise Refusal(f"{title} has {shown(cell)}, expected a number")
        return value

    def find(self, names: Sequence[str], columns: Sequence[int]) -> list[int]:
        """Where these columns are among other names."""
        places, counts = {name: at for at, name in enumerate(names)}, Counter(names)
        wanted = [self.names[column] for column in columns]
        if missing := [name for name in wanted if name not in places]:
            raise Refusal(f"these columns are missing: {listed(missing)}; found {listed(names)}")
        if twice := [name for name in wanted if counts[name] > 1]:
            raise Refusal(f"two columns are named {shown(twice[0])}: rename one")
        return [places[name] for name in wanted]

    def is_header(self, cells: Sequence[str]) -> bool:
        wanted = {self.names[column] for column in self.features if self.names}
        return len(wanted & {cell.strip() for cell in cells}) > len(wanted) / 2

    def places(self, width: int) -> Sequence[int]:
        """Where the features are in a row without names."""
        if width == len(self.features):
            return range(width)
        if width == self.width - 1:
            return [column - (column > self.label) for column in self.features]
        # Without names, one column too many is as likely to be a mistake as the label.
        if width == self.width and self.names:
            return self.features
        names = f": {listed([self.names[it] for it in self.features])}" if self.names else ""
        raise Refusal(f"found {width} columns, expected {len(self.features)} columns{names}")

    def cells(self, record: Any) -> list[Any]:
        """The features in a list, or in an object of JSON."""
        for key in ("data", "features", "values"):
            if isinstance(record, dict) and isinstance(record.get(key), (dict, list)):
                record = record[key]
        if isinstance(record, dict) and self.names:
            values = list(record.values())
            return [values[at] for at in self.find(list(record), self.features)]
        if not isinstance(record, list):
            raise Refusal(f"found {shown(json.dumps(record))}, expected a list of values")
        return [record[at] for at in self.places(len(record))]

    def with_point(self, cell: Any) -> Any:
        return with_point(cell)

    def delimiter_of(self, text: str) -> str:
        def fits(delimiter: str) -> tuple[bool, int]:
            width = len(split(first, delimiter)[0]) if delimiter in first else 1
            return width in (len(self.features), self.width - 1, self.width), width

        first = re.split("[\r\n]", text.strip("\r\n"), maxsplit=1)[0]
        # On a tie, commas are decimal commas only beside semicolons.
        delimiter = max(";,\t|", key=fits)
        return delimiter if delimiter in first else ","

    def of_csv(self, text: str) -> list[Any]:
        delimiter = self.delimiter_of(text)
        rows = [row for row in split(text, delimiter) if row]
        if rows and len(rows[0]) == 1 == len(self.features):
            formats.refuse_blank_lines(text)
        if rows and self.is_header(rows[0]):
            names = [name.strip() for name in rows.pop(0)]
            places = self.find(names, self.features)
            if uneven := [row for row in rows if len(row) != len(names)]:
                raise Refusal(f"a row has {len(uneven[0])} cells, but the header {len(names)}")
            rows = [[row[at] for at in places] for row in rows]
        elif len(widths := sorted(set(map(len, rows)))) > 1:
            raise Refusal(f"the rows have from {widths[0]} to {widths[-1]} columns")
        return rows if delimiter == "," else [list(map(self.with_point, row)) for row in rows]

    def records(self, body: bytes, content_type: str) -> Any:
        kind = formats.media_type(content_type)
        if kind == NPY:
            return numpy.atleast_2d(formats.read_rows(body, kind)).tolist()
        if kind not in (CSV, JSON, JSON_LINES):
            expected = f"{CSV}, {JSON}, {JSON_LINES} or {NPY}"
            raise Refused(415, f"content type {content_type or 'missing'}: expected {expected}")
        text = decoded(body, content_type)
        if kind == CSV:
            return self.of_csv(text)
        if kind == JSON_LINES:
            return [json.loads(line) for line in text.split("\n") if line.strip()]
        found = json.loads(text)
        if isinstance(found, dict):
            found = found.get("instances", found.get("inputs", found))
        is_many = isinstance(found, list) and all(isinstance(it, (list, dict)) for it in found)
        return found if is_many else [found]

    def request(self, body: bytes, content_type: str) -> Any:
        """The features of a request, as an array."""
        rows: list[list[float]] = []
        try:
            for record in self.records(body, content_type):
                try:
                    rows.append([self.value(*it) for it in enumerate(self.cells(record))])
                except Refusal as refusal:
                    raise Refusal(f"row {len(rows) + 1}: {refusal}") from None
        except Refusal as refusal:
            raise Refused(400, str(refusal)) from None
        except (ValueError, csv.Error, RecursionError) as error:
            raise Refused(400, f"the body is no {content_type}: {error}") from None
        if not rows:
            raise Refused(400, "the request has no rows")
        return numpy.array(rows, dtype=float)
