"""Flow steps that transform columns. These steps also apply to inference requests.

The engine looks up each step's function by name. A column's *origins* are the source columns it derives from.
"""

import json
import re
from collections.abc import Iterator
from typing import Any

from ..files import MAX_COLUMNS, InputError, format_count, format_list, format_value
from ..reading import Frame, literal, zones
from ..reading.database import NUMERIC_TYPES
from .conversion import constant_sql
from .settings import Settings
from .statistics import (
    ColumnStatistics,
    category_index_sql,
    category_text_sql,
    empty_column_error,
    most_frequent,
    quantiles,
)
from .table import FlowTable, NewColumn, double_literal, to_supported_type

MAX_ONE_HOT_COLUMNS = 1000
MAX_CATEGORIES = 100_000
MAX_BINS = 100
DATE_PARTS = {"day_of_year": "dayofyear({})", "weekday": "isodow({}) - 1"}
NON_ROW_LOCAL_NODES = ("STAR", "SUBQUERY", "WINDOW", "POSITIONAL_REFERENCE")
# Functions whose value changes between evaluations.
VOLATILE_FUNCTIONS = re.compile(r"random|gen_random_uuid|uuid(v\d)?|nextval|setseed|current_\w+")
# SQL accepts some of these without parentheses, so they can look like columns.
CLOCK_FUNCTIONS = re.compile(
    r"now|today|ago|(get_)?current_(date|(local)?time(stamp)?)|localtime(stamp)?|transaction_timestamp"
)
# These functions receive local time if the column has a time zone.
CALENDAR_FUNCTIONS = re.compile(
    r"(iso)?(year|dow)|quarter|month(name)?|(year)?week(day|ofyear)?|day(name|of\w+)?|hour|minute"
    r"|date(_?(part|trunc))?|strftime|last_day"
)
CONCAT_FUNCTIONS = ("||", "concat", "concat_ws", "format", "printf")
ARITHMETIC_NODES = (
    "COLUMN_REF",
    "CONSTANT",
    "COMPARISON",
    "CONJUNCTION",
    "CASE",
    "+",
    "-",
    "*",
    "/",
)
WORD_PATTERN = r"[\p{L}\p{N}]+"


def drop(table: FlowTable, settings: Settings) -> None:
    dropped_columns = table.selected_columns(settings)
    table.show({name: it for name, it in table.columns.items() if name not in dropped_columns})


def select(table: FlowTable, settings: Settings) -> None:
    table.show(table.selected_columns(settings))


def rename(table: FlowTable, settings: Settings) -> None:
    old_name = settings["column"]
    new_name = settings["to"]
    table.column(old_name)
    if new_name.lower() != old_name.lower():
        table.check_name_available(new_name)
    table.show({new_name if name == old_name else name: it for name, it in table.columns.items()})


def walk_nodes(tree: Any) -> Iterator[Settings]:
    if isinstance(tree, dict):
        yield tree
    for child in (
        tree.values() if isinstance(tree, dict) else tree if isinstance(tree, list) else ()
    ):
        yield from walk_nodes(child)


def column_arguments(node: Settings) -> list[Settings]:
    """Returns the column references passed to a function or cast."""
    children = [node.get("child") or {}, *(it["expression"] for it in node.get("arguments") or ())]
    # DuckDB 1.5, which is used on Python 3.10, has a different syntax tree.
    children += node.get("children") or () if "function_name" in node else ()
    return [it for it in children if it.get("column_names")]


def cast_type_name(node: Settings) -> str:
    """Returns the name of a cast's target type."""
    legacy_type = (node.get("cast_type") or {}).get("id", "")
    return str((node.get("type_expr") or {}).get("type_name", legacy_type)).upper()


def check_text_conversions(table: FlowTable, tree: Any) -> None:
    """Checks the columns that an expression uses as strings.

    SQL can convert any number to a string, but the result may differ from the text in the source file.
    """
    names = {it.lower(): it for it in table.columns}
    for node in walk_nodes(tree):
        if node.get("function_name") in CONCAT_FUNCTIONS or cast_type_name(node) in (
            "VARCHAR",
            "TEXT",
            "STRING",
        ):
            for argument in column_arguments(node):
                if name := names.get(argument["column_names"][-1].lower()):
                    table.check_text_use(name)


def compile_expression(table: FlowTable, text: str) -> tuple[str, str, frozenset[str]]:
    """Rewrites a user's expression with internal column names. Returns its SQL, type and origins."""
    db = table.db
    tree = json.loads(db.one("SELECT json_serialize_sql(?)", f"SELECT {text}\n")[0])
    if tree["error"]:
        raise InputError(
            f"{format_value(text)} is no expression: {tree['error_message'].splitlines()[0]}"
        )

    columns_by_name = {name.lower(): it for name, it in table.columns.items()}
    origins = set[str]()
    check_text_conversions(table, tree["statements"])

    # Column references that need local time, and the SQL that replaces each placeholder.
    calendar_node_ids = set[int]()
    local_time_sql = dict[str, str]()
    for node in walk_nodes(tree["statements"]):
        function = node.get("function_name", "")
        if CALENDAR_FUNCTIONS.fullmatch(function) or cast_type_name(node) in ("DATE", "TIME"):
            calendar_node_ids |= set(map(id, column_arguments(node)))

        bare_identifiers = [
            it.lower()
            for it in node.get("column_names", ())[:1]
            if it.lower() not in columns_by_name
        ]
        is_age_today = (
            function == "age" and len(node.get("arguments") or node.get("children") or ()) == 1
        )
        if is_age_today or any(map(CLOCK_FUNCTIONS.fullmatch, [function, *bare_identifiers])):
            raise InputError(
                f"{format_value(text)} depends on when the flow runs: use a fixed date, such as DATE '2024-12-31'"
            )
        if node.get("class") in NON_ROW_LOCAL_NODES or VOLATILE_FUNCTIONS.fullmatch(function):
            raise InputError(
                f"{format_value(text)} must depend only on its own row: use the `sql` step"
            )

        for name in node.get("column_names", ())[:1]:
            if column := columns_by_name.get(name.lower()):
                node["column_names"][0] = column.sql
                origins |= column.origins
                if column.offset and id(node) in calendar_node_ids:
                    node["column_names"][0] = local_placeholder = f"cohort_local_{column.sql}_"
                    local_time_sql[local_placeholder] = zones.local_time_sql(column)
                elif (
                    column.offset
                    and (note := f"{format_value(text)} reads {format_value(name)} in UTC")
                    not in table.notes
                ):
                    table.notes.append(note)

    # Validate with the user's column names, for readable errors. The WHERE clause rejects aggregates.
    rows = Frame(table.sql, table.columns, 0).named()
    probe = f"SELECT ({text}\n) FROM ({rows}) WHERE ({text}\n) IS NULL"
    if len(tree["statements"]) != 1 or len(types := db.describe_columns(probe)) != 1:
        raise InputError(f"{format_value(text)} is no expression")

    (query,) = db.one("SELECT json_deserialize_sql(?)", json.dumps(tree))
    for placeholder, sql in local_time_sql.items():
        query = query.replace(placeholder, sql)
    return f"({query.removeprefix('SELECT ')})", types[0][1], frozenset(origins)


def is_arithmetic(table: FlowTable, text: str) -> bool:
    """Returns whether an expression gives the same result for integer and DOUBLE inputs."""
    tree = json.loads(table.db.one("SELECT json_serialize_sql(?)", f"SELECT {text}\n")[0])
    expression_nodes = [it for it in walk_nodes(tree["statements"]) if "class" in it]
    numeric_columns = {
        name.lower() for name, it in table.columns.items() if it.type in NUMERIC_TYPES
    }
    # Exclude literals such as 0.1. DuckDB uses exact decimal arithmetic when it combines one with an integer, but
    # not with a DOUBLE.
    return "." not in text and all(
        node.get("function_name", node["class"]) in ARITHMETIC_NODES
        and {name.lower() for name in node.get("column_names", ())} <= numeric_columns
        for node in expression_nodes
    )


def formula(table: FlowTable, settings: Settings) -> None:
    name = settings["name"]
    new_expressions = list[str]()
    if name not in table.columns:
        table.check_name_available(name)

    sql, sql_type, origins = compile_expression(table, settings["expression"])
    takes_fractions = is_arithmetic(table, settings["expression"])
    takes_fractions &= sql_type in ("INTEGER", "BIGINT", "DOUBLE", "BOOLEAN", "VARCHAR")
    value, column_type = to_supported_type(sql, sql_type)
    # Avoid the integer cast, which would round fractional inputs.
    value = sql if takes_fractions and column_type == "integer" else value

    new_columns = table.compute(
        [(name, value, column_type)], origins, new_expressions, takes_fractions
    )
    table.extend(new_expressions)
    table.show(table.columns | new_columns)
    # Evaluate now, so that any error is attributed to this step.
    table.db.count(table.sql, new_columns[name].sql)


def fill(table: FlowTable, settings: Settings) -> None:
    method = settings["method"]
    new_columns = dict[str, list[NewColumn]]()
    columns = table.selected_columns(
        settings, NUMERIC_TYPES if method in ("mean", "median") else ()
    )
    if method == "remove rows":
        table.filter_rows(
            " AND ".join(f"{it.sql} IS NOT NULL" for it in columns.values()) or "true"
        )
        return

    stats = ColumnStatistics(table, columns)
    for name, column in columns.items():
        column_type = column.type
        if method == "value":
            value, has_zone = constant_sql(table, name, settings["value"])
            if column.offset and not has_zone:
                table.notes.append(
                    f"the value for {format_value(name)} has no time zone, so it is in UTC"
                )
            is_integer = re.fullmatch(r"\s*[-+]?\d+(\.0*)?\s*", settings["value"])
            column_type = "number" if column_type == "integer" and not is_integer else column_type
        elif method == "most frequent":
            top_values = most_frequent(table.db, table.training(), column.sql, 1)
            if not top_values:
                raise empty_column_error(name)
            value = literal(top_values[0][0])
        else:
            value = double_literal(
                stats.means[name] if method == "mean" else quantiles(table, name, [0.5])[0]
            )
            column_type = "number"

        new_columns[name] = [(name, f"coalesce({column.sql}, {value})", column_type)]
        if settings["indicator"]:
            new_columns[name].append(
                (f"{name}_missing", f"({column.sql} IS NULL)::BIGINT", "integer")
            )

    table.change(new_columns, takes_fractions=True)


def watch(table: FlowTable, name: str, values: list[str]) -> None:
    """Makes inference count the values that are not in `values`.

    For a source column this is left to the table reader, which also recognizes alternative spellings.
    """
    column = table.columns[name]
    source_names = [key for key, it in table.source.columns.items() if it.sql == column.sql]
    if source_names and column.type == "text":
        table.categories[source_names[0]] = values
    else:
        is_unknown = (
            f"{column.sql} IS NOT NULL AND {category_index_sql(column.sql, values)} IS NULL"
        )
        table.unknown.append((name, is_unknown))


def encode(table: FlowTable, settings: Settings) -> None:
    method = settings["method"]
    new_columns = dict[str, list[NewColumn]]()
    max_categories = MAX_ONE_HOT_COLUMNS if method == "one-hot" else MAX_CATEGORIES
    if not 1 <= settings.get("top", 1) <= max_categories:
        raise InputError(f"`top` is {settings['top']}, expected 1 to {max_categories:,}")

    for name, column in table.selected_columns(
        settings, () if "columns" in settings else ("text",)
    ).items():
        table.check_legacy_text_use(name)
        # Every target class needs a label, even if it is absent from the training split.
        rows = table.sql if name == table.target and method != "frequency" else table.training()
        counts = dict(
            most_frequent(table.db, rows, column.sql, settings.get("top", max_categories + 1))
        )
        if not counts:
            raise empty_column_error(name)
        if len(counts) > max_categories:
            raise InputError(
                f"column {format_value(name)} has more than {max_categories:,} categories: set `top`, or drop it"
            )

        values = settings.get("order") or list(counts)
        if unlisted_values := sorted(counts.keys() - values):
            raise InputError(
                f"column {format_value(name)} has {format_list(unlisted_values)}: add them to `order`"
            )
        if name != table.target and len(counts) != settings.get("top"):
            watch(table, name, values)

        if method == "one-hot":
            # The text is repeated for each category and planned for each request, so keep it short if possible.
            is_number = column.type == "number"
            text = category_text_sql(column.sql) if is_number else f"CAST({column.sql} AS VARCHAR)"
            new_columns[name] = [
                (f"{name}_{value}", f"{text} IS NOT DISTINCT FROM {literal(value)}", "integer")
                for value in values
            ]
        elif method == "ordinal":
            new_columns[name] = [(name, category_index_sql(column.sql, values), "integer")]
        else:
            total = table.db.count(rows, column.sql)
            count = f"coalesce({list(counts.values())}[{category_index_sql(column.sql, values)} + 1], 0)"
            new_columns[name] = [
                (name, f"CASE WHEN {column.sql} IS NOT NULL THEN {count} / {total} END", "number")
            ]

    table.change(new_columns)


def scale(table: FlowTable, settings: Settings) -> None:
    method = settings["method"]
    columns = table.selected_columns(settings, NUMERIC_TYPES)
    new_columns = dict[str, list[NewColumn]]()
    stats = ColumnStatistics(table, columns)
    for name, column in columns.items():
        if method == "robust":
            low, centre, high = quantiles(table, name, [0.25, 0.5, 0.75])
            width = high - low
        elif method == "standard":
            centre = stats.means[name]
            width = stats.deviations[name]
        else:
            centre, maximum = stats.ranges[name]
            width = maximum - centre
        new_columns[name] = [
            (
                name,
                f"({column.sql} - {double_literal(centre)}) / {double_literal(width or 1.0)}",
                "number",
            )
        ]

    table.change(new_columns, takes_fractions=True)


def bin(table: FlowTable, settings: Settings) -> None:
    method = settings["method"]
    columns = table.selected_columns(settings, NUMERIC_TYPES)
    new_columns = dict[str, list[NewColumn]]()
    bin_count = settings["bins"] if "bins" in settings else len(settings["edges"]) + 1
    if not 2 <= bin_count <= MAX_BINS:
        raise InputError(f"found {format_count(bin_count, 'interval')}, expected 2 to {MAX_BINS}")

    stats = ColumnStatistics(table, columns)
    for name, column in columns.items():
        if method == "width":
            minimum, maximum = stats.ranges[name]
            bin_width = (maximum - minimum) / bin_count
            edges = [minimum + index * bin_width for index in range(1, bin_count)]
        else:
            edges = settings.get("edges") or quantiles(
                table, name, [it / bin_count for it in range(1, bin_count)]
            )

        edges = sorted(set(edges))
        if len(edges) + 1 < bin_count:
            table.notes.append(
                f"{format_value(name)} has many equal values, so it gets only {len(edges) + 1} intervals"
            )
        new_columns[name] = [
            (
                name,
                " + ".join(f"({column.sql} > {double_literal(it)})::INTEGER" for it in edges),
                "integer",
            )
        ]

    table.change(new_columns, takes_fractions=True)


def dates(table: FlowTable, settings: Settings) -> None:
    parts = {part: DATE_PARTS.get(part, part + "({})") for part in settings["parts"]}
    new_columns = {
        name: [
            (f"{name}_{part}", sql.format(zones.local_time_sql(column)), "integer")
            for part, sql in parts.items()
        ]
        for name, column in table.selected_columns(settings, ("date", "timestamp")).items()
    }
    table.change(new_columns, settings["keep"])


def text(table: FlowTable, settings: Settings) -> None:
    method = settings["method"]
    new_columns = dict[str, list[NewColumn]]()
    pattern = literal(settings.get("pattern", ""))
    # Fail early if the pattern is invalid.
    table.db.one(f"SELECT regexp_matches('', {pattern})")

    for name, column in table.selected_columns(settings, ("text",)).items():
        words = f"regexp_extract_all(lower({column.sql}), {literal(WORD_PATTERN)})"
        if method == "word counts":
            if not 1 <= settings["top"] <= MAX_COLUMNS:
                raise InputError(f"`top` is {settings['top']}, expected 1 to {MAX_COLUMNS:,}")
            rows = f"(SELECT unnest({words}) AS word FROM {table.training()})"
            top_words = [word for word, _ in most_frequent(table.db, rows, "word", settings["top"])]
            words_column = f"w{next(table.numbers)}"
            table.extend([f"coalesce({words}, []) AS {words_column}"])
            new_columns[name] = [
                (
                    f"{name}_{word}",
                    f"len(list_filter({words_column}, lambda w: w = {literal(word)}))",
                    "integer",
                )
                for word in top_words
            ]
        elif method in ("length", "words"):
            measured_sql = column.sql if method == "length" else words
            new_columns[name] = [(f"{name}_{method}", f"len({measured_sql})", "integer")]
        else:
            # Count the pattern's capturing groups.
            group_count = len(re.findall(r"(?<!\\)\((?!\?[^P<])", settings.get("pattern", "")))
            sql = {
                "replace": f"regexp_replace({column.sql}, {pattern}, {literal(settings.get('with', ''))}, 'g')",
                "extract": f"regexp_extract({column.sql}, {pattern}, {min(group_count, 1)})",
            }.get(method, f"{method}({column.sql})")
            new_columns[name] = [(name, f"nullif({sql}, '')", "text")]
            if method == "replace":
                check_replacement(settings.get("with", ""), group_count)
                # Evaluate now, so that an error in `with` is attributed to this step.
                table.db.count(table.sql, sql)

    table.change(new_columns, method in ("length", "words"))


def check_replacement(text: str, group_count: int) -> None:
    """Rejects invalid escapes. DuckDB 1.5 would silently drop them or replace nothing."""
    valid_escapes = ["\\", *map(str, range(group_count + 1))]
    for match in re.finditer(r"\\(.?)", text, re.DOTALL):
        if match[1] not in valid_escapes:
            raise InputError(
                f"`with` has {format_value(match[0])}, expected a group of the pattern, or \\\\ for a backslash"
            )


def outliers(table: FlowTable, settings: Settings) -> None:
    method = settings["method"]
    columns = table.selected_columns(settings, NUMERIC_TYPES)
    if (
        min(settings.get("deviations", 1), settings.get("ranges", 1)) <= 0
        or not 0 < settings.get("share", 0.1) < 0.5
    ):
        raise InputError(
            "the outlier limits need a positive distance, or a `share` between 0 and 0.5"
        )

    stats = ColumnStatistics(table, columns)
    new_columns = dict[str, list[NewColumn]]()
    in_range_conditions = []
    for name, column in columns.items():
        if method == "deviation":
            low = high = stats.means[name]
            margin = settings["deviations"] * stats.deviations[name]
        else:
            tail_fraction = settings.get("share", 0.25)
            low, high = quantiles(table, name, [tail_fraction, 1 - tail_fraction])
            margin = settings.get("ranges", 0) * (high - low)
        if low - margin == high + margin:
            table.notes.append(
                f"both limits of {format_value(name)} are {low:g}, so all other values are outliers"
            )

        sql = column.sql
        lower_limit = double_literal(low - margin)
        upper_limit = double_literal(high + margin)
        in_range_conditions.append(f"coalesce({sql} BETWEEN {lower_limit} AND {upper_limit}, true)")
        clipped_sql = f"CASE WHEN {sql} < {lower_limit} THEN {lower_limit} WHEN {sql} > {upper_limit} THEN {upper_limit} ELSE {sql} END"
        is_clipped = settings["action"] == "clip"
        new_columns[name] = [
            (name, clipped_sql, "number")
            if is_clipped
            else (name, f"CASE WHEN {in_range_conditions[-1]} THEN {sql} END", column.type)
        ]

    if settings["action"] == "remove rows":
        # Only training rows (`part` 0) are removed.
        table.filter_rows(f"part > 0 OR ({' AND '.join(in_range_conditions)})")
    else:
        table.change(new_columns, takes_fractions=True)
