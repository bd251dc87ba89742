"""Prepares the rows of a request as a flow has prepared those for training."""

import csv
import json
import re
import sqlite3
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import duckdb

from ...files import Refusal, shown
from ...reading.database import NUMBERS, explained
from ...serving import formats
from ...serving.defaults import Defaults
from ...serving.formats import CSV, JSON, JSON_LINES, Answer, Refused
from ..preparation import Preparation
from . import FILE, JOINED

READERS: dict[str, Any] = {"integer": int, "number": float, "boolean": "true".__eq__}

TWO_WAYS = re.compile(r"[-+]?[1-9]\d{0,2}\.\d{3}")
ONLY_COMMA, ONLY_POINT = re.compile(r".*(,|\..*\.).*"), re.compile(r"[-+]?\d*\.\d*")


class Request(Preparation):
    """Finds the needed columns, and leaves their texts to the query."""

    # Whether the cells of the last request were separated by semicolons.
    has_semicolons = False

    def with_point(self, cell: Any) -> Any:
        return cell

    def delimiter_of(self, text: str) -> str:
        found = super().delimiter_of(text)
        self.has_semicolons = found == ";"
        return found

    def places(self, width: int) -> Sequence[int]:
        if width == self.width - 1 != len(self.features) and self.label == self.width:
            # No column is known to be left out.
            raise Refusal(f"found {width} columns, expected {self.width}")
        return super().places(width)


def text_of(cell: Any, name: str, kind: str) -> str | None:
    if isinstance(cell, float) and cell != cell:  # noqa: PLR0124
        return None
    if isinstance(cell, float) and kind == "text":
        raise Refusal(
            f"column {shown(name)} is text, but has the number {cell!r}: "
            "send it in quotes, as the source has it"
        )
    if isinstance(cell, float) and cell.is_integer() and kind != "number":
        return str(int(cell))
    if isinstance(cell, float) and kind in NUMBERS and "e" not in repr(cell):
        # The training data may have had points between groups of digits.
        return f"{cell!r}e0"
    return (
        cell if cell is None or isinstance(cell, str) else json.dumps(cell, separators=(",", ":"))
    )


class Served(Defaults):
    content_type = CSV
    reads_header = True

    def load(self, folder: Path) -> Any:
        self.flow = flow = json.loads((folder / FILE).read_text())
        names, target = flow["names"], flow["target"]
        label = (
            names.index(target) if target in names and target not in flow["needed"] else len(names)
        )
        self.request = Request(
            names, len(names), label, [*map(names.index, flow["needed"])], [], None
        )
        off = dict.fromkeys(("autoinstall_known_extensions", "autoload_known_extensions"), False)
        connection = duckdb.connect(config={**off, "threads": 1})
        connection.execute("SET TimeZone = 'UTC'; SET enable_external_access = false")
        joined = sqlite3.connect(f"{(folder / JOINED).absolute().as_uri()}?immutable=1", uri=True)

        def look_up(key: str) -> str:
            found = joined.execute("SELECT cells FROM joined WHERE key = ?", [key]).fetchone()
            return str(found[0]) if found else "[]"

        # With parameters or tables, DuckDB would plan the query for each request.
        self.rows = "[]"
        connection.create_function("request_rows", lambda: self.rows, [], "TEXT", side_effects=True)
        connection.create_function("look_up", look_up, ["TEXT"], "TEXT")
        connection.execute(f"PREPARE answer AS {flow['query']}")
        return connection

    def prepare(self, model: Any, is_predicting: bool) -> None:
        pass

    def accept(self, model: Any) -> str:
        return CSV

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        rows, needed = list[list[str | None]](), self.flow["needed"]
        self.request.has_semicolons = False
        try:
            for record in self.request.records(body, content_type):
                try:
                    rows.append(
                        list(map(text_of, self.request.cells(record), needed, needed.values()))
                    )
                except Refusal as refusal:
                    raise Refusal(f"row {len(rows) + 1}: {refusal}") from None
            self.check_style(rows)
        except Refusal as refusal:
            raise Refused(400, str(refusal)) from None
        except (ValueError, csv.Error, RecursionError) as error:
            raise Refused(400, f"the body is no {content_type}: {error}") from None
        if not rows:
            raise Refused(400, "the request has no rows")
        return json.dumps(rows)

    def check_style(self, rows: Sequence[Sequence[str | None]]) -> None:
        """With decimal commas in training, `1.234` is 1234 only if the whole request has that style."""
        commas = self.flow.get("commas", {})
        places = [(at, name) for at, name in enumerate(self.flow["needed"]) if name in commas]
        cells = [
            (number, name, (row[at] or "").strip())
            for number, row in enumerate(rows, 1)
            for at, name in places
        ]
        clear = [text for *_, text in cells if not TWO_WAYS.fullmatch(text)]
        has_commas = self.request.has_semicolons or any(map(ONLY_COMMA.fullmatch, clear))
        is_like_source = has_commas and not any(map(ONLY_POINT.fullmatch, clear))
        for number, name, text in cells:
            if TWO_WAYS.fullmatch(text) and not (is_like_source and commas[name]):
                raise Refusal(
                    f"row {number}: column {shown(name)} has {shown(text)}, which can be read in two "
                    f"ways, because the source has decimal commas: write {text.replace('.', '')} or {text}0"
                )

    def predict(self, data: Any, model: Any) -> Any:
        self.rows = data
        try:
            return [row for (row,) in model.execute("EXECUTE answer").fetchall()]
        except (duckdb.InvalidInputException, duckdb.DataError) as error:
            raise Refused(400, explained(error)) from None

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        kind = formats.negotiate(accept, (CSV, JSON, JSON_LINES))
        if kind == CSV:
            # Without a header, because every model takes that.
            return formats.write_csv(prediction), CSV
        readers = {name: READERS.get(own, str) for name, own in self.flow["outputs"].items()}
        rows = [
            {
                name: cell if cell is None else read(cell)
                for (name, read), cell in zip(readers.items(), row, strict=True)
            }
            for row in prediction
        ]
        if kind == JSON:
            return formats.write_json({"instances": rows}), JSON
        return "".join(formats.write_json(row) + "\n" for row in rows), JSON_LINES
