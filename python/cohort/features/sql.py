"""Queries in DuckDB's own SQL."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

import duckdb

from ..files import Refusal, listed, shown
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
def tables(job: Job, views: list[tuple[str, str]]) -> Iterator[None]:
    """Makes views from names and queries, and says why a table is missing.

    SQL ignores the case, so the groups `Users` and `users` have one name. It gets no view.
    """
    counts = Counter(name.lower() for name, _ in views)
    for name, view in views:
        if counts[name.lower()] == 1:
            job.db.all(f"CREATE VIEW {quoted(name)} AS {view}")
    try:
        yield
    except duckdb.CatalogException as error:
        if not (found := re.search(r'Table with name "?(.*?)"? does not exist', str(error))):
            raise
        name = found[1].lower()
        named = [it for it in job.groups() if name in map(str.lower, it.names())]
        if counts[name] > 1:
            own = [it for group in named for it in group.names() if counts[it.lower()] == 1]
            advice = f": write one of {listed(own)}" if own else ""
            raise Refusal(f"several tables have the name {shown(found[1])}{advice}") from None
        for group in named:
            job.check_offline(group)
        advice = '`cluster features list` shows the groups; write a name with `-` as "a-b"'
        raise Refusal(f"there is no table {shown(found[1])}: {advice}") from None


def run(job: Job) -> None:
    # A column may have the name of a group without an offline store.
    groups = [it for it in job.groups() if it.is_offline]
    with tables(job, [(name, job.history(it)) for it in groups for name in it.names()]):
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
