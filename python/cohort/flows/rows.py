"""Flow steps that filter, sort, split or combine rows. The engine looks up each step's function by name.

In the generated SQL, `place` is a row's index and `part` is its split (0 is training).
"""

import hashlib
import json

import duckdb

from ..files import InputError, format_count, format_list, format_value
from ..monitor.partitions import PARTITION_MACRO
from ..reading import Column, Frame, literal, zones
from ..reading.database import NUMERIC_TYPES, unique
from .columns import check_text_conversions, compile_expression
from .conversion import constant_sql
from .settings import Settings
from .statistics import (
    category_index_sql,
    category_text_sql,
    hash_thresholds,
    most_frequent,
    quantile_brackets,
)
from .table import SPLIT_NAMES, FlowTable, to_supported_type

MAX_CLASSES = 1000
# Each aggregate's SQL template, and whether it requires a numeric column.
AGGREGATE_FUNCTIONS = {
    "mean": ("avg({})", True),
    "sum": ("coalesce(sum({}), 0)", True),
    "min": ("min({})", False),
    "max": ("max({})", False),
    "median": ("median({}::DOUBLE)", True),
    "deviation": ("stddev_samp({})", True),
    "count": ("count({})", False),
    "distinct": ("count(DISTINCT {})", False),
}


def filter(table: FlowTable, settings: Settings) -> None:
    operator = settings["keep"]
    name = settings.get("column", "")
    if operator == "sql":
        condition, sql_type, _ = compile_expression(table, settings["condition"])
        if sql_type != "BOOLEAN":
            raise InputError(
                f"{format_value(settings['condition'])} is not a condition: expected true or false"
            )
        return table.filter_rows(condition)

    column = table.column(name, ("text",) if operator == "contains" else ())
    raw_values = [it for it in settings.get("values", [settings.get("value")]) if it is not None]
    constants = [constant_sql(table, name, it) for it in raw_values]
    if len(has_zones := {has_zone for _, has_zone in constants}) > 1 and column.offset:
        raise InputError("only some of the values have a time zone: use one format for all of them")

    sql = column.sql if any(has_zones) else zones.local_time_sql(column)
    values = ", ".join(it for it, _ in constants)
    conditions = {
        "!=": f"{sql} IS DISTINCT FROM {values}",
        "in": f"{sql} IN ({values})",
        "not in": f"{sql} IS NULL OR {sql} NOT IN ({values})",
        "contains": f"contains({sql}, {values})",
        "missing": f"{sql} IS NULL",
        "present": f"{sql} IS NOT NULL",
    }
    table.filter_rows(conditions.get(operator, f"{sql} {operator} {values}"))


def duplicates(table: FlowTable, settings: Settings) -> None:
    columns = table.selected_columns(settings) if "columns" in settings else table.columns
    keys = [it.sql for it in columns.values()]
    key_list = ", ".join(keys)
    rows = table.db.by_key(
        f"SELECT {key_list}, place, {PARTITION_MACRO} AS home FROM {table.sql}", keys
    )

    # Partitions are in the order of `place`, so the first row is in the lowest one.
    first_rows = f"SELECT min(place) AS first, min(home) AS home FROM {rows} GROUP BY {key_list}"
    first_places = f"SELECT first FROM {table.db.shuffle(first_rows, 'home')}"
    table.store(f"{table.sql} WHERE place IN ({first_places}) ORDER BY place")


def sort(table: FlowTable, settings: Settings) -> None:
    direction = "DESC" if settings["descending"] else "ASC"
    order = [(it.sql, direction) for it in table.selected_columns(settings).values()]
    order.append(("place", "ASC"))

    rows = table.db.by_range(f"SELECT {table.held()}, place FROM {table.sql}", order)
    table.store(f"{rows} ORDER BY {', '.join(f'{sql} {it} NULLS LAST' for sql, it in order)}")


def replace_with_query(
    table: FlowTable, query: str, names: list[str], unservable_reason: str
) -> None:
    """Replaces the table with the result of a query whose last column is `part`."""
    query_types = table.db.describe_columns(query)[:-1]
    columns = dict[str, Column]()
    select_list = []
    for index, (name, (_, sql_type)) in enumerate(zip(names, query_types, strict=True)):
        sql, column_type = to_supported_type(f"c{index}", sql_type)
        columns[unique(name, columns)] = Column(f"c{index}", column_type, origins=frozenset([name]))
        select_list.append(f"{sql} AS c{index}")

    if zoned_columns := [name for name, it in table.columns.items() if it.offset]:
        table.notes.append(
            f"this step reads and writes the times of {format_list(zoned_columns)} in UTC"
        )
    table.show(columns)

    aliases = ", ".join(it.sql for it in columns.values())
    with table.db.in_order():
        table.db.all(f"SELECT setseed({table.seed / 2**32})")
        table.sql, table.rows = table.db.keep(
            f"SELECT {', '.join(select_list)}, part FROM ({query}) t({aliases}, part)"
        )
    table.unservable_reason = table.unservable_reason or unservable_reason


def aggregate(table: FlowTable, settings: Settings) -> None:
    names = [*settings["by"], "rows"]
    keys = [table.column(it).sql for it in settings["by"]]
    group_by = ", ".join(keys)
    aggregates = ["count(*)"]
    for name in settings.get("columns", ()):
        for function in settings["functions"]:
            sql, needs_numbers = AGGREGATE_FUNCTIONS[function]
            aggregates.append(
                sql.format(table.column(name, NUMERIC_TYPES if needs_numbers else ()).sql)
            )
            names.append(f"{name}_{function}")

    used_columns = dict.fromkeys(
        [*keys, *(table.column(it).sql for it in settings.get("columns", ()))]
    )
    rows = table.db.by_key(f"SELECT {', '.join(used_columns)}, part FROM {table.sql}", keys)
    groups = (
        f"SELECT {group_by}, {', '.join(aggregates)}, part FROM {rows} GROUP BY {group_by}, part"
    )
    groups = table.db.by_range(groups, [(it, "ASC") for it in (*keys, "part")])
    query = f"FROM {groups} ORDER BY {group_by}, part"
    replace_with_query(table, query, names, "it aggregates rows")


def sql(table: FlowTable, settings: Settings) -> None:
    db, statements = table.db, table.db.connection.extract_statements(settings["query"])
    if [it.type for it in statements] != [duckdb.StatementType.SELECT]:
        raise InputError("expected one SELECT")

    query = statements[0].query.strip().rstrip(";")
    selects = []
    check_text_conversions(table, json.loads(db.one("SELECT json_serialize_sql(?)", query)[0]))
    other_tables = "".join(f', "{name}" AS ({it.named()})' for name, it in table.others.items())

    # Query each split separately, so that nothing leaks between them.
    for part in map(SPLIT_NAMES.index, table.parts or SPLIT_NAMES[:1]):
        data = Frame(f"(FROM {table.sql} WHERE part = {part})", table.columns, 0).named()
        selects.append(f"(WITH data AS ({data}){other_tables} SELECT *, {part} FROM ({query}\n))")

    names = [name for name, _ in db.describe_columns(selects[0])[:-1]]
    replace_with_query(
        table, " UNION ALL ".join(selects), names, "a query can use other rows; `formula` cannot"
    )


def row_hash_sql(table: FlowTable, purpose: str, sql: str = "place") -> str:
    """Returns SQL for a per-row random number, determined by the seed, the purpose and the row index."""
    salt = int.from_bytes(hashlib.sha256(f"{table.seed} {purpose}".encode()).digest()[:7], "big")
    return f"hash(xor({sql}, {salt}))"


def class_index_sql(table: FlowTable, settings: Settings, rows: str) -> tuple[str, int]:
    """Returns SQL for each row's class index, and the class count. The last class is for missing values."""
    if not (name := settings.get("column", table.target)):
        raise InputError("`column` is missing, and the flow has no `target`")

    sql = table.column(name).sql
    values = [it for it, _ in most_frequent(table.db, rows, sql, MAX_CLASSES + 1)]
    if not 0 < len(values) <= MAX_CLASSES:
        raise InputError(f"expected 1 to {MAX_CLASSES:,} classes in column {format_value(name)}")
    return f"coalesce({category_index_sql(sql, values)}, {len(values)})", len(values) + 1


def per_class_value_sql(
    class_sql: str, class_count: int, values: dict[int, list[int]], index: int
) -> str:
    class_values = [values[it][index] if it in values else 0 for it in range(class_count)]
    return (
        f"CAST({class_values} AS UBIGINT[])[{class_sql} + 1]"
        if class_count > 1
        else f"{class_values[0]}::UBIGINT"
    )


def balance(table: FlowTable, settings: Settings) -> None:
    rows = table.training()
    row_hash = row_hash_sql(table, "balance")
    repeat_counts = dict[int, list[int]]()
    class_sql, class_count = class_index_sql(table, settings, rows)

    def target_counts(sizes: dict[int, int]) -> dict[int, list[int]]:
        if sizes.get(class_count - 1):
            raise InputError(
                f"the class is missing in {format_count(sizes[class_count - 1], 'row')}: fill or remove them first"
            )
        target_size = (min if settings["method"] == "undersample" else max)(sizes.values())
        repeat_counts.update(
            {class_index: [target_size // size] for class_index, size in sizes.items()}
        )
        return {class_index: [target_size % size] for class_index, size in sizes.items()}

    limit = per_class_value_sql(
        class_sql,
        class_count,
        hash_thresholds(table.db, rows, row_hash, class_sql, target_counts),
        0,
    )
    # Repeat each training row a whole number of times, plus once more if its hash is below the class's threshold.
    copies = f"CASE WHEN part > 0 THEN 1 ELSE {per_class_value_sql(class_sql, class_count, repeat_counts, 0)}::BIGINT + ({row_hash} < {limit})::BIGINT END"
    if settings["method"] == "undersample":
        table.filter_rows(f"{copies} > 0")
    else:
        table.store(f"(SELECT *, unnest(range({copies})) FROM {table.sql}) ORDER BY place")


def drop_rows_of_mixed_groups(table: FlowTable, group_sql: str, part: int, fraction: float) -> None:
    """After a split by time, gives each group either to `part` or to the parts before it, and drops its other rows.

    The groups with the fewest earlier rows go to `part`, until it has `fraction` of the rows that remain.
    """
    key = f"hash({category_text_sql(group_sql)})"
    partial_counts = table.db.gather(
        f"SELECT {key} AS group_key, count_if(part = {part}) AS late, count_if(part < {part}) AS early "
        f"FROM {table.sql} WHERE part <= {part} GROUP BY 1",
        is_large=True,
    )
    counts = (
        f"SELECT group_key, sum(late) AS late, sum(early) AS early FROM {partial_counts} GROUP BY 1"
    )
    order = f"ORDER BY early / (early + late), {row_hash_sql(table, 'split', 'group_key')}"
    totals = (
        f"SELECT *, sum(late) OVER ({order}) - late AS late_before, "
        f"sum(early) OVER () - sum(early) OVER ({order}) AS early_after FROM ({counts})"
    )
    new_groups, _ = table.db.keep(
        f"SELECT group_key FROM ({totals}) WHERE late > 0 AND early_after > 0 "
        f"AND late_before < {fraction} * (late_before + early_after + early)"
    )

    is_new = f"{key} IN (FROM {table.db.replicate(f'SELECT group_key FROM {new_groups}')})"
    table.store(f"{table.sql} WHERE part > {part} OR (part = {part}) = ({is_new}) ORDER BY place")


def split(table: FlowTable, settings: Settings) -> None:
    method = settings["method"]
    validation_fraction = settings["validation"]
    test_fraction = settings["test"]
    if (
        min(validation_fraction, test_fraction) < 0
        or not 0 < validation_fraction + test_fraction < 1
    ):
        raise InputError(
            f"`validation` and `test` are {validation_fraction:g} and {test_fraction:g}: expected fractions such as 0.2, with a sum between 0 and 1"
        )
    if method in ("time", "group") and "column" not in settings:
        raise InputError("`column` is missing")

    if method == "time":
        name = settings["column"]
        column = table.column(name, (*NUMERIC_TYPES, "date", "timestamp"))
        time = column.sql if column.type in NUMERIC_TYPES else f"epoch_us({column.sql})"
        count, pairs = quantile_brackets(
            table.db, table.sql, time, [1 - test_fraction, 1 - test_fraction - validation_fraction]
        )
        if count < table.rows or not count:
            raise InputError(
                f"{format_value(name)} is missing in {format_count(table.rows - count, 'row')}: fill or remove them first"
            )
        is_test, is_held_out = (f"{time} > {literal(repr(low))}" for low, _ in pairs)
    else:
        rows = table.sql
        row_hash = row_hash_sql(table, "split")
        class_sql = "0"
        count = 1
        if method == "stratified":
            class_sql, count = class_index_sql(table, settings, rows)
        elif method == "group":
            group_column = table.column(settings["column"]).sql
            rows = f"(SELECT v AS {group_column} FROM {table.db.value_counts(rows, group_column)})"
            row_hash = row_hash_sql(table, "split", f"hash({category_text_sql(group_column)})")

        def target_counts(sizes: dict[int, int]) -> dict[int, list[int]]:
            return {
                class_index: [
                    round(size * test_fraction),
                    round(size * (test_fraction + validation_fraction)),
                ]
                for class_index, size in sizes.items()
            }

        thresholds = hash_thresholds(table.db, rows, row_hash, class_sql, target_counts)
        is_test, is_held_out = (
            f"{row_hash} < {per_class_value_sql(class_sql, count, thresholds, it)}" for it in (0, 1)
        )

    part = f"CASE WHEN NOT {is_held_out} THEN 0 WHEN {is_test} THEN 2 ELSE 1 END"
    table.sql = f"(SELECT * REPLACE ({part} AS part) FROM {table.sql})"
    if "group" in settings and not table.keeps_all_rows:
        group_sql = table.column(settings["group"]).sql
        rows_before = table.rows
        for index, fraction in ((2, test_fraction), (1, validation_fraction / (1 - test_fraction))):
            if fraction:
                drop_rows_of_mixed_groups(table, group_sql, index, fraction)
        if lost_rows := rows_before - table.rows:
            table.notes.append(
                f"to keep both the times and the groups apart, it drops {format_count(lost_rows, 'row')}"
            )

    table.parts = [
        name
        for name, fraction in zip(SPLIT_NAMES, (1, validation_fraction, test_fraction), strict=True)
        if fraction
    ]
