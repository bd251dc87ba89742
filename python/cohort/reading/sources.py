"""Loads a data source into DuckDB, with the column names and types that the table reader detects."""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import duckdb

from .. import table
from ..files import (
    InputError,
    check_column_count,
    format_list,
    format_value,
    list_data_files,
    plain_reading_problem,
)
from ..monitor.tables import literal, parquet_scan, sql_path_list
from . import zones
from .database import (
    SQL_TYPES,
    Column,
    Database,
    Frame,
    cast_to_supported_type,
    format_database_error,
    is_wide_integer,
    quoted,
    unique,
)
from .databases import copy_sqlite, is_sqlite
from .exports import export

Json = dict[str, Any]
NON_DATA_FILES = re.compile(r"_.*|(readme|license)(\.md|\.txt)?", re.IGNORECASE)
MAX_LINE_BYTES = 2 << 20
# Maps source option keys to the table reader's parameter names.
READER_OPTION_NAMES = {"delimiter": "separator", "legacy": "is_earlier"} | {
    it: it
    for it in ("encoding", "decimal", "date_format", "sheet", "header", "skip", "missing", "types")
}


def read(
    db: Database,
    source: Path | str,
    options: Mapping[str, Any] | None = None,
    limit: int | None = None,
) -> Frame:
    """Reads up to `limit` rows from a file, a folder or the URI of a server.

    `options` has the keys of a flow's `[source]` section, plus `mentions`, a string that contains the names of the
    columns in use.
    """
    options = options or {}
    reader_options = {
        reader_key: options[key]
        for key, reader_key in READER_OPTION_NAMES.items()
        if key in options
    }
    reader_options |= {"limit": limit, "merges": not options.get("legacy")}
    export_file = db.new_file("txt")
    normalized_csv = db.new_file("csv")
    source_notes = list[str]()

    try:
        root = db.folder
        if exported := export(db, source, options, limit, export_file):
            files = [exported.file]
            source_notes = exported.notes
            if exported.csv_types is not None:
                types = exported.csv_types | reader_options.get("types", {})
                reader_options |= {"types": types, "header": True, "is_exact": True}
        elif is_sqlite((files := files_of(source := Path(source)))[0]):
            copy_sqlite(files, options, limit, export_file)
            files = [export_file]
        elif options.get("table") or options.get("query"):
            raise InputError(
                f"{format_value(source.name)} is not a database: remove `table` and `query`"
            )
        elif "format" not in options and (problem := plain_reading_problem(source)):
            raise InputError(problem)
        else:
            root = source if source.is_dir() else source.parent

        parquet_types = read_parquet_types(db, files)
        # Only the table reader can check whether wide integers fit in 64 bits, so DuckDB must not read such files
        # directly.
        can_read_directly = bool(parquet_types) and not any(
            map(is_wide_integer, parquet_types.values())
        )
        can_read_directly = can_read_directly and (
            limit is not None or not has_infinity(db, files, parquet_types)
        )
        parsed_table = db.parse_table(
            files, normalized_csv, root, can_read_directly, **reader_options
        )

        check_column_count(len(parsed_table.columns))
        for name in () if options.get("lenient_types") else options.get("types", ()):
            if name not in parsed_table.names:
                raise InputError(
                    f"`types` lists {format_value(name)}, but the columns are {format_list(parsed_table.names)}"
                )

        rows_sql = (
            load_parquet(db, parsed_table, parquet_types, limit)
            if parsed_table.direct
            else load_normalized_csv(db, parsed_table, normalized_csv)
        )
        frame = build_frame(db, parsed_table, rows_sql, parquet_types, options)
        notes = [it.replace(export_file.name, "the database") for it in frame.notes]
        return replace(frame, notes=[*source_notes, *notes])
    except InputError as input_error:
        raise InputError(str(input_error).replace(export_file.name, "the database")) from None
    except (duckdb.Error, OSError) as error:
        raise InputError(f"cannot read the table: {format_database_error(error)}") from None
    finally:
        # A Parquet export is read again by each query.
        if export_file not in db.files:
            export_file.unlink(missing_ok=True)
        normalized_csv.unlink(missing_ok=True)


def files_of(source: Path) -> list[Path]:
    files = [
        it
        for it in list_data_files(source)
        if it == source or not NON_DATA_FILES.fullmatch(it.name)
    ]
    if not files:
        raise InputError(f"{format_value(source.name)} is empty")
    return files


def read_parquet_types(db: Database, files: Sequence[Path]) -> dict[str, str]:
    """Returns the DuckDB column types, or an empty dict if DuckDB cannot read the files as Parquet."""
    with files[0].open("rb") as stream, suppress(duckdb.Error):
        if stream.read(4) == b"PAR1":
            return dict(db.describe_columns(f"FROM {parquet_scan(files)}"))
    return {}


def has_infinity(db: Database, files: Sequence[Path], parquet_types: Mapping[str, str]) -> bool:
    """Scans for infinite values, because the table reader sees only the first rows in a direct read."""
    conditions = [
        f"isinf({quoted(it)})"
        for it, column_type in parquet_types.items()
        if column_type in ("FLOAT", "DOUBLE")
    ]
    any_infinite = f"list_contains([{', '.join(conditions)}], true)"
    if not conditions:
        return False
    matches = db.first_rows(f"SELECT 1 FROM {db.scan_parquet(files)} WHERE {any_infinite}", 1)
    return bool(db.all(f"FROM {matches}"))


def read_csv_sql(normalized_csv: Path, types: Mapping[str, str]) -> str:
    """Returns SQL that reads the table reader's normalized CSV output."""
    columns = ", ".join(f"{name}: '{column_type}'" for name, column_type in types.items())
    return (
        f"read_csv({sql_path_list([normalized_csv])}, auto_detect = false, columns = {{{columns}}}, "
        "header = false, delim = ',', quote = '\"', escape = '\"', new_line = '\\n', "
        f"max_line_size = {MAX_LINE_BYTES}, buffer_size = {2 * MAX_LINE_BYTES}, "
        "hive_partitioning = false)"
    )


def cast(cell: str, column: Json) -> Sequence[str]:
    """Returns SQL for a normalized cell's value and, for a timestamp, its UTC offset."""
    if column["type"] == "timestamp":
        return zones.split(cell, column.get("zone"))
    return [f"CAST({cell} AS {SQL_TYPES[column['type']]})"]


def alias_columns(index: int, values: Sequence[str]) -> str:
    # The value is named cN, and its UTC offset oN.
    return ", ".join(f"{sql} AS {prefix}{index}" for sql, prefix in zip(values, "co", strict=False))


def load_normalized_csv(db: Database, parsed_table: table.Table, normalized_csv: Path) -> str:
    """Loads the table reader's output and returns a FROM expression for it.

    Its columns are c0, c1, …, the UTC offsets o0, o1, … of zoned timestamps, and the row number `place`.
    """
    types = dict[str, str]()
    select_list = list[str]()
    for index, column in enumerate(parsed_table.columns):
        cell = f"t{index}"
        has_zone = column["type"] == "timestamp" and column.get("zone")
        types[cell] = "VARCHAR" if has_zone else SQL_TYPES[column["type"]]
        select_list.append(
            alias_columns(index, zones.split(cell, zones.PER_CELL_OFFSET) if has_zone else [cell])
        )

    row_too_long_error = InputError(
        f"a row has more than {MAX_LINE_BYTES >> 20} MiB: shorten or remove it"
    )
    try:
        table_sql, row_count = db.keep_parsed(
            parsed_table,
            normalized_csv,
            lambda file: f"SELECT {', '.join(select_list)} FROM {read_csv_sql(file, types)}",
        )
    except duckdb.Error as error:
        if re.search("Maximum line size of|The Parallel CSV Reader", str(error)):
            raise row_too_long_error from None
        raise

    # DuckDB silently drops a last row that is longer than its buffer.
    if row_count < parsed_table.rows and normalized_csv.stat().st_size > MAX_LINE_BYTES:
        raise row_too_long_error
    return table_sql


def trim_sql(sql: str) -> str:
    # Checking for spaces first is twice as fast as trimming every value.
    has_space = f"{sql} = '' OR starts_with({sql}, ' ') OR ends_with({sql}, ' ')"
    return f"CASE WHEN {has_space} THEN nullif(trim({sql}), '') ELSE {sql} END"


def parquet_value_sql(cell: str, stored_type: str) -> str:
    """Returns SQL that converts a Parquet column to a supported type."""
    if stored_type == "VARCHAR":
        return trim_sql(cell)

    sql, column_type = cast_to_supported_type(cell, stored_type)
    if stored_type == "TIMESTAMP WITH TIME ZONE":
        # The cast consults a calendar even for UTC, and takes 15 times as long.
        return f"CASE WHEN isfinite({cell}) THEN make_timestamp(epoch_us({cell})) ELSE {sql} END"
    return trim_sql(sql) if column_type == "text" else sql


def load_parquet(
    db: Database, parsed_table: table.Table, parquet_types: Mapping[str, str], limit: int | None
) -> str:
    """Returns a FROM expression for Parquet files that need no conversion, with the same columns as for CSV."""
    files = [path for path, _ in parsed_table.direct]
    select_list = list[str]()
    # DuckDB renames a column that differs from another only in case, but keeps their order.
    data_positions = [
        index for index, name in enumerate(parquet_types) if not name.startswith("__index_level_")
    ]
    positions = {name: index for index, name in enumerate(parquet_types)}
    for index, column in enumerate(parsed_table.columns):
        name = column["name"]
        zone = column.get("zone")
        # A partition column has one value per file, which comes from the folder name.
        if name in parsed_table.direct[0][1]:
            values = (partition_values.get(name) for _, partition_values in parsed_table.direct)
            per_file_values = ", ".join(literal(it) if it else "NULL" for it in values)
            select_list.append(
                alias_columns(index, cast(f"([{per_file_values}]::VARCHAR[])[file + 1]", column))
            )
            continue

        position = positions[name] if name in positions else data_positions[index]
        cell = f"t{position}"
        stored_type = list(parquet_types.values())[position]
        sql = f"CAST({parquet_value_sql(cell, stored_type)} AS {SQL_TYPES[column['type']]})"
        select_list.append(
            alias_columns(index, [sql, zones.utc_offset_sql(zone, sql)] if zone else [sql])
        )

    scan = db.scan_parquet(files, has_positions=True) if limit is None else parquet_scan(files)
    aliased_source = f"{scan} t({', '.join(f't{index}' for index in range(len(parquet_types)))})"
    rows_sql = (
        f"(SELECT *, file_index::BIGINT AS file, file_row_number AS place FROM {aliased_source})"
    )
    # Rereading a single file is faster than storing it in a table.
    if len(files) == 1 and limit is None and db.partition_count == 1:
        db.files += files
        return f"(SELECT {', '.join(select_list)}, place FROM {rows_sql})"

    limit_clause = "" if limit is None else f" LIMIT {limit}"
    return db.keep(f"SELECT {', '.join(select_list)} FROM {rows_sql}{limit_clause}")[0]


def build_frame(
    db: Database,
    parsed_table: table.Table,
    rows: str,
    parquet_types: Mapping[str, str],
    options: Mapping[str, Any],
) -> Frame:
    columns = dict[str, Column]()
    column_layouts = list[Json]()
    notes = list(parsed_table.notes)
    is_legacy = options.get("legacy")
    for index, column in enumerate(parsed_table.columns):
        is_index = column["is_index"] and column["type"] == "integer" and not is_legacy
        if is_index and column["name"] not in options.get("mentions", ""):
            notes.append(f"{format_value(column['name'])} is a DataFrame index, so it is left out")
            continue

        name = unique(column["name"], columns)
        zone = column["zone"] or ""
        if name != column["name"]:
            notes.append(
                f"column {format_value(column['name'])} is renamed to {format_value(name)}"
            )

        has_local_time = (
            bool(zone) and column["type"] == "timestamp" and not zones.UTC.fullmatch(zone)
        )
        if has_local_time and zone == zones.PER_CELL_OFFSET:
            has_local_time = db.count(f"(FROM {rows} WHERE o{index} <> 0 LIMIT 1)") > 0
        if has_local_time and is_legacy:
            notes.append(f"the times of {format_value(name)} are in UTC, because of `legacy`")
            has_local_time = False

        is_declared = column["name"] in options.get("types", ())
        is_converted = parquet_types.get(column["name"]) == "VARCHAR" and column["type"] != "text"
        columns[name] = Column(
            f"c{index}",
            column["type"],
            column.get("doubt", ""),
            is_detected_amount=bool(column["unit"]) and not is_declared,
            is_legacy_text=bool(column["unit"]) or (is_converted and not is_declared),
            offset=f"o{index}" if has_local_time else "",
        )
        column_layouts.append({**column, "zone": zone if has_local_time else None})

    if not columns:
        raise InputError("the table has no columns")
    count = db.count(rows)
    return Frame(rows, columns, count, notes, {**parsed_table.layout, "columns": column_layouts})
