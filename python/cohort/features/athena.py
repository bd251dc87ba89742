"""Runs Athena SQL on DuckDB. sqlglot translates the query, and this module fixes the remaining differences."""

import csv
import logging
import re
import shutil
from pathlib import Path

import sqlglot
from sqlglot import exp
from sqlglot.errors import ErrorLevel, ParseError, SqlglotError

from ..files import InputError, format_value, list_data_files
from ..monitor.tables import sql_path_list
from ..reading import literal, quoted
from ..reading.sources import MAX_LINE_BYTES
from .job import METADATA_COLUMNS, Job, Json
from .sql import create_result_view, table_views
from .time_filters import history_for_query

# The only supported DDL: the statement that the SDK's `create_dataset()` sends for a DataFrame.
TABLE_DEFINITION = re.compile(
    r"\s*CREATE\s+EXTERNAL\s+TABLE\s+(\w+)\s*\((.*?)\)\s*ROW FORMAT SERDE '[\w.]+OpenCSVSerde'\s*"
    r"""WITH SERDEPROPERTIES \("separatorChar" = ",",[^)]*\)\s*LOCATION '[^']+';?\s*""",
    re.IGNORECASE | re.DOTALL,
)
# The SageMaker SDK declares pandas' 64-bit integers as INT.
COLUMN_TYPES = {"STRING": "VARCHAR", "INT": "BIGINT"} | {
    it: it for it in ("BIGINT", "DOUBLE", "BOOLEAN", "TIMESTAMP")
}
# Maps DuckDB type names to Athena's, where they differ.
RESULT_TYPES = {"hugeint": "bigint", "ubigint": "bigint", "struct": "row", "blob": "varbinary"}
# A placeholder alias, which the result replaces with Athena's `_colN`.
UNNAMED_COLUMN = "\x01"
# Files up to this size fit in DuckDB's CSV buffer.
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


def function_call(name: str, *arguments: object) -> exp.Expr:
    return exp.Anonymous(this=name, expressions=list(arguments))


def is_whole_second(node: exp.Expr) -> bool:
    return bool(node.is_string) and "." not in node.name


def apply_athena_semantics(node: exp.Expr) -> exp.Expr:
    """Rewrites a node so that DuckDB evaluates it as Athena would."""
    operand = node.this
    arguments = node.args
    match node:
        case exp.Table() | exp.Column():
            # All tables are in one database.
            node.set("db", None)
            node.set("catalog", None)
        case exp.Anonymous():
            formats = [it.name.lower() for it in node.expressions[1:]]
            if node.name.lower() == "to_timestamp" and formats == ["yyyy-mm-dd hh24:mi:ss"]:
                return exp.cast(node.expressions[0], "timestamptz")
            raise InputError(f"the function {format_value(node.name)} is not available here")
        case exp.DateDiff():
            # Athena counts whole elapsed units, not boundaries crossed.
            unit = exp.Literal.string(node.text("unit"))
            return function_call("athena_between", unit, node.expression, operand)
        case exp.Extract() if node.name.upper() in ("DOW", "DAY_OF_WEEK", "DAYOFWEEK"):
            return function_call("isodow", node.expression)
        case exp.SplitPart():
            return function_call(
                "athena_part", operand, arguments["delimiter"], arguments["part_index"]
            )
        case exp.RegexpExtract():
            group = arguments.get("group") or exp.Literal.number(0)
            return function_call("athena_found", operand, node.expression, group)
        case exp.RegexpReplace() if arguments.get("replacement"):
            node.set("replacement", function_call("athena_replacement", arguments["replacement"]))
        case exp.ApproxDistinct():
            # DuckDB's estimate can be wrong by a third.
            return exp.Count(this=exp.Distinct(expressions=[operand]))
        case exp.Cast() if node.to.is_type("timestamp") and is_whole_second(operand):
            # DuckDB 1 cannot compare TIMESTAMP(0) with a time that has a zone.
            node.to.set("expressions", [])
        case exp.Cast() if node.to.is_type(*exp.DataType.INTEGER_TYPES):
            as_integer = function_call("athena_whole", operand)
            node.set(
                "this",
                function_call("try", as_integer) if isinstance(node, exp.TryCast) else as_integer,
            )
    return node


def translate(query: str) -> str:
    logging.getLogger("sqlglot").setLevel(logging.ERROR)
    try:
        statements = [it for it in sqlglot.parse(query, read="athena") if it]
        if len(statements) != 1 or not isinstance(tree := statements[0], exp.Query):
            raise InputError(
                "expected one SELECT, or the CREATE EXTERNAL TABLE that `create_dataset()` sends"
            )

        for column in list(tree.selects):
            if not column.is_star and not isinstance(column, exp.Alias):
                name = column.name if isinstance(column, exp.Column) else UNNAMED_COLUMN
                column.replace(exp.alias_(column.copy(), name, quoted=True))

        # Rewrite children before their parents.
        for node in reversed(list(tree.dfs())):
            if (replacement := apply_athena_semantics(node)) is not node:
                node.replace(replacement)
        return str(tree.sql("duckdb", identify=True, unsupported_level=ErrorLevel.RAISE))
    except ParseError as error:
        first_error = error.errors[0] if error.errors else {}
        location = f"line {first_error.get('line')}:{first_error.get('col')}, at {format_value(first_error.get('highlight'))}"
        raise InputError(f"{location}: {first_error.get('description') or error}") from None
    except (SqlglotError, RecursionError) as error:
        raise InputError(f"cannot translate the query: {error}") from None


def parse_table_definition(statement: str) -> tuple[str, dict[str, str]]:
    """Returns a table's name and column types."""
    if not (match := TABLE_DEFINITION.fullmatch(statement)):
        raise InputError("expected the CREATE EXTERNAL TABLE that `create_dataset()` sends")

    columns = {}
    for column in match[2].split(","):
        name, _, column_type = column.strip().rpartition(" ")
        if column_type.upper() not in COLUMN_TYPES or not name:
            raise InputError(
                f"column {format_value(column)}: expected one of {', '.join(COLUMN_TYPES)}"
            )
        columns[name.strip("` ").lower()] = COLUMN_TYPES[column_type.upper()]
    return match[1], columns


def check_row_lengths(file: Path) -> None:
    """Rejects overlong rows. DuckDB does too, but silently drops a final row that exceeds its buffer."""
    if file.stat().st_size <= BUFFER_BYTES:
        return
    csv.field_size_limit(1 << 30)
    with file.open(encoding="latin-1", newline="") as stream:
        if any(sum(map(len, row)) > MAX_LINE_BYTES for row in csv.reader(stream)):
            raise InputError(
                f"a row has more than {MAX_LINE_BYTES >> 20} MiB: shorten or remove it"
            )


def csv_scan_sql(folder: Path, columns: dict[str, str]) -> str:
    """Returns SQL that reads CSV files written by pandas, ignoring the quoting that the SDK declares."""
    for file in list_data_files(folder):
        check_row_lengths(file)

    types = ", ".join(
        f"{literal(name)}: {literal(column_type)}" for name, column_type in columns.items()
    )
    return (
        f"FROM read_csv({sql_path_list(list_data_files(folder))}, columns = {{{types}}}, auto_detect = false, "
        "header = false, quote = '\"', escape = '\"', hive_partitioning = false)"
    )


def column_info(name: str, sql_type: str) -> Json:
    """Describes a column in the format of `GetQueryResults`."""
    base_type = "array" if sql_type.endswith("]") else sql_type.partition("(")[0].lower()
    info: Json = {"Name": name, "Label": name, "Type": RESULT_TYPES.get(base_type, base_type)}
    if match := re.fullmatch(r"DECIMAL\((\d+),(\d+)\)", sql_type):
        info |= {"Precision": int(match[1]), "Scale": int(match[2])}
    return {"Precision": 0, "Scale": 0, "Nullable": "UNKNOWN"} | info


def write(job: Job, columns: list[tuple[str, str]]) -> None:
    """Writes the result CSV as Athena does: all values quoted, and duplicate column names allowed."""
    cells = []
    for index, (_, column_type) in enumerate(columns, 1):
        zone = " UTC" if "ZONE" in column_type else ""
        is_time = column_type.startswith("TIMESTAMP") and not column_type.endswith("]")
        cells.append(
            f"strftime(#{index}, '%Y-%m-%d %H:%M:%S.%g{zone}')" if is_time else f"#{index}"
        )

    rows_file = job.db.new_file("csv")
    (job.rows,) = job.db.one(
        f"COPY (SELECT {', '.join(cells)} FROM cohort_result) "
        f"TO {literal(str(rows_file))} (HEADER false, FORCE_QUOTE *)"
    )

    names = [
        f"_col{index}" if UNNAMED_COLUMN in name else name
        for index, (name, _) in enumerate(columns)
    ]
    job.details["columns"] = list(
        map(column_info, names, (column_type for _, column_type in columns))
    )
    with (job.folder / job.task["file"]).open("w", encoding="utf-8", newline="") as result:
        csv.writer(result, quoting=csv.QUOTE_ALL, lineterminator="\n").writerow(names)
        result.flush()
        with rows_file.open("rb") as body:
            shutil.copyfileobj(body, result.buffer)


def run(job: Job) -> None:
    # A CREATE EXTERNAL TABLE statement is only validated, and has an empty result.
    if "location" in job.task:
        parse_table_definition(job.task["sql"])
        (job.folder / job.task["file"]).touch()
        return

    query = translate(job.task["sql"])
    views = []
    for group in job.groups():
        # Glue column names are lowercase.
        names = [*(it["name"] for it in group.features), *METADATA_COLUMNS]
        columns = ", ".join(f"{quoted(it)} AS {quoted(it.lower())}" for it in names)
        if group.is_offline:
            view = f"SELECT {columns} FROM ({history_for_query(job, group, query)})"
            views += [(name, view) for name in group.names()]

    for channel, statement in job.task["tables"].items():
        name, types = parse_table_definition(statement)
        views.append((name, csv_scan_sql(job.channels[channel], types)))

    job.db.all(MACROS)
    with table_views(job, views):
        write(job, create_result_view(job, query))
