"""Prepares the rows of a request as a flow has prepared those for training."""

import functools
import json
import re
import sqlite3
from pathlib import Path
from typing import Any

import duckdb

from ... import table
from ...files import Refusal
from ...reading.database import explained
from ...serving import formats, tables
from ...serving.defaults import Defaults
from ...serving.formats import CSV, JSON, JSON_LINES, Answer, Refused
from . import FILE, JOINED, earlier

# A column of integers can pass on a fraction.
READERS: dict[str, Any] = {"integer": json.loads, "number": float, "boolean": "true".__eq__}
WHOLE = (
    "; the flow uses this column as whole numbers: to take fractions, give it the type `number` "
    "in `types` of the source, and run the flow again"
)


class Served(Defaults):
    content_type = CSV

    def load(self, folder: Path) -> Any:
        self.flow = flow = json.loads((folder / FILE).read_text())
        stored = folder / table.INPUTS_FILE
        self.is_earlier = not stored.exists()
        self.inputs = earlier.inputs(flow) if self.is_earlier else json.loads(stored.read_text())
        # So a fraction is refused: the query would round it, or a step would misread its text.
        needed = [
            it for it in tables.needed(self.inputs) if it["name"] not in flow.get("fractional", ())
        ]
        self.types = {it["name"]: it["type"] for it in needed if it["type"] in ("integer", "text")}
        off = dict.fromkeys(("autoinstall_known_extensions", "autoload_known_extensions"), False)
        connection = duckdb.connect(config={**off, "threads": 1})
        connection.execute("SET TimeZone = 'UTC'; SET enable_external_access = false")
        joined = sqlite3.connect(f"{(folder / JOINED).absolute().as_uri()}?immutable=1", uri=True)

        def look_up(key: str) -> str:
            found = joined.execute("SELECT cells FROM joined WHERE key = ?", [key]).fetchone()
            return str(found[0]) if found else "[]"

        @functools.lru_cache(1 << 16)
        def converted(number: int, text: str) -> str:
            """For the step `convert`: a clean cell, or `!` and why there is none."""
            options = flow["conversions"][number]
            body = json.dumps([{options["like"]["layout"]["columns"][0]["name"]: text}])
            try:
                return table.parse(body.encode(), JSON, **options).cells[0][0] or ""
            except Refusal as refusal:
                return "!" + re.sub(r" \(request[^)]*\)", "", str(refusal))

        # With parameters or tables, DuckDB would plan the query for each request.
        self.rows = "[]"
        connection.create_function("request_rows", lambda: self.rows, [], "TEXT", side_effects=True)
        connection.create_function("look_up", look_up, ["TEXT"], "TEXT")
        connection.create_function("converted", converted, ["INTEGER", "TEXT"], "TEXT")
        connection.execute(f"PREPARE answer AS {flow['query']}")
        return connection

    def prepare(self, model: Any, is_predicting: bool) -> None:
        pass

    def accept(self, model: Any) -> str:
        return CSV

    def layout(self, model: Any) -> dict[str, Any]:
        # A chain compares these with the columns of the next model.
        outputs = [{"name": name, "type": kind} for name, kind in self.flow["outputs"].items()]
        own = {"outputs": outputs, "is_earlier": self.is_earlier}
        return {**self.inputs, **own, "answers": {"kind": "other"}}

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        """It also runs the query, because that finds unknown categories, too."""
        try:
            cells = formats.read_table(
                body, content_type, like=self.inputs, types=self.types, asks=True
            )
        except Refused as refused:
            status, text = refused.args
            is_fraction = re.search(r"has `[^`]*\d[.,]\d.*expected a whole number$", text)
            raise Refused(status, text + WHOLE * bool(is_fraction)) from None
        columns = tables.columns(cells, self.inputs)
        if self.is_earlier:
            columns = list(map(earlier.for_query, columns, self.flow["needed"].values()))
        return self.prepared(list(zip(*columns, strict=True)), model)

    def prepared(self, rows: list[Any], model: Any) -> list[Any]:
        """`rows`: the clean cells of the needed columns."""
        self.rows = json.dumps(rows)
        try:
            found = model.execute("EXECUTE answer").fetchall()
        except (duckdb.InvalidInputException, duckdb.DataError) as error:
            raise Refused(400, explained(error)) from None
        for at, name in enumerate(self.flow.get("watched", ())):
            count = sum(bool(row[1][at]) for row in found)
            tables.unknown[name] = max(count, tables.unknown.get(name, 0))
        return [row[0] for row in found]

    def predict(self, data: Any, model: Any) -> Any:
        return data

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        kind = formats.negotiate(accept, (CSV, JSON, JSON_LINES))
        if kind == CSV and "header=present" in accept:
            # A chain asks so for a model that knows names.
            exact = "; exact=1" * ("exact=1" in accept)
            text = formats.write_csv([list(self.flow["outputs"]), *prediction])
            return text, f"{CSV}{exact}; header=present"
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
