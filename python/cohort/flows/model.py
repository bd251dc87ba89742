"""Saves what a flow has fitted, as one query for the rows of a request."""

import json
import sqlite3
from contextlib import closing
from importlib import resources
from importlib.metadata import version
from pathlib import Path

from .. import table as reader
from ..algorithms import MARKER
from ..algorithms.flow import FILE, JOINED
from ..reading import Column, zones
from ..reading.sources import cast
from .table import Table


def with_fractions(table: Table, needed: list[str]) -> list[str]:
    """The columns of integers in which a request may have a fraction."""
    columns = table.source.columns
    names = [it for it in needed if columns[it].type == "integer" and it not in table.whole]
    if not names:
        return []
    # Long numbers are ids, and DOUBLE would change their last digits.
    tests = ", ".join(f"max(abs({columns[it].sql}::DOUBLE)) > 1e12" for it in names)
    are_long = table.db.one(f"SELECT {tests} FROM (FROM {table.source.sql} LIMIT 10000)")
    return [name for name, is_long in zip(names, are_long, strict=True) if not is_long]


def save(table: Table, folder: Path) -> list[str]:
    """Returns the columns that a request needs."""
    outputs = {name: it for name, it in table.columns.items() if name != table.target}
    origins = frozenset[str]().union(*(it.origins for it in outputs.values()))
    layout, cells = table.source.layout, list[str]()
    names = list(table.source.columns)
    needed = [name for name in names if name in origins] or names
    fractional = with_fractions(table, needed)

    def written(column: Column) -> str:
        text = f"{zones.written(column)}::VARCHAR"
        is_double = column.type == "integer" and not column.origins.isdisjoint(fractional)
        return rf"regexp_replace({text}, '^-(0)\.0$|\.0$', '\1')" if is_double else text

    for (name, column), described in zip(
        table.source.columns.items(), layout["columns"], strict=True
    ):
        text = f"cells[{needed.index(name) + 1}]" if name in needed else "(NULL::VARCHAR)"
        read = described | {"type": "number"} if name in fractional else described
        pairs = zip(cast(text, read), column.held(), strict=False)
        cells += [f"{sql} AS {own}" for sql, own in pairs]
        described["categories"] = table.categories.get(name)
    rows = """SELECT unnest(list) AS cells, generate_subscripts(list, 1) - 1 AS place
        FROM (SELECT from_json(request_rows(), '[["VARCHAR"]]') AS list)"""
    answers = ", ".join(map(written, outputs.values()))
    unknown = ", ".join(sql for _, sql in table.unknown)
    # An earlier attempt may have left it.
    (folder / JOINED).unlink(missing_ok=True)
    with closing(sqlite3.connect(folder / JOINED)) as joined, joined:
        joined.execute("CREATE TABLE joined (key TEXT PRIMARY KEY, cells TEXT) WITHOUT ROWID")
        for query in table.lookups:
            cursor = table.db.connection.execute(query)
            while batch := cursor.fetchmany(10_000):
                joined.executemany("INSERT INTO joined VALUES (?, ?)", batch)
    fitted = {
        "outputs": {name: it.type for name, it in outputs.items()},
        "fractional": fractional,
        "conversions": table.conversions,
        # The second column of the query says for each whether its value is unknown.
        "watched": [name for name, _ in table.unknown],
        "query": f"WITH request AS (SELECT {', '.join(cells)}, place FROM ({rows})) "
        f"SELECT [{answers}], [{unknown}] FROM {table.served} ORDER BY place",
    }
    is_label = table.target in names and table.target not in needed
    label = names.index(table.target) if table.target and is_label else None
    inputs = reader.inputs(layout, [*map(names.index, needed)], label)
    (folder / reader.INPUTS_FILE).write_text(json.dumps(inputs))
    (folder / FILE).write_text(json.dumps(fitted))
    (folder / MARKER).write_text(json.dumps({"cohort_module": "flow"}))
    assert __package__, "it is a module of a package"
    packages = (
        resources.files(__package__).joinpath("requirements.txt").read_text().splitlines(True)
    )
    # Another version could compute the query differently.
    kept = [it for it in packages if not it.startswith(("psycopg", "duckdb"))]
    (folder / "requirements.txt").write_text("".join(kept) + f"duckdb=={version('duckdb')}\n")
    return needed
