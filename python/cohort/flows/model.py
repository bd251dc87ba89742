"""Saves a fitted data preparation flow as a single query over a request's rows."""

import json
import sqlite3
from contextlib import closing
from importlib import resources
from importlib.metadata import version
from pathlib import Path

from .. import table as reader
from ..algorithms import ALGORITHM_FILE
from ..algorithms.flow import FLOW_FILE, JOINED_TABLES_FILE
from ..reading import Column, zones
from ..reading.sources import cast
from .table import FlowTable


def columns_accepting_fractions(table: FlowTable, required_columns: list[str]) -> list[str]:
    """Returns the integer columns for which a request may supply fractional values."""
    columns = table.source.columns
    names = [
        it for it in required_columns if columns[it].type == "integer" and it not in table.whole
    ]
    if not names:
        return []

    # Long integers are IDs, and DOUBLE would change their last digits.
    checks = ", ".join(f"max(abs({columns[it].sql}::DOUBLE)) > 1e12" for it in names)
    values = f"SELECT {', '.join(columns[it].sql for it in names)} FROM {table.source.sql}"
    are_long = table.db.one(f"SELECT {checks} FROM {table.db.first_rows(values, 10_000)}")
    return [name for name, is_long in zip(names, are_long, strict=True) if not is_long]


def save(table: FlowTable, folder: Path) -> list[str]:
    """Writes the model to `folder`, and returns the columns that a request must provide."""
    outputs = {name: it for name, it in table.columns.items() if name != table.target}
    origins = frozenset[str]().union(*(it.origins for it in outputs.values()))
    layout = table.source.layout
    cells = list[str]()
    names = list(table.source.columns)
    required_columns = [name for name in names if name in origins] or names
    fractional_columns = columns_accepting_fractions(table, required_columns)

    def output_sql(column: Column) -> str:
        text = f"{zones.text_output_sql(column)}::VARCHAR"
        is_double = column.type == "integer" and not column.origins.isdisjoint(fractional_columns)
        # Strip the `.0` from integers that were computed as DOUBLE, and the sign from zero.
        return rf"regexp_replace({text}, '^-(0)\.0$|\.0$', '\1')" if is_double else text

    for (name, column), column_info in zip(
        table.source.columns.items(), layout["columns"], strict=True
    ):
        text = (
            f"cells[{required_columns.index(name) + 1}]"
            if name in required_columns
            else "(NULL::VARCHAR)"
        )
        read_as = column_info | {"type": "number"} if name in fractional_columns else column_info
        pairs = zip(cast(text, read_as), column.held(), strict=False)
        cells += [f"{sql} AS {alias}" for sql, alias in pairs]
        column_info["categories"] = table.categories.get(name)

    rows = """SELECT unnest(list) AS cells, generate_subscripts(list, 1) - 1 AS place
        FROM (SELECT from_json(request_rows(), '[["VARCHAR"]]') AS list)"""
    output_list = ", ".join(map(output_sql, outputs.values()))
    unknown_checks = ", ".join(sql for _, sql in table.unknown)

    # An earlier attempt may have left this file behind.
    (folder / JOINED_TABLES_FILE).unlink(missing_ok=True)
    with closing(sqlite3.connect(folder / JOINED_TABLES_FILE)) as lookup_db, lookup_db:
        lookup_db.execute("CREATE TABLE joined (key TEXT PRIMARY KEY, cells TEXT) WITHOUT ROWID")
        for query in table.lookups:
            cursor = table.db.connection.execute(f"FROM {table.db.gather(query, is_large=True)}")
            while batch := cursor.fetchmany(10_000):
                lookup_db.executemany("INSERT INTO joined VALUES (?, ?)", batch)

    model_spec = {
        "outputs": {name: it.type for name, it in outputs.items()},
        "fractional": fractional_columns,
        "conversions": table.conversions,
        # The query's second column flags which of these columns have an unknown value.
        "watched": [name for name, _ in table.unknown],
        "query": f"WITH request AS (SELECT {', '.join(cells)}, place FROM ({rows})) "
        f"SELECT [{output_list}], [{unknown_checks}] FROM {table.serving_sql} ORDER BY place",
    }

    is_label = table.target in names and table.target not in required_columns
    label = names.index(table.target) if table.target and is_label else None
    inputs = reader.inputs(layout, [*map(names.index, required_columns)], label)
    (folder / reader.INPUTS_FILE).write_text(json.dumps(inputs))
    (folder / FLOW_FILE).write_text(json.dumps(model_spec))
    (folder / ALGORITHM_FILE).write_text(json.dumps({"cohort_module": "flow"}))

    assert __package__, "it is a module of a package"
    packages = (
        resources.files(__package__).joinpath("requirements.txt").read_text().splitlines(True)
    )
    # Pin DuckDB, since another version could evaluate the query differently.
    requirements = [it for it in packages if not it.startswith(("psycopg", "duckdb"))]
    (folder / "requirements.txt").write_text(
        "".join(requirements) + f"duckdb=={version('duckdb')}\n"
    )
    return required_columns
