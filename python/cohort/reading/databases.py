"""Tables and queries of SQLite and PostgreSQL. DuckDB would download extensions for them."""

import csv
import itertools
import os
import re
import sqlite3
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

from ..files import Refusal, listed, shown
from .database import Database, explained, quoted
from .texts import Texts, scan

# By the numbers of PostgreSQL's types. The others are found from the values.
KNOWN = {16: "boolean", 19: "text", 25: "text", 1042: "text", 1043: "text"}
DIGIT = re.compile(r"\d")
PRIMARY_KEY = """
SELECT attname FROM pg_index JOIN pg_attribute ON attrelid = indrelid AND attnum = ANY(indkey)
WHERE indrelid = %s::regclass AND indisprimary ORDER BY attnum
"""


def query_of(options: Mapping[str, Any]) -> str | None:
    if bool(options.get("table")) == bool(options.get("query")):
        raise Refusal("a database needs either `table` or `query`")
    return options.get("query", "").strip().rstrip(";") or None


def read_sqlite(db: Database, file: Path, options: Mapping[str, Any], limit: int | None) -> Texts:
    copy, strings = db.new_file("txt"), set[str]()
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
            source.setlimit(sqlite3.SQLITE_LIMIT_ATTACHED, 0)
            cursor = source.execute(query)
            names = [column[0] for column in cursor.description or ()]
            with copy.open("w", encoding="utf-8", newline="") as stream:
                writer = csv.writer(stream, lineterminator="\n", quoting=csv.QUOTE_ALL)
                for row in itertools.islice(cursor, limit):
                    writer.writerow([it.hex() if isinstance(it, bytes) else it for it in row])
                    for name, it in zip(names, row, strict=True):
                        if isinstance(it, str) and name not in strings and DIGIT.search(it):
                            strings.add(name)
    except sqlite3.Error as error:
        raise Refusal(f"{shown(file.name)}: {explained(error)}") from None
    return Texts(scan([copy], len(names)), names, strings=strings)


def read_postgres(db: Database, uri: str, options: Mapping[str, Any], limit: int | None) -> Texts:
    import psycopg

    copy, query, secret = db.new_file("txt"), query_of(options), options.get("secret")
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
            copying = source.cursor().copy(f"COPY ({rows}) TO STDOUT (FORMAT csv, FORCE_QUOTE *)")
            with copying as blocks, copy.open("wb") as stream:
                stream.writelines(blocks)
    except psycopg.Error as error:
        raise Refusal(f"PostgreSQL: {explained(error)}") from None
    names = [it.name for it in columns or ()]
    types = {it.name: KNOWN[it.type_code] for it in columns or () if it.type_code in KNOWN}
    return Texts(scan([copy], len(names)), names, types=types)
