"""Brings a source into DuckDB, with the names and the types that the reader of tables has found."""

import re
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import duckdb

from .. import table
from ..files import Refusal, check_width, files_in, listed, shown
from ..monitor.tables import literal, paths
from . import zones
from .database import (
    TYPES,
    Column,
    Database,
    Frame,
    explained,
    is_wide_integer,
    quoted,
    typed,
    unique,
)
from .databases import copy_postgres, copy_sqlite, is_sqlite

Json = dict[str, Any]
NO_DATA = re.compile(r"_.*|(readme|license)(\.md|\.txt)?", re.IGNORECASE)
LINE_BYTES_MAX = 2 << 20
# The keys of a source, and the reader's names for them.
OPTIONS = {"delimiter": "separator", "legacy": "is_earlier"} | {
    it: it
    for it in ("encoding", "decimal", "date_format", "sheet", "header", "skip", "missing", "types")
}


def read(
    db: Database,
    source: Path | str,
    options: Mapping[str, Any] | None = None,
    limit: int | None = None,
) -> Frame:
    """`source`: a file, a folder, or the address of PostgreSQL. `limit`: only the first rows.

    `options` has the keys of a flow's source, and `mentions`: a text that names the columns in use.
    """
    options = options or {}
    given = {own: options[key] for key, own in OPTIONS.items() if key in options}
    given |= {"limit": limit, "merges": not options.get("legacy")}
    copy, clean = db.new_file("txt"), db.new_file("csv")
    try:
        files, root = [copy], db.folder
        if isinstance(source, str):
            types = copy_postgres(source, options, limit, copy) | given.get("types", {})
            given |= {"types": types, "header": True, "is_exact": True}
        elif is_sqlite((files := files_of(source))[0]):
            copy_sqlite(files, options, limit, copy)
            files = [copy]
        elif options.get("table") or options.get("query"):
            raise Refusal(f"{shown(source.name)} is no database: remove `table` and `query`")
        else:
            root = source if source.is_dir() else source.parent
        stored = stored_types(db, files)
        # Only the reader knows whether such numbers fit.
        is_usual = bool(stored) and not any(map(is_wide_integer, stored.values()))
        is_usual = is_usual and (limit is not None or not has_infinity(db, files, stored))
        found = table.read(files, clean, root=root, direct=is_usual, **given)
        check_width(len(found.columns))
        for name in () if options.get("lenient_types") else options.get("types", ()):
            if name not in found.names:
                raise Refusal(
                    f"`types` names {shown(name)}, but the columns are {listed(found.names)}"
                )
        rows = of_parquet(db, found, stored, limit) if found.direct else of_clean(db, found, clean)
        frame = framed(db, found, rows, stored, options)
        return replace(frame, notes=[it.replace(copy.name, "the database") for it in frame.notes])
    except Refusal as refusal:
        raise Refusal(str(refusal).replace(copy.name, "the database")) from None
    except (duckdb.Error, OSError) as error:
        raise Refusal(f"cannot read the table: {explained(error)}") from None
    finally:
        copy.unlink(missing_ok=True)
        clean.unlink(missing_ok=True)


def files_of(source: Path) -> list[Path]:
    files = [it for it in files_in(source) if it == source or not NO_DATA.fullmatch(it.name)]
    if not files:
        raise Refusal(f"{shown(source.name)} is empty")
    return files


def parquet(files: Sequence[Path]) -> str:
    return f"read_parquet({paths(files)}, union_by_name = true, hive_partitioning = false)"


def stored_types(db: Database, files: Sequence[Path]) -> dict[str, str]:
    """Those of DuckDB, if it can read the files as Parquet. Otherwise the reader says what they are."""
    with files[0].open("rb") as stream, suppress(duckdb.Error):
        if stream.read(4) == b"PAR1":
            return dict(db.types_of(f"FROM {parquet(files)}"))
    return {}


def has_infinity(db: Database, files: Sequence[Path], stored: Mapping[str, str]) -> bool:
    """The reader sees only the first rows of a file that is read directly."""
    tests = [f"isinf({quoted(it)})" for it, kind in stored.items() if kind in ("FLOAT", "DOUBLE")]
    test = f"list_contains([{', '.join(tests)}], true)"
    return bool(tests and db.all(f"SELECT 1 FROM {parquet(files)} WHERE {test} LIMIT 1"))


def scan(clean: Path, types: Mapping[str, str]) -> str:
    """Reads what the reader has written."""
    columns = ", ".join(f"{name}: '{kind}'" for name, kind in types.items())
    return (
        f"read_csv({paths([clean])}, auto_detect = false, columns = {{{columns}}}, "
        "header = false, delim = ',', quote = '\"', escape = '\"', new_line = '\\n', "
        f"max_line_size = {LINE_BYTES_MAX}, buffer_size = {2 * LINE_BYTES_MAX}, "
        "hive_partitioning = false)"
    )


def cast(cell: str, column: Json) -> Sequence[str]:
    """SQL for the value of a clean cell, and for a time also for its offset."""
    if column["type"] == "timestamp":
        return zones.split(cell, column.get("zone"))
    return [f"CAST({cell} AS {TYPES[column['type']]})"]


def aliased(at: int, values: Sequence[str]) -> str:
    return ", ".join(f"{sql} AS {letter}{at}" for sql, letter in zip(values, "co", strict=False))


def of_clean(db: Database, found: table.Table, clean: Path) -> str:
    """What follows FROM: the columns c0, c1, …, the offsets o0, o1, … of those with a zone, and `place`."""
    types, selected = dict[str, str](), list[str]()
    for at, column in enumerate(found.columns):
        cell, has_zone = f"t{at}", column["type"] == "timestamp" and column.get("zone")
        types[cell] = "VARCHAR" if has_zone else TYPES[column["type"]]
        selected.append(aliased(at, zones.split(cell, zones.OFFSET) if has_zone else [cell]))
    too_long = Refusal(f"a row has more than {LINE_BYTES_MAX >> 20} MiB: shorten or remove it")
    try:
        kept, rows = db.keep(f"SELECT {', '.join(selected)} FROM {scan(clean, types)}")
    except duckdb.Error as error:
        if re.search("Maximum line size of|The Parallel CSV Reader", str(error)):
            raise too_long from None
        raise
    # DuckDB silently leaves out a last row that is longer than its buffer.
    if rows < found.rows and clean.stat().st_size > LINE_BYTES_MAX:
        raise too_long
    return kept


def trimmed(sql: str) -> str:
    # Twice as fast as trimming all.
    has_space = f"{sql} = '' OR starts_with({sql}, ' ') OR ends_with({sql}, ' ')"
    return f"CASE WHEN {has_space} THEN nullif(trim({sql}), '') ELSE {sql} END"


def of_parquet(
    db: Database, found: table.Table, stored: Mapping[str, str], limit: int | None
) -> str:
    """As `of_clean`, for files that need no conversion."""
    files, selected = [path for path, _ in found.direct], list[str]()
    # DuckDB renames a column that differs from another only in case, but keeps their order.
    cells = [at for at, name in enumerate(stored) if not name.startswith("__index_level_")]
    places = {name: at for at, name in enumerate(stored)}
    for at, column in enumerate(found.columns):
        name, zone = column["name"], column.get("zone")
        if name in found.direct[0][1]:
            values = (own.get(name) for _, own in found.direct)
            each = ", ".join(literal(it) if it else "NULL" for it in values)
            selected.append(aliased(at, cast(f"([{each}]::VARCHAR[])[file + 1]", column)))
            continue
        place = places[name] if name in places else cells[at]
        cell, held = f"t{place}", list(stored.values())[place]
        sql, kind = (cell, "text") if held == "VARCHAR" else typed(cell, held)
        sql = trimmed(sql) if kind == "text" else sql
        sql = f"CAST({sql} AS {TYPES[column['type']]})"
        selected.append(aliased(at, [sql, zones.offset_in(zone, sql)] if zone else [sql]))
    renamed = f"{parquet(files)} t({', '.join(f't{at}' for at in range(len(stored)))})"
    rows = f"(SELECT *, file_index::BIGINT AS file, file_row_number AS place FROM {renamed})"
    # Reading one file again is faster than keeping it.
    if len(files) == 1 and limit is None:
        db.files += files
        return f"(SELECT {', '.join(selected)}, place FROM {rows})"
    most = "" if limit is None else f" LIMIT {limit}"
    return db.keep(f"SELECT {', '.join(selected)} FROM {rows}{most}")[0]


def framed(
    db: Database,
    found: table.Table,
    rows: str,
    stored: Mapping[str, str],
    options: Mapping[str, Any],
) -> Frame:
    columns, described, notes = dict[str, Column](), list[Json](), list(found.notes)
    is_legacy = options.get("legacy")
    for at, column in enumerate(found.columns):
        is_index = column["is_index"] and column["type"] == "integer" and not is_legacy
        if is_index and column["name"] not in options.get("mentions", ""):
            notes.append(f"{shown(column['name'])} is the index of a data frame, so it is left out")
            continue
        name, zone = unique(column["name"], columns), column["zone"] or ""
        if name != column["name"]:
            notes.append(f"column {shown(column['name'])} is named {shown(name)}")
        is_local = bool(zone) and column["type"] == "timestamp" and not zones.UTC.fullmatch(zone)
        if is_local and zone == zones.OFFSET:
            is_local = bool(db.all(f"SELECT 1 FROM {rows} WHERE o{at} <> 0 LIMIT 1"))
        if is_local and is_legacy:
            notes.append(f"the times of {shown(name)} are in UTC, because of `legacy`")
            is_local = False
        is_converted = stored.get(column["name"]) == "VARCHAR" and column["type"] != "text"
        is_converted &= column["name"] not in options.get("types", ())
        columns[name] = Column(
            f"c{at}",
            column["type"],
            column.get("doubt", ""),
            was_text=bool(column["unit"]) or is_converted,
            offset=f"o{at}" if is_local else "",
        )
        described.append({**column, "zone": zone if is_local else None})
    if not columns:
        raise Refusal("the table has no columns")
    (count,) = db.one(f"SELECT count(*) FROM {rows}")
    return Frame(rows, columns, count, notes, {**found.layout, "columns": described})
