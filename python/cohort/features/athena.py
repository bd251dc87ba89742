"""Queries in Athena's SQL. sqlglot translates them; this file adds what it leaves different."""

import csv
import logging
import re
import shutil
from pathlib import Path

import sqlglot
from sqlglot import exp
from sqlglot.errors import ErrorLevel, ParseError, SqlglotError

from ..files import Refusal, files_in, shown
from ..monitor.tables import paths
from ..reading import literal, quoted
from ..reading.sources import LINE_BYTES_MAX
from .job import OWN_COLUMNS, Job, Json
from .sql import prepare, tables

# The one definition that there is here: that of `create_dataset()` for a data frame.
DEFINITION = re.compile(
    r"\s*CREATE\s+EXTERNAL\s+TABLE\s+(\w+)\s*\((.*?)\)\s*ROW FORMAT SERDE '[\w.]+OpenCSVSerde'\s*"
    r"""WITH SERDEPROPERTIES \("separatorChar" = ",",[^)]*\)\s*LOCATION '[^']+';?\s*""",
    re.IGNORECASE | re.DOTALL,
)
# The SDK calls pandas' 64-bit integers INT.
COLUMN_TYPES = {"STRING": "VARCHAR", "INT": "BIGINT"} | {
    it: it for it in ("BIGINT", "DOUBLE", "BOOLEAN", "TIMESTAMP")
}
# Athena's names of DuckDB's types, where they differ.
RESULT_TYPES = {"hugeint": "bigint", "ubigint": "bigint", "struct": "row", "blob": "varbinary"}
UNNAMED = "\x01"
# Less than DuckDB's buffer.
BUFFER_BYTES = 30_000_000
MACROS = """
SET integer_division = true;
CREATE MACRO athena_between(unit, a, b) AS date_sub(unit, a, b);
CREATE MACRO athena_part(text, separator, number) AS string_split(text, separator)[number];
CREATE MACRO athena_found(text, pattern, number) AS
    CASE WHEN regexp_matches(text, pattern) THEN regexp_extract(text, pattern, number) END;
CREATE MACRO athena_replacement(text) AS regexp_replace(text, '\\$([0-9])', '\\\\\\1', 'g');
-- DuckDB would round a half to the even number.
CREATE MACRO athena_whole(x) AS CASE WHEN typeof(x) IN ('DOUBLE', 'FLOAT')
    THEN CAST(round(TRY_CAST(x AS DOUBLE)) AS HUGEINT) ELSE CAST(x AS HUGEINT) END;
"""


def call(name: str, *arguments: object) -> exp.Expr:
    return exp.Anonymous(this=name, expressions=list(arguments))


def mended(node: exp.Expr) -> exp.Expr:
    """What has Athena's meaning in DuckDB."""
    this, parts = node.this, node.args
    match node:
        case exp.Table() | exp.Column():
            # All tables are in one database.
            node.set("db", None)
            node.set("catalog", None)
        case exp.Anonymous():
            formats = [it.name.lower() for it in node.expressions[1:]]
            if node.name.lower() == "to_timestamp" and formats == ["yyyy-mm-dd hh24:mi:ss"]:
                return exp.cast(node.expressions[0], "timestamptz")
            raise Refusal(f"the function {shown(node.name)} is not available here")
        case exp.DateDiff():
            # Whole units, and not the boundaries between them.
            unit = exp.Literal.string(node.text("unit"))
            return call("athena_between", unit, node.expression, this)
        case exp.Extract() if node.name.upper() in ("DOW", "DAY_OF_WEEK", "DAYOFWEEK"):
            return call("isodow", node.expression)
        case exp.SplitPart():
            return call("athena_part", this, parts["delimiter"], parts["part_index"])
        case exp.RegexpExtract():
            group = parts.get("group") or exp.Literal.number(0)
            return call("athena_found", this, node.expression, group)
        case exp.RegexpReplace() if parts.get("replacement"):
            node.set("replacement", call("athena_replacement", parts["replacement"]))
        case exp.ApproxDistinct():
            # DuckDB's estimate can be wrong by a third.
            return exp.Count(this=exp.Distinct(expressions=[this]))
        case exp.Cast() if node.to.is_type(*exp.DataType.INTEGER_TYPES):
            whole = call("athena_whole", this)
            node.set("this", call("try", whole) if isinstance(node, exp.TryCast) else whole)
    return node


def translate(query: str) -> str:
    logging.getLogger("sqlglot").setLevel(logging.ERROR)
    try:
        statements = [it for it in sqlglot.parse(query, read="athena") if it]
        if len(statements) != 1 or not isinstance(tree := statements[0], exp.Query):
            raise Refusal(
                "expected one SELECT, or the CREATE EXTERNAL TABLE that `create_dataset()` sends"
            )
        for column in list(tree.selects):
            if not column.is_star and not isinstance(column, exp.Alias):
                name = column.name if isinstance(column, exp.Column) else UNNAMED
                column.replace(exp.alias_(column.copy(), name, quoted=True))
        # The inner ones first.
        for node in reversed(list(tree.dfs())):
            if (new := mended(node)) is not node:
                node.replace(new)
        return str(tree.sql("duckdb", identify=True, unsupported_level=ErrorLevel.RAISE))
    except ParseError as error:
        first = error.errors[0] if error.errors else {}
        where = f"line {first.get('line')}:{first.get('col')}, at {shown(first.get('highlight'))}"
        raise Refusal(f"{where}: {first.get('description') or error}") from None
    except (SqlglotError, RecursionError) as error:
        raise Refusal(f"cannot translate the query: {error}") from None


def defined(statement: str) -> tuple[str, dict[str, str]]:
    """The name of a table, and the types of its columns."""
    if not (found := DEFINITION.fullmatch(statement)):
        raise Refusal("expected the CREATE EXTERNAL TABLE that `create_dataset()` sends")
    columns = {}
    for column in found[2].split(","):
        name, _, kind = column.strip().rpartition(" ")
        if kind.upper() not in COLUMN_TYPES or not name:
            raise Refusal(f"column {shown(column)}: expected one of {', '.join(COLUMN_TYPES)}")
        columns[name.strip("` ").lower()] = COLUMN_TYPES[kind.upper()]
    return found[1], columns


def check_rows(file: Path) -> None:
    """DuckDB refuses long rows, but silently leaves out a last one that is longer than its buffer."""
    if file.stat().st_size <= BUFFER_BYTES:
        return
    csv.field_size_limit(1 << 30)
    with file.open(encoding="latin-1", newline="") as stream:
        if any(sum(map(len, row)) > LINE_BYTES_MAX for row in csv.reader(stream)):
            raise Refusal(f"a row has more than {LINE_BYTES_MAX >> 20} MiB: shorten or remove it")


def scan(folder: Path, columns: dict[str, str]) -> str:
    """Reads what pandas has written, whatever the SDK says about quotes."""
    for file in files_in(folder):
        check_rows(file)
    types = ", ".join(f"{literal(name)}: {literal(kind)}" for name, kind in columns.items())
    return (
        f"FROM read_csv({paths(files_in(folder))}, columns = {{{types}}}, auto_detect = false, "
        "header = false, quote = '\"', escape = '\"', hive_partitioning = false)"
    )


def column_info(name: str, kind: str) -> Json:
    """As `GetQueryResults` describes a column."""
    plain = "array" if kind.endswith("]") else kind.partition("(")[0].lower()
    info: Json = {"Name": name, "Label": name, "Type": RESULT_TYPES.get(plain, plain)}
    if found := re.fullmatch(r"DECIMAL\((\d+),(\d+)\)", kind):
        info |= {"Precision": int(found[1]), "Scale": int(found[2])}
    return {"Precision": 0, "Scale": 0, "Nullable": "UNKNOWN"} | info


def write(job: Job, columns: list[tuple[str, str]]) -> None:
    """As Athena does: all values in quotes, and names that may occur twice."""
    cells = []
    for at, (_, kind) in enumerate(columns, 1):
        zone = " UTC" if "ZONE" in kind else ""
        is_time = kind.startswith("TIMESTAMP") and not kind.endswith("]")
        cells.append(f"strftime(#{at}, '%Y-%m-%d %H:%M:%S.%g{zone}')" if is_time else f"#{at}")
    rows = job.db.new_file("csv")
    (job.rows,) = job.db.one(
        f"COPY (SELECT {', '.join(cells)} FROM cohort_result) "
        f"TO {literal(str(rows))} (HEADER false, FORCE_QUOTE *)"
    )
    names = [f"_col{at}" if UNNAMED in name else name for at, (name, _) in enumerate(columns)]
    job.details["columns"] = list(map(column_info, names, (kind for _, kind in columns)))
    with (job.folder / job.task["file"]).open("w", encoding="utf-8", newline="") as result:
        csv.writer(result, quoting=csv.QUOTE_ALL, lineterminator="\n").writerow(names)
        result.flush()
        with rows.open("rb") as body:
            shutil.copyfileobj(body, result.buffer)


def run(job: Job) -> None:
    if "location" in job.task:
        defined(job.task["sql"])
        (job.folder / job.task["file"]).touch()
        return
    query, views = translate(job.task["sql"]), []
    for group in job.groups():
        # Glue's names are in lower case.
        names = [*(it["name"] for it in group.features), *OWN_COLUMNS]
        columns = ", ".join(f"{quoted(it)} AS {quoted(it.lower())}" for it in names)
        for name in group.names() if group.is_offline else ():
            views.append((name, f"SELECT {columns} FROM ({job.history(group)})"))
    for channel, statement in job.task["tables"].items():
        name, types = defined(statement)
        views.append((name, scan(job.channels[channel], types)))
    job.db.all(MACROS)
    with tables(job, views):
        write(job, prepare(job, query))
