"""The flow step that joins another table. In the generated SQL, `place` is a row's index."""

from dataclasses import replace

from ..files import InputError, format_count, format_value
from ..reading import Column, Frame
from ..reading.database import NUMERIC_TYPES, SQL_TYPES, unique
from .settings import Settings, unknown_name_error
from .statistics import category_text_sql
from .table import FlowTable

# Tables up to this size are inlined as constants, since a join would store and sort all rows.
SMALL_ROWS = 20_000
# A table up to this size is sent whole to each partition.
MAX_REPLICATED_CELLS = 5_000_000
# Limit for serving, because the model stores a copy of the joined table.
MAX_SERVED_ROWS = 2_000_000


def key_columns(
    table: FlowTable, right_table: Frame, settings: Settings
) -> list[tuple[Column, Column]]:
    name = settings["table"]
    right_names = settings.get("table_on") or settings["on"]
    pairs = []
    if len(right_names) != len(settings["on"]):
        raise InputError("`on` and `table_on` must have the same number of columns")

    for left_name, right_name in zip(settings["on"], right_names, strict=True):
        if right_name not in right_table.columns:
            raise unknown_name_error(f"column in `{name}` named", right_name, right_table.columns)
        left = table.column(left_name)
        right = right_table.columns[right_name]
        if left.type != right.type and not {left.type, right.type} <= set(NUMERIC_TYPES):
            raise InputError(
                f"{format_value(left_name)} has the type {left.type}, but {format_value(right_name)} of `{name}` "
                f"{right.type}: give them the same type with `types`"
            )
        pairs.append((left, right))
    return pairs


def join_via_constants(
    table: FlowTable, rows: str, key: str, added_columns: list[str], is_inner: bool
) -> None:
    """Joins a small table whose key `k0` is unique, by indexing into constant lists."""
    db = table.db
    key_enum = f"keys{next(table.numbers)}"
    # Lists count from 1, so the code 0 goes to a value that is no key. Adding 1 to each code instead would make
    # DuckDB evaluate later expressions for each row, and not once for each distinct key.
    keys = f"SELECT k0::VARCHAR AS name FROM {rows}"
    placeholder = f"SELECT max(name) || '_' FROM ({keys})"
    db.define(f"CREATE TYPE {key_enum} AS ENUM ({keys} UNION ALL {placeholder} ORDER BY 1 DESC)")
    index = f"enum_code(TRY_CAST({key}::VARCHAR AS {key_enum}))::BIGINT"
    order = f"enum_code(k0::VARCHAR::{key_enum})"
    for column in added_columns:
        db.define(f"SET VARIABLE {column} = (SELECT list({column} ORDER BY {order}) FROM {rows})")

    values = "".join(f", getvariable('{it}')[{key_enum}] AS {it}" for it in added_columns)
    table.sql = f"(SELECT *{values} FROM (SELECT *, {index} AS {key_enum} FROM {table.sql}))"
    if is_inner:
        table.filter_rows(f"{key_enum} > 0")


def serve(
    table: FlowTable,
    rows: str,
    pairs: list[tuple[Column, Column]],
    added_columns: list[Column],
    name: str,
) -> None:
    """Adds the join to the serving query as a function call. DuckDB would replan a table join every time."""

    def key_sql(sides: list[str]) -> str:
        sql_types = (
            SQL_TYPES[left.type] if left.type == right.type else "DOUBLE" for left, right in pairs
        )
        parts = (
            category_text_sql(f"{sql}::{sql_type}")
            for sql, sql_type in zip(sides, sql_types, strict=True)
        )
        return f"to_json(['{len(table.lookups)}', {', '.join(parts)}])::VARCHAR"

    if not added_columns:
        return

    left_key = key_sql([it.sql for it, _ in pairs])
    right_key = key_sql([f"k{index}" for index in range(len(pairs))])
    values = ", ".join(f"{it.sql}::VARCHAR" for it in added_columns)
    lookup_result = f"found{next(table.numbers)}"
    table.lookups.append(f"SELECT {right_key}, to_json([{values}]) FROM {rows} ORDER BY 1")
    has_key = " AND ".join(f"{it.sql} IS NOT NULL" for it, _ in pairs)
    table.unknown.append((name, f"{has_key} AND len({lookup_result}) = 0"))

    typed_columns = (
        f"{lookup_result}[{index + 1}]::{SQL_TYPES[it.type]} AS {it.sql}"
        for index, it in enumerate(added_columns)
    )
    lookup_query = f"SELECT *, from_json(look_up({left_key}), '[\"VARCHAR\"]') AS {lookup_result} FROM {table.serving_sql}"
    table.serving_sql = f"(SELECT *, {', '.join(typed_columns)} FROM ({lookup_query}))"


def comparable_keys(pairs: list[tuple[Column, Column]]) -> tuple[list[str], list[str]]:
    """Returns SQL for the left and the right keys, with the types in which they are compared."""
    casts = ["" if left.type == right.type else "::DOUBLE" for left, right in pairs]
    left_keys = [left.sql + cast for (left, _), cast in zip(pairs, casts, strict=True)]
    return left_keys, [f"k{index}{cast}" for index, cast in enumerate(casts)]


def join(table: FlowTable, settings: Settings) -> None:
    db = table.db
    name = settings["table"]
    if name not in table.others:
        raise InputError(f"there is no table {format_value(name)}: add it to [tables]")

    right_table = table.others[name]
    pairs = key_columns(table, right_table, settings)
    origins = frozenset[str]().union(*(left.origins for left, _ in pairs))
    table.whole |= origins

    columns = dict(table.columns)
    added_columns = dict[str, str]()
    for right_name, column in right_table.columns.items():
        if right_name not in (settings.get("table_on") or settings["on"]):
            output_name = unique(
                right_name if unique(right_name, columns) == right_name else f"{name}_{right_name}",
                columns,
            )
            column_id = next(table.numbers)
            offset = column.offset and f"z{column_id}"
            columns[output_name] = replace(
                column, sql=f"d{column_id}", offset=offset, origins=origins
            )
            added_columns |= zip(columns[output_name].held(), column.held(), strict=True)

    right_keys = {f"k{index}": right.sql for index, (_, right) in enumerate(pairs)}
    select_list = ", ".join(f"{old} AS {new}" for new, old in (right_keys | added_columns).items())
    keys_not_null = " AND ".join(f"{it} IS NOT NULL" for it in right_keys.values())
    rows = (
        f"(SELECT {select_list}, place AS their_place FROM {right_table.sql} WHERE {keys_not_null})"
    )
    join_condition = " AND ".join(f"{left.sql} = k{index}" for index, (left, _) in enumerate(pairs))
    key_list = ", ".join(right_keys)

    cell_count = right_table.rows * len(right_table.columns)
    if right_table.rows <= SMALL_ROWS or cell_count <= MAX_REPLICATED_CELLS:
        rows = db.replicate(f"FROM {rows}")
        candidates = rows
    else:
        left_keys, cast_right_keys = comparable_keys(pairs)
        candidates = db.matching_rows(rows, cast_right_keys, table.sql, left_keys)

    key_rows = db.by_key(f"SELECT {key_list} FROM {rows}", list(right_keys))
    duplicates_query = f"SELECT concat_ws(', ', {key_list}) FROM {key_rows} GROUP BY {key_list} HAVING count(*) > 1"
    (duplicate_key,) = db.reduce(f"({duplicates_query}) t(key)", [("min(key)", "min")])
    if duplicate_key is not None:
        table.unservable_reason = (
            table.unservable_reason
            or f"`{name}` has several rows for {format_value(duplicate_key)}"
        )
        has_fractions = any(right.type == "number" for _, right in pairs)
        hint = "; codes such as 1.1 and 1.10 need the type text" if has_fractions else ""
        table.notes.append(
            f"`{name}` has several rows for {format_value(duplicate_key)}, so rows are repeated{hint}"
        )

    left, right = pairs[0]
    has_simple_key = (
        duplicate_key is None and len(pairs) == 1 and left.type == right.type != "number"
    )
    # For a small table, also find which of its rows match, since shorter constant lists are faster.
    join_type, group = (
        ("LEFT", "their_place")
        if has_simple_key and right_table.rows <= SMALL_ROWS
        else ("ANTI", "NULL")
    )
    joined_rows = f"{table.sql} {join_type} JOIN {candidates} ON {join_condition}"
    counts = db.gather(f"SELECT {group} AS match, count(*) AS n FROM {joined_rows} GROUP BY 1")
    matches = dict(db.all(f"SELECT match, sum(n) FROM {counts} GROUP BY 1"))
    unmatched_count = matches.pop(None, 0)
    if unmatched_count:
        table.notes.append(f"no match in `{name}` for {format_count(unmatched_count, 'row')}")

    if right_table.rows > MAX_SERVED_ROWS:
        table.unservable_reason = (
            table.unservable_reason or f"`{name}` has more than {MAX_SERVED_ROWS:,} rows"
        )
    new_columns = [it for it in columns.values() if it.sql in added_columns]
    new_columns += [Column(it.offset, "integer") for it in new_columns if it.offset]
    serve(table, rows, pairs, new_columns, " and ".join(settings["on"]))

    table.show(columns)
    if matches:
        matched_rows = (
            f"(FROM {rows} WHERE their_place IN (SELECT unnest('{list(matches)}'::BIGINT[])))"
        )
        join_via_constants(
            table, matched_rows, left.sql, list(added_columns), settings["how"] == "inner"
        )
    else:
        order = "place" if duplicate_key is None else "place, their_place"
        table.store(
            f"{table.sql} {settings['how']} JOIN {candidates} ON {join_condition} ORDER BY {order}"
        )
