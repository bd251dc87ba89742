"""Copies tables and queries of SQLite and PostgreSQL into files. DuckDB would download extensions."""

import itertools
import json
import os
import sqlite3
from collections.abc import Mapping, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

from ..files import Refusal, listed, shown
from .database import explained, quoted

# By the numbers of PostgreSQL's types. The others are found from the values.
KNOWN = {16: "boolean", 19: "text", 25: "text", 1042: "text", 1043: "text"}
PRIMARY_KEY = """
SELECT attname FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attnum = ANY(indkey)
WHERE indrelid = %s::regclass AND indisprimary ORDER BY attnum
"""


def query_of(options: Mapping[str, Any]) -> str | None:
    if bool(options.get("table")) == bool(options.get("query")):
        raise Refusal("a database needs either `table` or `query`")
    return options.get("query", "").strip().rstrip(";") or None


def is_sqlite(file: Path) -> bool:
    with file.open("rb") as stream:
        return stream.read(15) == b"SQLite format 3"


def copy_sqlite(
    files: Sequence[Path], options: Mapping[str, Any], limit: int | None, copy: Path
) -> None:
    """As JSON Lines, because each cell has its own type."""
    file, *others = files
    if others:
        raise Refusal(
            f"{listed([it.name for it in files])} are not parts of one table: name one file"
        )
    try:
        with closing(sqlite3.connect(f"{file.absolute().as_uri()}?mode=ro", uri=True)) as source:
            listing = "SELECT name FROM sqlite_master WHERE type IN ('table', 'view') ORDER BY 1"
            tables = [it for (it,) in source.execute(listing) if not it.startswith("sqlite_")]
            if not options.get("query") and not options.get("table"):
                if len(tables) != 1:
                    raise Refusal(f"set `table` or `query`; the tables are {listed(tables)}")
                options = {"table": tables[0]}
            query = query_of(options) or f"SELECT * FROM {quoted(options['table'])}"
            # A database that is only read could still be copied or attached to others.
            source.set_authorizer(
                lambda action, *_: sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_ATTACH else 0
            )
            cursor = source.execute(query)
            names = [column[0] for column in cursor.description or ()]
            if twice := [it for at, it in enumerate(names) if it in names[:at]]:
                raise Refusal(f"two columns are named {shown(twice[0])}: rename one")
            encode = json.JSONEncoder(ensure_ascii=False, default=bytes.hex).encode
            with copy.open("w", encoding="utf-8") as stream:
                for row in itertools.islice(cursor, limit):
                    stream.write(encode(dict(zip(names, row, strict=True))) + "\n")
    except sqlite3.Error as error:
        raise Refusal(f"{shown(file.name)}: {explained(error)}") from None
    if not copy.stat().st_size:
        raise Refusal("it has no rows")


def copy_postgres(
    uri: str, options: Mapping[str, Any], limit: int | None, copy: Path
) -> dict[str, str]:
    """As CSV with a header. Returns the types that its values would not show."""
    import psycopg

    query, secret = query_of(options), options.get("secret")
    if secret and secret not in os.environ:
        raise Refusal(f"the secret {shown(secret)} is not set")
    password = os.environ[secret] if secret else None
    try:
        with psycopg.connect(
            uri, password=password, connect_timeout=20, client_encoding="utf8"
        ) as source:
            source.read_only = True
            source.execute(
                "SET TimeZone = 'UTC'; SET DateStyle = 'ISO'; SET extra_float_digits = 3"
            )
            if not query:
                table = ".".join(map(quoted, options["table"].split(".", 1)))
                # The same order each time, and so the same split.
                key = ", ".join(quoted(it) for (it,) in source.execute(PRIMARY_KEY, [table]))
                query = f"SELECT * FROM {table}" + (f" ORDER BY {key}" if key else "")
            # The binary protocol takes only one statement.
            columns = source.execute(
                f"SELECT * FROM ({query}\n) q LIMIT 0", binary=True
            ).description
            rows = f"SELECT * FROM ({query}\n) q LIMIT {'ALL' if limit is None else limit}"
            copying = source.cursor().copy(
                f"COPY ({rows}) TO STDOUT (FORMAT csv, HEADER, FORCE_QUOTE *)"
            )
            with copying as blocks, copy.open("wb") as stream:
                stream.writelines(blocks)
    except psycopg.Error as error:
        raise Refusal(f"PostgreSQL: {explained(error)}") from None
    return {it.name: KNOWN[it.type_code] for it in columns or () if it.type_code in KNOWN}
