"""Serves a flow: applies its data preparation steps to request rows, exactly as in training."""

import functools
import json
import re
import sqlite3
from pathlib import Path
from typing import Any

import duckdb

from ... import table
from ...files import InputError
from ...reading.database import format_database_error
from ...serving import formats, tables
from ...serving.defaults import DefaultHandlers
from ...serving.formats import CSV, JSON, JSON_LINES, EncodedResponse, RequestError
from . import FLOW_FILE, JOINED_TABLES_FILE, earlier

# Integers are parsed as JSON, because an integer column may pass a fraction through.
PARSER_BY_TYPE: dict[str, Any] = {"integer": json.loads, "number": float, "boolean": "true".__eq__}
INTEGER_COLUMN_HINT = (
    "; the flow uses this column as integers: to accept decimals, set its type to `number` "
    "in the source's `types`, and run the flow again"
)


class Served(DefaultHandlers):
    content_type = CSV

    def load(self, folder: Path) -> Any:
        self.flow = flow = json.loads((folder / FLOW_FILE).read_text())
        inputs_path = folder / table.INPUTS_FILE
        # Models in the legacy format have no inputs file.
        self.is_legacy = not inputs_path.exists()
        self.inputs = (
            earlier.reconstruct_inputs(flow)
            if self.is_legacy
            else json.loads(inputs_path.read_text())
        )

        # Enforce these types to reject fractions, which the query would round or a step would misread.
        strict_columns = [
            it
            for it in tables.needed_columns(self.inputs)
            if it["name"] not in flow.get("fractional", ())
        ]
        self.types = {
            it["name"]: it["type"] for it in strict_columns if it["type"] in ("integer", "text")
        }

        no_extensions = dict.fromkeys(
            ("autoinstall_known_extensions", "autoload_known_extensions"), False
        )
        connection = duckdb.connect(config={**no_extensions, "threads": 1})
        connection.execute("SET TimeZone = 'UTC'; SET enable_external_access = false")
        joined_db = sqlite3.connect(
            f"{(folder / JOINED_TABLES_FILE).absolute().as_uri()}?immutable=1", uri=True
        )

        def look_up(key: str) -> str:
            row = joined_db.execute("SELECT cells FROM joined WHERE key = ?", [key]).fetchone()
            return str(row[0]) if row else "[]"

        @functools.lru_cache(1 << 16)
        def convert_cell(conversion_index: int, text: str) -> str:
            """Implements the `convert` step. Returns the normalized cell, or `!` followed by the error."""
            options = flow["conversions"][conversion_index]
            body = json.dumps([{options["like"]["layout"]["columns"][0]["name"]: text}])
            try:
                return table.parse(body.encode(), JSON, **options).cells[0][0] or ""
            except InputError as error:
                return "!" + re.sub(r" \(request[^)]*\)", "", str(error))

        # Pass the rows through a function, because with parameters or tables DuckDB would replan every request.
        self.rows = "[]"
        connection.create_function("request_rows", lambda: self.rows, [], "TEXT", side_effects=True)
        connection.create_function("look_up", look_up, ["TEXT"], "TEXT")
        connection.create_function("converted", convert_cell, ["INTEGER", "TEXT"], "TEXT")
        connection.execute(f"PREPARE answer AS {flow['query']}")
        return connection

    def prepare(self, model: duckdb.DuckDBPyConnection, is_predicting: bool) -> None:
        pass

    def accept(self, model: duckdb.DuckDBPyConnection) -> str:
        return CSV

    def layout(self, model: duckdb.DuckDBPyConnection) -> dict[str, Any]:
        # When models are chained, these output columns are checked against the next model's input columns.
        outputs = [{"name": name, "type": kind} for name, kind in self.flow["outputs"].items()]
        details = {"outputs": outputs, "is_earlier": self.is_legacy}
        return {**self.inputs, **details, "answers": {"kind": "other"}}

    def decode(self, body: bytes, content_type: str, model: duckdb.DuckDBPyConnection) -> Any:
        """Decodes the request and also runs the query, which detects unknown categories too."""
        try:
            cells = formats.read_table(
                body, content_type, like=self.inputs, types=self.types, asks=True
            )
        except RequestError as error:
            status, text = error.args
            is_fraction = re.search(r"has `[^`]*\d[.,]\d.*expected a whole number$", text)
            raise RequestError(status, text + INTEGER_COLUMN_HINT * bool(is_fraction)) from None

        columns = tables.columns(cells, self.inputs)
        if self.is_legacy:
            columns = list(map(earlier.adapt_cells, columns, self.flow["needed"].values()))
        return self.prepared(list(zip(*columns, strict=True)), model)

    def prepared(self, rows: list[Any], model: duckdb.DuckDBPyConnection) -> list[Any]:
        """Runs the flow's query on `rows`, which hold the normalized cells of the required columns."""
        self.rows = json.dumps(rows)
        try:
            results = model.execute("EXECUTE answer").fetchall()
        except (duckdb.InvalidInputException, duckdb.DataError) as error:
            raise RequestError(400, format_database_error(error)) from None

        # Each result is (output cells, a flag per watched column that is set if its category is unknown).
        for index, name in enumerate(self.flow.get("watched", ())):
            unknown_count = sum(bool(row[1][index]) for row in results)
            tables.unknown_categories[name] = max(
                unknown_count, tables.unknown_categories.get(name, 0)
            )
        return [row[0] for row in results]

    def predict(self, data: Any, model: duckdb.DuckDBPyConnection) -> Any:
        return data

    def encode(
        self, prediction: Any, accept: str, model: duckdb.DuckDBPyConnection
    ) -> EncodedResponse:
        response_type = formats.negotiate(accept, (CSV, JSON, JSON_LINES))
        if response_type == CSV and "header=present" in accept:
            # A model chain requests a header if the next model matches columns by name.
            exact = "; exact=1" * ("exact=1" in accept)
            text = formats.write_csv([list(self.flow["outputs"]), *prediction])
            return text, f"{CSV}{exact}; header=present"
        if response_type == CSV:
            # Omit the header by default, because every model accepts that.
            return formats.write_csv(prediction), CSV

        parsers = {
            name: PARSER_BY_TYPE.get(column_type, str)
            for name, column_type in self.flow["outputs"].items()
        }
        rows = [
            {
                name: cell if cell is None else parse(cell)
                for (name, parse), cell in zip(parsers.items(), row, strict=True)
            }
            for row in prediction
        ]
        if response_type == JSON:
            return formats.write_json({"instances": rows}), JSON
        return "".join(formats.write_json(row) + "\n" for row in rows), JSON_LINES
