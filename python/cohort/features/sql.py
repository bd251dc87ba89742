"""Queries in DuckDB's own SQL."""

import json
import re
from collections.abc import Iterator
from contextlib import contextmanager

import duckdb

from ..files import Refusal, shown
from ..reading import quoted
from .job import Job

SHOWN_MAX = 1000


def prepare(job: Job, query: str) -> list[tuple[str, str]]:
    """Makes the view `cohort_result` of a user's query, and returns its columns with their types."""
    statements = job.db.connection.extract_statements(query)
    if [it.type for it in statements] != [duckdb.StatementType.SELECT]:
        raise Refusal("expected one SELECT")
    job.lock()
    # A view cannot have the semicolon at the end. The places of tokens are bytes.
    text = statements[0].query.encode()
    ends = [at for at, _ in duckdb.tokenize(text.decode()) if text[at : at + 1] == b";"]
    relation = job.db.connection.sql(text[: min(ends, default=None)].decode() + "\n")
    relation.create_view("cohort_result")
    return list(zip(relation.columns, map(str, relation.types), strict=True))


@contextmanager
def explain_missing(job: Job) -> Iterator[None]:
    """Says why a table is missing. DuckDB would suggest one of its own."""
    try:
        yield
    except duckdb.CatalogException as error:
        if not (found := re.search(r'Table with name "?(.*?)"? does not exist', str(error))):
            raise
        for group in job.groups():
            if found[1].lower() in (group.name.lower(), group.table):
                job.check_offline(group)
        advice = '`cluster features list` shows the groups; write a name with `-` as "a-b"'
        raise Refusal(f"there is no table {shown(found[1])}: {advice}") from None


def run(job: Job) -> None:
    for group in job.groups():
        # A column may have the name of a group.
        if group.is_offline:
            job.db.all(f"CREATE VIEW {quoted(group.name)} AS {job.history(group)}")
    with explain_missing(job):
        prepare(job, job.task["sql"])
    if "file" in job.task:
        job.write("FROM cohort_result")
        return
    names = [name for name, _ in job.db.types_of("FROM cohort_result")]
    cells = ", ".join(f"to_json({quoted(it)})" for it in names)
    rows = job.db.all(f"SELECT {cells} FROM cohort_result LIMIT {SHOWN_MAX + 1}")
    if len(rows) > SHOWN_MAX:
        job.notes.append(f"these are only the first {SHOWN_MAX:,} rows; --output writes all")
    job.details["columns"] = names
    job.details["rows"] = [[cell(it) for it in row] for row in rows[:SHOWN_MAX]]


def cell(text: str | None) -> object:
    """NaN, infinity and integers beyond 64 bits are text, because JSON's readers lack them."""

    def integer(digits: str) -> int | str:
        return int(digits) if abs(int(digits)) < 1 << 63 else digits

    return json.loads(text or "null", parse_constant=str, parse_int=integer)
