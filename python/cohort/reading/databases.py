"""Exports SQLite and PostgreSQL tables and queries to files, and has the helpers for other databases.

DuckDB could read them directly, but only by downloading extensions.
"""

import csv
import itertools
import json
import os
import sqlite3
from collections.abc import Iterable, Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from ..files import InputError, format_list, format_value
from .database import format_database_error, quoted

# Column types by PostgreSQL type OID. Other types are inferred from the values.
TYPES_BY_OID = {16: "boolean", 19: "text", 25: "text", 1042: "text", 1043: "text"}
PRIMARY_KEY_QUERY = """
SELECT attname FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attnum = ANY(indkey)
WHERE indrelid = %s::regclass AND indisprimary ORDER BY attnum
"""


def get_custom_query(options: Mapping[str, Any]) -> str | None:
    if bool(options.get("table")) == bool(options.get("query")):
        raise InputError("a database needs either `table` or `query`")
    return options.get("query", "").strip().rstrip(";") or None


def quoted_table(name: str) -> str:
    return ".".join(map(quoted, name.split(".", 1)))


def build_query(options: Mapping[str, Any], limit: int | None) -> str:
    """Returns the query for a data warehouse, whose tables have no primary key to sort by."""
    query = get_custom_query(options) or f"SELECT * FROM {quoted_table(options['table'])}"
    # A warehouse may ignore the ORDER BY of a subquery, so only a sample wraps the query.
    return query if limit is None else f"SELECT * FROM ({query}\n) q LIMIT {limit}"


def get_password(options: Mapping[str, Any]) -> str | None:
    secret = options.get("secret")
    if secret and secret not in os.environ:
        raise InputError(f"the secret {format_value(secret)} is not set")
    return os.environ[secret] if secret else None


def check_unique_names(names: Sequence[str]) -> None:
    if duplicates := [it for index, it in enumerate(names) if it in names[:index]]:
        raise InputError(f"two columns are named {format_value(duplicates[0])}: rename one")


def write_csv(
    destination: Path, names: Sequence[str], rows: Iterable[Sequence[str | None]]
) -> None:
    check_unique_names(names)
    with destination.open("w", encoding="utf-8", newline="") as stream:
        writer = csv.writer(stream, quoting=csv.QUOTE_ALL, lineterminator="\n")
        writer.writerow(names)
        writer.writerows(rows)


def is_sqlite(file: Path) -> bool:
    with file.open("rb") as stream:
        return stream.read(15) == b"SQLite format 3"


def copy_sqlite(
    files: Sequence[Path], options: Mapping[str, Any], limit: int | None, destination: Path
) -> None:
    """Exports to JSON Lines, because each SQLite cell has its own type."""
    file, *extra_files = files
    if extra_files:
        raise InputError(
            f"{format_list([it.name for it in files])} are not parts of one table: specify one file"
        )

    try:
        with closing(
            sqlite3.connect(f"{file.absolute().as_uri()}?mode=ro", uri=True)
        ) as connection:
            tables_query = (
                "SELECT name FROM sqlite_master WHERE type IN ('table', 'view') ORDER BY 1"
            )
            tables = [
                it for (it,) in connection.execute(tables_query) if not it.startswith("sqlite_")
            ]
            if not options.get("query") and not options.get("table"):
                if len(tables) != 1:
                    raise InputError(
                        f"set `table` or `query`; the tables are {format_list(tables)}"
                    )
                options = {"table": tables[0]}
            query = get_custom_query(options) or f"SELECT * FROM {quoted(options['table'])}"

            # Even a read-only connection could copy the database or attach others.
            # 0 is SQLITE_OK.
            connection.set_authorizer(
                lambda action, *_: sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_ATTACH else 0
            )
            cursor = connection.execute(query)
            names = [column[0] for column in cursor.description or ()]
            check_unique_names(names)

            encode = json.JSONEncoder(ensure_ascii=False, default=bytes.hex).encode
            with destination.open("w", encoding="utf-8") as stream:
                for row in itertools.islice(cursor, limit):
                    stream.write(encode(dict(zip(names, row, strict=True))) + "\n")
    except sqlite3.Error as error:
        raise InputError(f"{format_value(file.name)}: {format_database_error(error)}") from None

    if not destination.stat().st_size:
        raise InputError("it has no rows")


def copy_postgres(
    uri: str, options: Mapping[str, Any], limit: int | None, destination: Path
) -> dict[str, str]:
    """Exports to CSV with a header. Returns the column types that cannot be inferred from values."""
    import psycopg

    query = get_custom_query(options)
    password = get_password(options)

    try:
        with psycopg.connect(
            uri, password=password, connect_timeout=20, client_encoding="utf8"
        ) as connection:
            connection.read_only = True
            connection.execute(
                "SET TimeZone = 'UTC'; SET DateStyle = 'ISO'; SET extra_float_digits = 3"
            )

            if not query:
                table = quoted_table(options["table"])
                # Order by primary key, so the row order and the data split are reproducible.
                key = ", ".join(
                    quoted(it) for (it,) in connection.execute(PRIMARY_KEY_QUERY, [table])
                )
                query = f"SELECT * FROM {table}" + (f" ORDER BY {key}" if key else "")

            # The binary protocol rejects a query with more than one statement.
            columns = connection.execute(
                f"SELECT * FROM ({query}\n) q LIMIT 0", binary=True
            ).description
            limited_query = f"SELECT * FROM ({query}\n) q LIMIT {'ALL' if limit is None else limit}"
            copy_operation = connection.cursor().copy(
                f"COPY ({limited_query}) TO STDOUT (FORMAT csv, HEADER, FORCE_QUOTE *)"
            )
            with copy_operation as blocks, destination.open("wb") as stream:
                stream.writelines(blocks)
    except psycopg.Error as error:
        raise InputError(f"PostgreSQL: {format_database_error(error)}") from None

    return {
        it.name: TYPES_BY_OID[it.type_code] for it in columns or () if it.type_code in TYPES_BY_OID
    }
