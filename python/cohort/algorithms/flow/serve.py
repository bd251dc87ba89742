"""Prepares the rows of a request as a flow has prepared those for training."""

import csv
import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import duckdb

from ...files import Refusal
from ...reading.database import explained
from ...serving import formats
from ...serving.defaults import Defaults
from ...serving.formats import CSV, JSON, JSON_LINES, Answer, Refused
from ..preparation import Preparation
from . import FILE

READERS: dict[str, Any] = {"integer": int, "number": float, "boolean": "true".__eq__}


class Request(Preparation):
    """Finds the needed columns, and leaves their texts to the query."""

    def with_point(self, cell: Any) -> Any:
        return cell

    def places(self, width: int) -> Sequence[int]:
        if width == self.width - 1 != len(self.features) and self.label == self.width:
            # No column is known to be left out.
            raise Refusal(f"found {width} columns, expected {self.width}")
        return super().places(width)


def text_of(cell: Any, kind: str) -> str | None:
    if isinstance(cell, float) and cell != cell:  # noqa: PLR0124
        return None
    if isinstance(cell, float) and kind == "number" and "e" not in repr(cell):
        # The training data may have had points between groups of digits.
        return f"{cell!r}e0"
    if isinstance(cell, float) and cell.is_integer() and kind != "number":
        return str(int(cell))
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
        connection.execute("SET TimeZone = 'UTC'")
        for name in flow["lookups"]:
            connection.execute(f"CREATE TABLE {name} AS FROM '{name}.parquet'")
        connection.execute("SET enable_external_access = false")
        return connection

    def prepare(self, model: Any, is_predicting: bool) -> None:
        pass

    def accept(self, model: Any) -> str:
        return CSV

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        rows, kinds = list[list[str | None]](), list(self.flow["needed"].values())
        try:
            for record in self.request.records(body, content_type):
                try:
                    rows.append(list(map(text_of, self.request.cells(record), kinds)))
                except Refusal as refusal:
                    raise Refusal(f"row {len(rows) + 1}: {refusal}") from None
        except Refusal as refusal:
            raise Refused(400, str(refusal)) from None
        except (ValueError, csv.Error, RecursionError) as error:
            raise Refused(400, f"the body is no {content_type}: {error}") from None
        if not rows:
            raise Refused(400, "the request has no rows")
        return json.dumps(rows)

    def predict(self, data: Any, model: Any) -> Any:
        try:
            return [row for (row,) in model.execute(self.flow["query"], [data]).fetchall()]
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
