"""Exports a table or query of Amazon Redshift to a file.

Redshift speaks PostgreSQL's protocol, but lacks `COPY TO STDOUT`, so the rows come from a cursor.
"""

import itertools
from collections.abc import Iterator, Mapping
from contextlib import closing
from pathlib import Path
from typing import Any

from ..files import InputError
from .database import format_database_error
from .databases import build_query, get_password, write_csv

DEFAULT_PORT = "5439"
# A cluster with a single node allows no more.
FETCH_ROWS = 1000
# Column types by type OID. The table reader infers that of NUMERIC, which may be a whole number
# beyond 64 bits. All other types are text.
COLUMN_TYPES = {
    **dict.fromkeys((20, 21, 23), "integer"),
    **dict.fromkeys((700, 701), "number"),
    **dict.fromkeys((1114, 1184), "timestamp"),
    16: "boolean",
    1082: "date",
}
NUMERIC_OID = 1700
SETUP_STATEMENTS = (
    "SET timezone TO 'UTC'",
    "SET datestyle TO 'ISO'",
    # Redshift's maximum. By default, it rounds floats.
    "SET extra_float_digits TO 2",
    "BEGIN READ ONLY",
)


def copy_redshift(
    uri: str, options: Mapping[str, Any], limit: int | None, destination: Path
) -> dict[str, str]:
    """Exports to CSV with a header. Returns the column types."""
    import psycopg

    query = build_query(options, limit)
    try:
        address = psycopg.conninfo.conninfo_to_dict(uri.replace("redshift", "postgresql", 1))
        # Redshift calls its default encoding UNICODE, which psycopg does not know.
        conninfo = psycopg.conninfo.make_conninfo(
            "",
            **{"port": DEFAULT_PORT, "connect_timeout": 20, **address, "client_encoding": "utf8"},
        )
        with closing(psycopg.connect(conninfo, password=get_password(options))) as connection:
            for statement in (*SETUP_STATEMENTS, f"DECLARE flow_rows CURSOR FOR {query}"):
                execute(connection, statement)

            first_batch = fetch(connection)
            indexes = range(first_batch.nfields)
            names = [first_batch.fname(index).decode() for index in indexes]
            rows = itertools.islice(read_rows(connection, first_batch), limit)
            write_csv(destination, names, rows)
    except (psycopg.Error, UnicodeError) as error:
        raise InputError(f"Redshift: {format_database_error(error)}") from None

    type_oids = {name: first_batch.ftype(index) for index, name in enumerate(names)}
    return {
        name: COLUMN_TYPES.get(oid, "text") for name, oid in type_oids.items() if oid != NUMERIC_OID
    }


def execute(connection: Any, statement: str) -> Any:
    """Runs one statement through libpq, whose result holds each value as the server wrote it."""
    from psycopg import errors, pq

    # Unlike a simple query, this form cannot hide a second statement that ends the transaction.
    result = connection.pgconn.exec_params(statement.encode(), None)
    if result.status not in (pq.ExecStatus.COMMAND_OK, pq.ExecStatus.TUPLES_OK):
        raise errors.error_from_result(result)
    return result


def fetch(connection: Any) -> Any:
    return execute(connection, f"FETCH FORWARD {FETCH_ROWS} FROM flow_rows")


def read_rows(connection: Any, batch: Any) -> Iterator[list[str]]:
    columns = range(batch.nfields)
    while batch.ntuples:
        for row in range(batch.ntuples):
            yield [(batch.get_value(row, column) or b"").decode() for column in columns]
        batch = fetch(connection)
