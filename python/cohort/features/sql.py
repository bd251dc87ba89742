"""Runs queries in DuckDB's native SQL dialect."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import duckdb

from ..files import InputError, format_list, format_value
from ..reading import quoted
from .job import Job
from .time_filters import history_for_query

MAX_DISPLAYED_ROWS = 1000


def create_result_view(job: Job, query: str) -> list[tuple[str, str]]:
    """Creates the view `cohort_result` for a user's query, and returns its column names and types."""
    statements = job.db.connection.extract_statements(query)
    if [it.type for it in statements] != [duckdb.StatementType.SELECT]:
        raise InputError("expected one SELECT")
    job.lock()

    # A view cannot end with a semicolon. Token positions are byte offsets.
    query_bytes = statements[0].query.encode()
    semicolons = [
        offset
        for offset, _ in duckdb.tokenize(query_bytes.decode())
        if query_bytes[offset : offset + 1] == b";"
    ]
    relation = job.db.connection.sql(query_bytes[: min(semicolons, default=None)].decode() + "\n")
    relation.create_view("cohort_result")
    return list(zip(relation.columns, map(str, relation.types), strict=True))


@contextmanager
def table_views(job: Job, views: list[tuple[str, str]]) -> Iterator[None]:
    """Creates views from (name, query) pairs, and explains missing-table errors raised in the block.

    SQL is case-insensitive, so groups such as `Users` and `users` collide, and neither gets that view.
    """
    counts = Counter(name.lower() for name, _ in views)
    for name, view in views:
        if counts[name.lower()] == 1:
            job.db.all(f"CREATE VIEW {quoted(name)} AS {view}")

    try:
        yield
    except duckdb.CatalogException as error:
        if not (match := re.search(r'Table with name "?(.*?)"? does not exist', str(error))):
            raise

        name = match[1].lower()
        matching_groups = [it for it in job.groups() if name in map(str.lower, it.names())]
        if counts[name] > 1:
            unambiguous_names = [
                it for group in matching_groups for it in group.names() if counts[it.lower()] == 1
            ]
            hint = f": use one of {format_list(unambiguous_names)}" if unambiguous_names else ""
            raise InputError(
                f"several tables have the name {format_value(match[1])}{hint}"
            ) from None

        for group in matching_groups:
            job.check_offline(group)
        hint = '`cluster features list` shows the groups; write a name with `-` as "a-b"'
        raise InputError(f"there is no table {format_value(match[1])}: {hint}") from None


def run(job: Job) -> None:
    # Skip online-only groups without failing. A name in the query may match such a group, but refer to a column.
    groups = [it for it in job.groups() if it.is_offline]
    histories = [(it, history_for_query(job, it, job.task["sql"])) for it in groups]
    with table_views(job, [(name, query) for it, query in histories for name in it.names()]):
        create_result_view(job, job.task["sql"])

    if "file" in job.task:
        job.write("FROM cohort_result")
        return

    names = [name for name, _ in job.db.describe_columns("FROM cohort_result")]
    cells = ", ".join(f"to_json({quoted(it)})" for it in names)
    rows = job.db.all(f"SELECT {cells} FROM cohort_result LIMIT {MAX_DISPLAYED_ROWS + 1}")
    if len(rows) > MAX_DISPLAYED_ROWS:
        job.notes.append(
            f"showing only the first {MAX_DISPLAYED_ROWS:,} rows; --output writes all rows"
        )

    job.details["columns"] = names
    job.details["rows"] = [[parse_cell(it) for it in row] for row in rows[:MAX_DISPLAYED_ROWS]]


def parse_cell(text: str | None) -> object:
    """Parses a JSON cell. NaN, infinity and integers over 64 bits become strings, for portability."""

    def parse_integer(digits: str) -> int | str:
        return int(digits) if abs(int(digits)) < 1 << 63 else digits

    return json.loads(text or "null", parse_constant=str, parse_int=parse_integer)
