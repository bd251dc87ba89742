"""Converts strings to other types. The table reader does the parsing, for columns and constants alike."""

import json
import re
from dataclasses import replace

from .. import table as reader
from ..files import InputError, format_count, format_value
from ..reading import Column, literal, zones
from ..reading.database import NUMERIC_TYPES, SQL_TYPES
from ..reading.sources import cast, read_csv_sql
from .settings import Settings
from .table import FlowTable

# Conversions that SQL can do without guessing a format.
UNAMBIGUOUS_CASTS = {
    ("timestamp", "date"),
    ("date", "timestamp"),
    ("integer", "number"),
    ("boolean", "integer"),
    ("boolean", "number"),
}


def constant_sql(table: FlowTable, name: str, text: str) -> tuple[str, bool]:
    """Returns SQL for a user's value in a column's type, and whether the value has a time zone."""
    column_type = table.column(name).type
    if column_type == "text":
        return literal(text), False

    candidate_types = {"integer": NUMERIC_TYPES, "date": ("date", "timestamp")}.get(
        column_type, (column_type,)
    )
    for target_type in candidate_types:
        try:
            parsed = reader.parse(
                json.dumps([{"v": text}]).encode(), "application/json", rest=target_type
            )
        except InputError:
            continue
        ((value,),), (column,) = parsed.cells, parsed.columns
        if value and (target_type != "date" or ":" not in text):
            return cast(literal(value), column)[0], bool(column.get("zone"))

    date_example = "a date such as 2024-12-31"
    expected = (
        "a number"
        if column_type in NUMERIC_TYPES
        else "true or false"
        if column_type == "boolean"
        else date_example
    )
    raise InputError(
        f"found {format_value(text)} for column {format_value(name)}, expected {expected}"
    )


def convert_with_reader(table: FlowTable, name: str, settings: Settings) -> Column:
    """Adds a column of converted values to both the table's query and the serving query."""
    db = table.db
    column = table.columns[name]
    target_type = settings["to"]
    text = f"{column.sql}::VARCHAR"
    raw_file = db.new_file("jsonl")
    converted_file = db.new_file("csv")
    # The format is inferred from all values, so one process reads them.
    values = db.gather(f"SELECT {text} AS value FROM {table.sql}", is_large=True)
    db.all(
        f"COPY (SELECT json_object({literal(name.strip())}, value) FROM {values}) "
        f"TO {literal(str(raw_file))} (FORMAT csv, HEADER false, QUOTE '', DELIMITER '\x01')"
    )

    read_options: Settings = {
        key: settings[key] for key in ("decimal", "date_format") if key in settings
    }
    read_options |= {} if column.type == "text" else {"decimal": "."}
    read_options |= {
        "drops_misfits": settings["invalid"] == "missing",
        "is_earlier": table.is_legacy,
    }
    read_options |= {"types": {name.strip(): target_type}}
    try:
        result = reader.read([raw_file], converted_file, is_request=True, **read_options)
    except InputError as error:
        raise InputError(rewrite_location(table, str(error), raw_file.name)) from None
    raw_file.unlink()

    table.whole |= column.origins
    table.notes += [rewrite_location(table, it, raw_file.name) for it in result.notes]
    if invalid_count := sum(result.misfits.values()):
        table.notes.append(
            f"{format_count(invalid_count, 'value')} of {format_value(name)} could not be converted"
        )

    (column_info,), column_id = result.columns, next(table.numbers)
    new_column = Column(f"d{column_id}", target_type, origins=column.origins)
    if column_info.get("zone") and not table.is_legacy:
        new_column = replace(new_column, offset=f"z{column_id}")

    def select_list(cell: str) -> str:
        pairs = zip(cast(cell, column_info), new_column.held(), strict=False)
        return ", ".join(f"{sql} AS {alias}" for sql, alias in pairs)

    # Preserve the row index, `place`, because it determines the split.
    cells = db.align(read_csv_sql(converted_file, {"cell": "VARCHAR"}), table.sql)
    joined_rows = f"{table.sql} POSITIONAL JOIN {cells}"
    stored_table, _ = db.keep(
        f"SELECT {table.held()}, place AS own, {select_list('cell')} FROM {joined_rows}"
    )
    table.sql = f"(SELECT * EXCLUDE (own, place), own AS place FROM {stored_table})"
    converted_file.unlink()

    # Requests are converted cell by cell, so reuse the format found here instead of inferring it for each cell.
    read_options |= {
        key: column_info[key] for key in ("decimal", "date_format") if column_info[key]
    }
    table.conversions.append({"like": reader.inputs(result.layout, [0], None), **read_options})

    call = f"converted({len(table.conversions) - 1}, {text})"
    cell = f"cell{column_id}"
    # `converted` reports a failure as `!` followed by the message.
    error_sql = f"error('row ' || (place + 1) || ': ' || {cell}[2:])"
    checked_sql = f"CASE WHEN starts_with({cell}, '!') THEN {error_sql} ELSE nullif({cell}, '') END"
    rows = f"(SELECT * REPLACE ({checked_sql} AS {cell}) FROM (SELECT *, {call} AS {cell} FROM {table.serving_sql}))"
    table.serving_sql = f"(SELECT *, {select_list(cell)} FROM {rows})"
    return new_column


def rewrite_location(table: FlowTable, message: str, file: str) -> str:
    """Replaces references to a temporary file in the reader's message with source row numbers."""

    def source_row(match: re.Match[str]) -> str:
        places = table.db.gather(f"SELECT place FROM {table.sql} LIMIT {match[1]}", is_large=True)
        query = f"FROM {places} LIMIT 1 OFFSET {int(match[1]) - 1}"
        return f"row {table.db.one(query)[0] + 1}"

    file_pattern = rf"`?{re.escape(file)}`?"
    return re.sub(
        rf"{file_pattern}:? ?",
        "",
        re.sub(rf"{file_pattern}, (?:line|row) (\d+)", source_row, message),
    )


def convert(table: FlowTable, settings: Settings) -> None:
    target_type = settings["to"]
    for name, column in table.selected_columns(settings).items():
        if target_type == "text":
            table.check_text_use(name)
        if target_type in (column.type, "text") or (column.type, target_type) in UNAMBIGUOUS_CASTS:
            for key in settings.keys() & {"decimal", "date_format"}:
                reason = f"{format_value(name)} has the type {column.type} already: set it for the source"
                table.notes.append(f"`{key}` has no effect, because {reason}")
            sql = {"text": zones.text_output_sql, "date": zones.local_time_sql}.get(
                target_type, lambda it: it.sql
            )(column)
            table.change(
                {name: [(name, sql, target_type)]}, takes_fractions=target_type == "number"
            )
        elif table.rows:
            new_columns = {name: convert_with_reader(table, name, settings)}
            table.show(table.columns | new_columns)
        else:
            table.change({name: [(name, f"NULL::{SQL_TYPES[target_type]}", target_type)]})
