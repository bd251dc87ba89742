"""The steps that choose, order or combine rows."""

import hashlib
import json

import duckdb

from ..files import Refusal, counted, listed, shown
from ..reading import Column, Frame, literal, zones
from ..reading.database import NUMBERS, unique
from .columns import check_texts, expression
from .conversion import constant
from .settings import Keys
from .statistics import code, cuts, frequent, neighbours
from .table import PARTS, Table, adopted

CLASSES_MAX = 1000
# For each function of `aggregate`: its SQL, and whether it needs numbers.
FUNCTIONS = {
    "mean": ("avg({})", True),
    "sum": ("coalesce(sum({}), 0)", True),
    "min": ("min({})", False),
    "max": ("max({})", False),
    "median": ("median({}::DOUBLE)", True),
    "deviation": ("stddev_samp({})", True),
    "count": ("count({})", False),
    "distinct": ("count(DISTINCT {})", False),
}


def filter(table: Table, keys: Keys) -> None:
    keep, name = keys["keep"], keys.get("column", "")
    if keep == "sql":
        condition, own, _ = expression(table, keys["condition"])
        if own != "BOOLEAN":
            raise Refusal(f"{shown(keys['condition'])} is no condition: expected true or false")
        return table.keep_rows(condition)
    column = table.column(name, ("text",) if keep == "contains" else ())
    texts = [it for it in keys.get("values", [keys.get("value")]) if it is not None]
    constants = [constant(table, name, it) for it in texts]
    if len(has_zones := {has_zone for _, has_zone in constants}) > 1 and column.offset:
        raise Refusal("only some of the values name a zone: write all in one form")
    sql = column.sql if any(has_zones) else zones.local(column)
    values = ", ".join(it for it, _ in constants)
    conditions = {
        "!=": f"{sql} IS DISTINCT FROM {values}",
        "in": f"{sql} IN ({values})",
        "not in": f"{sql} IS NULL OR {sql} NOT IN ({values})",
        "contains": f"contains({sql}, {values})",
        "missing": f"{sql} IS NULL",
        "present": f"{sql} IS NOT NULL",
    }
    table.keep_rows(conditions.get(keep, f"{sql} {keep} {values}"))


def duplicates(table: Table, keys: Keys) -> None:
    columns = table.chosen(keys) if "columns" in keys else table.columns
    first = f"SELECT min(place) FROM {table.sql} GROUP BY {', '.join(it.sql for it in columns.values())}"
    table.store(f"{table.sql} WHERE place IN ({first}) ORDER BY place")


def sort(table: Table, keys: Keys) -> None:
    direction = "DESC" if keys["descending"] else "ASC"
    order = ", ".join(f"{it.sql} {direction} NULLS LAST" for it in table.chosen(keys).values())
    table.store(f"{table.sql} ORDER BY {order}, place")


def renew(table: Table, query: str, names: list[str], why: str) -> None:
    """Continues with the rows of a query, whose last column is `part`."""
    described, columns, selected = table.db.types_of(query)[:-1], dict[str, Column](), []
    for index, (name, (_, own)) in enumerate(zip(names, described, strict=True)):
        sql, kind = adopted(f"c{index}", own)
        columns[unique(name, columns)] = Column(f"c{index}", kind, origins=frozenset([name]))
        selected.append(f"{sql} AS c{index}")
    if zoned := [name for name, it in table.columns.items() if it.offset]:
        table.notes.append(f"this step gets and gives the times of {listed(zoned)} in UTC")
    table.show(columns)
    aliases = ", ".join(it.sql for it in columns.values())
    with table.db.in_order():
        table.db.all(f"SELECT setseed({table.seed / 2**32})")
        table.sql, table.rows = table.db.keep(
            f"SELECT {', '.join(selected)}, part FROM ({query}) t({aliases}, part)"
        )
    table.unserved = table.unserved or why


def aggregate(table: Table, keys: Keys) -> None:
    names, by = [*keys["by"], "rows"], ", ".join(table.column(it).sql for it in keys["by"])
    found = ["count(*)"]
    for name in keys.get("columns", ()):
        for function in keys["functions"]:
            sql, needs_numbers = FUNCTIONS[function]
            found.append(sql.format(table.column(name, NUMBERS if needs_numbers else ()).sql))
            names.append(f"{name}_{function}")
    query = f"SELECT {by}, {', '.join(found)}, part FROM {table.sql} GROUP BY {by}, part ORDER BY {by}, part"
    renew(table, query, names, "it aggregates rows")


def sql(table: Table, keys: Keys) -> None:
    db, statements = table.db, table.db.connection.extract_statements(keys["query"])
    if [it.type for it in statements] != [duckdb.StatementType.SELECT]:
        raise Refusal("expected one SELECT")
    query, selects = statements[0].query.strip().rstrip(";"), []
    check_texts(table, json.loads(db.one("SELECT json_serialize_sql(?)", query)[0]))
    others = "".join(f', "{name}" AS ({it.named()})' for name, it in table.others.items())
    # Each part by itself, so that none sees the others.
    for part in map(PARTS.index, table.parts or PARTS[:1]):
        data = Frame(f"(FROM {table.sql} WHERE part = {part})", table.columns, 0).named()
        selects.append(f"(WITH data AS ({data}){others} SELECT *, {part} FROM ({query}\n))")
    names = [name for name, _ in db.types_of(selects[0])[:-1]]
    renew(table, " UNION ALL ".join(selects), names, "a query can use other rows; `formula` cannot")


def lot(table: Table, purpose: str, sql: str = "place") -> str:
    """SQL for a random number of each row, which depends only on the seed and its place."""
    salt = int.from_bytes(hashlib.sha256(f"{table.seed} {purpose}".encode()).digest()[:7], "big")
    return f"hash(xor({sql}, {salt}))"


def classes(table: Table, keys: Keys, rows: str) -> tuple[str, int]:
    """SQL for the number of each row's class, and how many there are. The last is for none."""
    if not (name := keys.get("column", table.target)):
        raise Refusal("`column` is missing, and the flow has no `target`")
    sql = table.column(name).sql
    values = [it for it, _ in frequent(table.db, rows, sql, CLASSES_MAX + 1)]
    if not 0 < len(values) <= CLASSES_MAX:
        raise Refusal(f"expected 1 to {CLASSES_MAX:,} classes in column {shown(name)}")
    return f"coalesce({code(sql, values)}, {len(values)})", len(values) + 1


def by_class(group: str, count: int, values: dict[int, list[int]], index: int) -> str:
    each = [values[it][index] if it in values else 0 for it in range(count)]
    return f"CAST({each} AS UBIGINT[])[{group} + 1]" if count > 1 else f"{each[0]}::UBIGINT"


def balance(table: Table, keys: Keys) -> None:
    rows, drawn, times = table.training(), lot(table, "balance"), dict[int, list[int]]()
    group, count = classes(table, keys, rows)

    def wanted(sizes: dict[int, int]) -> dict[int, list[int]]:
        if sizes.get(count - 1):
            raise Refusal(
                f"the class is missing in {counted(sizes[count - 1], 'row')}: fill or remove them first"
            )
        each = (min if keys["method"] == "undersample" else max)(sizes.values())
        times.update({own: [each // size] for own, size in sizes.items()})
        return {own: [each % size] for own, size in sizes.items()}

    limit = by_class(group, count, cuts(table.db, rows, drawn, group, wanted), 0)
    copies = f"CASE WHEN part > 0 THEN 1 ELSE {by_class(group, count, times, 0)}::BIGINT + ({drawn} < {limit})::BIGINT END"
    if keys["method"] == "undersample":
        table.keep_rows(f"{copies} > 0")
    else:
        table.store(f"(SELECT *, unnest(range({copies})) FROM {table.sql}) ORDER BY place")


def split(table: Table, keys: Keys) -> None:
    method, validation, test = keys["method"], keys["validation"], keys["test"]
    if min(validation, test) < 0 or not 0 < validation + test < 1:
        raise Refusal(
            f"`validation` and `test` are {validation:g} and {test:g}: expected shares such as 0.2, with a sum between 0 and 1"
        )
    if method in ("time", "group") and "column" not in keys:
        raise Refusal("`column` is missing")
    if method == "time":
        name = keys["column"]
        column = table.column(name, (*NUMBERS, "date", "timestamp"))
        time = column.sql if column.type in NUMBERS else f"epoch_us({column.sql})"
        count, pairs = neighbours(table.db, table.sql, time, [1 - test, 1 - test - validation])
        if count < table.rows or not count:
            raise Refusal(
                f"{shown(name)} is missing in {counted(table.rows - count, 'row')}: fill or remove them first"
            )
        is_test, is_held = (f"{time} > {literal(repr(low))}" for low, _ in pairs)
    else:
        rows, drawn, group, count = table.sql, lot(table, "split"), "0", 1
        if method == "stratified":
            group, count = classes(table, keys, rows)
        elif method == "group":
            own = table.column(keys["column"]).sql
            rows, drawn = (
                f"(SELECT DISTINCT {own} FROM {rows})",
                lot(table, "split", f"hash({own}::VARCHAR)"),
            )

        def wanted(sizes: dict[int, int]) -> dict[int, list[int]]:
            return {
                own: [round(size * test), round(size * (test + validation))]
                for own, size in sizes.items()
            }

        found = cuts(table.db, rows, drawn, group, wanted)
        is_test, is_held = (f"{drawn} < {by_class(group, count, found, it)}" for it in (0, 1))
    part = f"CASE WHEN NOT {is_held} THEN 0 WHEN {is_test} THEN 2 ELSE 1 END"
    table.sql = f"(SELECT * REPLACE ({part} AS part) FROM {table.sql})"
    table.parts = [name for name, share in zip(PARTS, (1, validation, test), strict=True) if share]
