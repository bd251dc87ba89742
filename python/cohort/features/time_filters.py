"""Finds the event times to which a query's WHERE clauses limit a feature group.

The query itself is never changed, and applies its conditions to the remaining files. Whatever this module does not
fully understand limits nothing.
"""

import logging
import math
import re
from collections.abc import Iterator

import duckdb
import sqlglot
from sqlglot import exp
from sqlglot.errors import SqlglotError
from sqlglot.tokens import TokenType

from .job import FeatureGroup, Job
from .time_spans import ALL_TIME, TimeSpan

DAY_SECONDS = 86_400
# Text is compared by its local time. The feature store accepts offsets below 26 hours.
MAX_OFFSET_SECONDS = 26 * 3600
# The parts of an expression that has the same value here as in the query.
CONSTANT_NODES = (
    *(exp.Literal, exp.Paren, exp.Neg, exp.Add, exp.Sub, exp.Mul, exp.Interval, exp.Var),
    *(exp.Cast, exp.DataType, exp.DataTypeParam, exp.TimeToUnix, exp.UnixToTime),
)
# The clauses that leave WHERE with the rows and the column names of the table itself.
PLAIN_TABLE_PARTS = {"this", "alias"}
PLAIN_JOIN_PARTS = {"this", "on", "using", "side", "kind"}
PLAIN_JOIN_KINDS = ("", "INNER", "OUTER", "CROSS")


def history_for_query(job: Job, group: FeatureGroup, query: str) -> str:
    """Returns a query for those records of a group that `query`, in DuckDB's dialect, may use."""
    logging.getLogger("sqlglot").setLevel(logging.ERROR)
    try:
        references = find_references(query, {name.lower() for name in group.names()})
    except (SqlglotError, RecursionError):
        references = []

    spans = [span_of_reference(job, group, table) for table in references] or [ALL_TIME]
    hull = TimeSpan(min(it.first for it in spans), max(it.last for it in spans))
    return job.history(group, hull)


def find_references(query: str, names: set[str]) -> list[exp.Table]:
    """Returns every use of a table, or nothing if the query may also use it in another way."""
    tree = sqlglot.parse_one(query, read="duckdb")
    tables = list(tree.find_all(exp.Table))
    # A function such as `query_table` can compute a table's name.
    if not isinstance(tree, exp.Query) or not all(
        isinstance(it.this, exp.Identifier) for it in tables
    ):
        return []
    if any(not isinstance(it.this, exp.Subquery) for it in tree.find_all(exp.Lateral)):
        return []

    # Any other mention, such as the name of a WITH clause, could change what a reference means.
    tokens = sqlglot.tokenize(query, read="duckdb")
    mention_count = sum(
        token.text.lower() in names and (not following or following.token_type != TokenType.DOT)
        for token, following in zip(tokens, [*tokens[1:], None], strict=True)
    )
    references = [it for it in tables if it.name.lower() in names]
    return references if len(references) == mention_count else []


def used_parts(node: exp.Expr) -> set[str]:
    return {name for name, value in node.args.items() if value}


def span_of_reference(job: Job, group: FeatureGroup, table: exp.Table) -> TimeSpan:
    select = table.parent.parent if isinstance(table.parent, (exp.From, exp.Join)) else None
    if not isinstance(select, exp.Select) or not (where := select.args.get("where")):
        return ALL_TIME

    # Dropping rows before a sample or an ASOF join would change which other rows are chosen. In
    # an outer join it only adds rows with a NULL time, which the same condition rejects.
    joins = select.args.get("joins") or []
    is_plain = (
        used_parts(table) <= PLAIN_TABLE_PARTS
        and not table.alias_column_names
        and not used_parts(select) & {"sample", "pivots", "laterals"}
        and not any(select.find_all(exp.TableSample, exp.Pivot))
        and all(used_parts(it) <= PLAIN_JOIN_PARTS and it.kind in PLAIN_JOIN_KINDS for it in joins)
    )
    if not is_plain:
        return ALL_TIME

    # In a join, an unqualified name could be the column of another table.
    qualifiers = {table.alias_or_name.lower()} if joins else {table.alias_or_name.lower(), ""}
    span = ALL_TIME
    for smaller, larger in comparisons(where.this):
        for operand, limit, is_lower in ((larger, smaller, True), (smaller, larger, False)):
            column = operand.unnest()
            if isinstance(column, (exp.Cast, exp.UnixToTime)):
                column = column.this
            if (
                isinstance(column, exp.Column)
                and used_parts(column) <= {"this", "table"}
                and column.name.lower() == group.event_time.lower()
                and column.table.lower() in qualifiers
            ):
                span = span.intersection(span_of_limit(job, group, operand, limit, is_lower))
    return span


def comparisons(condition: exp.Expr) -> Iterator[tuple[exp.Expr, exp.Expr]]:
    """Yields pairs (a, b) for which the condition implies a <= b."""
    pending = [condition]
    while pending:
        node = pending.pop().unnest()
        if isinstance(node, exp.And):
            pending += [node.left, node.right]
        if isinstance(node, (exp.LT, exp.LTE, exp.EQ)):
            yield node.left, node.right
        if isinstance(node, (exp.GT, exp.GTE, exp.EQ)):
            yield node.right, node.left
        if isinstance(node, exp.Between) and used_parts(node) == {"this", "low", "high"}:
            yield node.args["low"], node.this
            yield node.this, node.args["high"]


def span_of_limit(
    job: Job, group: FeatureGroup, operand: exp.Expr, limit: exp.Expr, is_lower: bool
) -> TimeSpan:
    """Returns the event times for which `operand`, a form of the event time, is within a limit."""
    # The query reads the clock a little later, so the clock can only exclude older events.
    if not all(
        isinstance(it, CONSTANT_NODES) or (is_lower and is_clock(it)) for it in limit.walk()
    ):
        return ALL_TIME

    is_text = group.type_of(group.event_time) == "string"
    if not (conversion := to_seconds(operand.unnest(), limit, is_text)):
        return ALL_TIME

    seconds_sql, margin = conversion
    try:
        (seconds,) = job.db.one(f"SELECT {seconds_sql}")
    except duckdb.Error:
        return ALL_TIME

    if seconds is None or not math.isfinite(seconds):
        return ALL_TIME
    return TimeSpan(first=seconds - margin) if is_lower else TimeSpan(last=seconds + margin)


def is_clock(node: exp.Expr) -> bool:
    is_now = isinstance(node, exp.Anonymous) and node.name.lower() == "now"
    return is_now or isinstance(node, (exp.CurrentTimestamp, exp.CurrentDate))


def to_seconds(operand: exp.Expr, limit: exp.Expr, is_text: bool) -> tuple[str, int] | None:
    """Returns SQL for a limit in seconds since 1970, and how far beyond it a matching event can be."""
    limit_sql = limit.sql("duckdb")
    as_time = f"epoch(CAST({limit_sql} AS TIMESTAMPTZ))"
    local_day_margin = MAX_OFFSET_SECONDS + DAY_SECONDS

    if not is_text:
        if isinstance(operand, exp.Column):
            return f"CAST({limit_sql} AS DOUBLE)", 0
        is_conversion = isinstance(operand, exp.UnixToTime) and used_parts(operand) == {"this"}
        return (as_time, 0) if is_conversion else None

    if isinstance(operand, exp.Column):
        # Text sorts like its date, if it begins with one.
        date = re.match(r"\d{4}-\d\d-\d\d", limit.name, re.ASCII) if limit.is_string else None
        return (f"epoch(DATE '{date[0]}')", local_day_margin) if date else None

    if isinstance(operand, exp.Cast) and not operand.to.expressions:
        if operand.to.is_type("timestamptz"):
            return as_time, 0
        # These types may drop the offset of the event, and also that of the limit.
        if operand.to.is_type("timestamp", "timestampntz", "date"):
            return as_time, local_day_margin + MAX_OFFSET_SECONDS
    return None
