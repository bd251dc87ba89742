"""Texts as values of another type. The reader of tables decides, for a column as for one value."""

import json
import re
from dataclasses import replace

from .. import table as reader
from ..files import Refusal, counted, shown
from ..reading import Column, literal, zones
from ..reading.database import NUMBERS, TYPES
from ..reading.sources import cast, scan
from .settings import Keys
from .table import Table

# SQL can do these without a guess.
CASTS = {
    ("timestamp", "date"),
    ("date", "timestamp"),
    ("integer", "number"),
    ("boolean", "integer"),
    ("boolean", "number"),
}


def constant(table: Table, name: str, text: str) -> tuple[str, bool]:
    """SQL for a user's value of the type of a column, and whether it names its zone."""
    own = table.column(name).type
    if own == "text":
        return literal(text), False
    kinds = {"integer": NUMBERS, "date": ("date", "timestamp")}.get(own, (own,))
    for kind in kinds:
        try:
            found = reader.parse(json.dumps([{"v": text}]).encode(), "application/json", rest=kind)
        except Refusal:
            continue
        ((value,),), (column,) = found.cells, found.columns
        if value and (kind != "date" or ":" not in text):
            return cast(literal(value), column)[0], bool(column.get("zone"))
    dated = "a date such as 2024-12-31"
    expected = "a number" if own in NUMBERS else "true or false" if own == "boolean" else dated
    raise Refusal(f"found {shown(text)} for column {shown(name)}, expected {expected}")


def through_reader(table: Table, name: str, keys: Keys) -> Column:
    """Adds a column with the converted values, to the table and to requests."""
    db, column, kind = table.db, table.columns[name], keys["to"]
    text, source, clean = f"{column.sql}::VARCHAR", db.new_file("jsonl"), db.new_file("csv")
    db.all(
        f"COPY (SELECT json_object({literal(name.strip())}, {text}) FROM {table.sql}) "
        f"TO {literal(str(source))} (FORMAT csv, HEADER false, QUOTE '', DELIMITER '\x01')"
    )
    rules: Keys = {key: keys[key] for key in ("decimal", "date_format") if key in keys}
    rules |= {} if column.type == "text" else {"decimal": "."}
    rules |= {"drops_misfits": keys["invalid"] == "missing", "is_earlier": table.is_legacy}
    rules |= {"types": {name.strip(): kind}}
    try:
        found = reader.read([source], clean, is_request=True, **rules)
    except Refusal as refusal:
        raise Refusal(with_row(table, str(refusal), source.name)) from None
    source.unlink()
    table.whole |= column.origins
    table.notes += [with_row(table, it, source.name) for it in found.notes]
    if lost := sum(found.misfits.values()):
        table.notes.append(f"{counted(lost, 'value')} of {shown(name)} did not fit")
    (described,), number = found.columns, next(table.numbers)
    made = Column(f"d{number}", kind, origins=column.origins)
    if described.get("zone") and not table.is_legacy:
        made = replace(made, offset=f"z{number}")

    def selected(cell: str) -> str:
        pairs = zip(cast(cell, described), made.held(), strict=False)
        return ", ".join(f"{sql} AS {own}" for sql, own in pairs)

    # `place` decides the split, so it stays.
    both = f"{table.sql} POSITIONAL JOIN {scan(clean, {'cell': 'VARCHAR'})}"
    kept, _ = db.keep(f"SELECT {table.held()}, place AS own, {selected('cell')} FROM {both}")
    table.sql = f"(SELECT * EXCLUDE (own, place), own AS place FROM {kept})"
    clean.unlink()

    # Requests are converted cell by cell, so none may have a style of its own.
    rules |= {key: described[key] for key in ("decimal", "date_format") if described[key]}
    table.conversions.append({"like": reader.inputs(found.layout, [0], None), **rules})
    call = f"converted({len(table.conversions) - 1}, {text})"
    cell = f"cell{number}"
    refused = f"error('row ' || (place + 1) || ': ' || {cell}[2:])"
    checked = f"CASE WHEN starts_with({cell}, '!') THEN {refused} ELSE nullif({cell}, '') END"
    rows = f"(SELECT * REPLACE ({checked} AS {cell}) FROM (SELECT *, {call} AS {cell} FROM {table.served}))"
    table.served = f"(SELECT *, {selected(cell)} FROM {rows})"
    return made


def with_row(table: Table, message: str, file: str) -> str:
    """The user does not know the file that the reader names."""

    def row(found: re.Match[str]) -> str:
        query = f"SELECT place FROM {table.sql} LIMIT 1 OFFSET {int(found[1]) - 1}"
        return f"row {table.db.one(query)[0] + 1}"

    named = rf"`?{re.escape(file)}`?"
    return re.sub(rf"{named}:? ?", "", re.sub(rf"{named}, (?:line|row) (\d+)", row, message))


def convert(table: Table, keys: Keys) -> None:
    kind = keys["to"]
    for name, column in table.chosen(keys).items():
        if kind == "text":
            table.uses_as_text(name)
        if kind in (column.type, "text") or (column.type, kind) in CASTS:
            for key in keys.keys() & {"decimal", "date_format"}:
                why = f"{shown(name)} has the type {column.type} already: set it for the source"
                table.notes.append(f"`{key}` has no effect, because {why}")
            sql = {"text": zones.written, "date": zones.local}.get(kind, lambda it: it.sql)(column)
            table.change({name: [(name, sql, kind)]}, takes_fractions=kind == "number")
        elif table.rows:
            made = {name: through_reader(table, name, keys)}
            table.show(table.columns | made)
        else:
            table.change({name: [(name, f"NULL::{TYPES[kind]}", kind)]})
