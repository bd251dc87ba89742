"""Saves what a flow has fitted, as one query for the rows of a request."""

import json
import sqlite3
from contextlib import closing
from importlib import resources
from pathlib import Path

from ..algorithms import MARKER
from ..algorithms.flow import FILE, JOINED
from ..reading.database import NUMBERS
from ..reading.forms import FORMS, STANDARD, forms_of, strictly
from ..reading.sources import trimmed, without_missing, without_missing_numbers
from .settings import Keys
from .table import Table


def save(table: Table, options: Keys, folder: Path) -> list[str]:
    """`options`: those of the source. Returns the columns that a request needs."""
    outputs = {name: it for name, it in table.columns.items() if name != table.target}
    origins = frozenset[str]().union(*(it.origins for it in outputs.values()))
    names, cells = list(table.source.columns), []
    needed = [name for name in names if name in origins] or names
    for name, column in table.source.columns.items():
        text = f"cells[{needed.index(name) + 1}]" if name in needed else "NULL::VARCHAR"
        text = without_missing(trimmed(text), options)
        forms = [it for it in forms_of(options) if it.name == column.form]
        forms += [it for it in FORMS if it.name in STANDARD and it.type == column.type]
        value = text if column.type == "text" else strictly(text, name, column.type, forms)
        cells.append(f"{without_missing_numbers(value, column, options)} AS {column.sql}")
    rows = """SELECT unnest(list) AS cells, generate_subscripts(list, 1) - 1 AS place
        FROM (SELECT from_json(request_rows(), '[["VARCHAR"]]') AS list)"""
    answers = ", ".join(f"{it.sql}::VARCHAR" for it in outputs.values())
    # An earlier attempt may have left it.
    (folder / JOINED).unlink(missing_ok=True)
    with closing(sqlite3.connect(folder / JOINED)) as joined, joined:
        joined.execute("CREATE TABLE joined (key TEXT PRIMARY KEY, cells TEXT) WITHOUT ROWID")
        for query in table.lookups:
            cursor = table.db.connection.execute(query)
            while batch := cursor.fetchmany(10_000):
                joined.executemany("INSERT INTO joined VALUES (?, ?)", batch)
    written = {name: it.form for name, it in table.source.columns.items() if it.type in NUMBERS}
    has_commas = options.get("decimal") == "," or any(it.endswith(",") for it in written.values())
    fitted = {
        "names": names,
        "target": table.target,
        "needed": {name: table.source.columns[name].type for name in needed},
        # In a source with decimal commas: the columns of numbers, and whether they had that style.
        "commas": {
            name: form.endswith(",")
            for name, form in written.items()
            if has_commas and name in needed and (form == "integer" or form.endswith(","))
        },
        "outputs": {name: it.type for name, it in outputs.items()},
        "query": f"WITH request AS (SELECT {', '.join(cells)}, place FROM ({rows})) "
        f"SELECT [{answers}] FROM {table.served} ORDER BY place",
    }
    (folder / FILE).write_text(json.dumps(fitted))
    (folder / MARKER).write_text(json.dumps({"cohort_module": "flow"}))
    assert __package__, "it is a module of a package"
    packages = (
        resources.files(__package__).joinpath("requirements.txt").read_text().splitlines(True)
    )
    (folder / "requirements.txt").write_text("".join(it for it in packages if "psycopg" not in it))
    return needed
