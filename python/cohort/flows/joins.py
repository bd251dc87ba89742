"""The step that adds the columns of another table."""

from dataclasses import replace

from ..files import Refusal, counted, shown
from ..reading import Column, Frame
from ..reading.database import NUMBERS, TYPES, unique
from .settings import Keys, unknown
from .table import Table

# Such a table becomes constants. A join would have to store and sort all rows.
SMALL_ROWS = 20_000
# A model keeps a copy of the table.
SERVED_ROWS = 2_000_000


def key_columns(table: Table, other: Frame, keys: Keys) -> list[tuple[Column, Column]]:
    name, theirs, pairs = keys["table"], keys.get("table_on") or keys["on"], []
    if len(theirs) != len(keys["on"]):
        raise Refusal("`on` and `table_on` need equally many columns")
    for own, their in zip(keys["on"], theirs, strict=True):
        if their not in other.columns:
            raise unknown(f"column in `{name}` named", their, other.columns)
        left, right = table.column(own), other.columns[their]
        if left.type != right.type and not {left.type, right.type} <= set(NUMBERS):
            raise Refusal(
                f"{shown(own)} has the type {left.type}, but {shown(their)} of `{name}` "
                f"{right.type}: give them the same one with `types`"
            )
        pairs.append((left, right))
    return pairs


def look_up(table: Table, rows: str, key: str, added: list[str], is_inner: bool) -> None:
    """Joins rows whose `k0` is unique."""
    db, known = table.db, f"keys{next(table.numbers)}"
    db.all(f"CREATE TYPE {known} AS ENUM (SELECT k0::VARCHAR FROM {rows})")
    index = f"enum_code(TRY_CAST({key}::VARCHAR AS {known}))::INTEGER + 1"
    order = f"enum_code(k0::VARCHAR::{known})"
    for column in added:
        db.all(f"SET VARIABLE {column} = (SELECT list({column} ORDER BY {order}) FROM {rows})")
    values = "".join(f", getvariable('{it}')[{known}] AS {it}" for it in added)
    table.sql = f"(SELECT *{values} FROM (SELECT *, {index} AS {known} FROM {table.sql}))"
    if is_inner:
        table.keep_rows(f"{known} IS NOT NULL")


def serve(
    table: Table, rows: str, pairs: list[tuple[Column, Column]], added: list[Column], name: str
) -> None:
    """Requests call a function instead: DuckDB would plan a query with a table anew each time."""

    def key(sides: list[str]) -> str:
        kinds = (TYPES[left.type] if left.type == right.type else "DOUBLE" for left, right in pairs)
        parts = (f"{sql}::{kind}::VARCHAR" for sql, kind in zip(sides, kinds, strict=True))
        return f"to_json(['{len(table.lookups)}', {', '.join(parts)}])::VARCHAR"

    if not added:
        return
    own, theirs = key([it.sql for it, _ in pairs]), key([f"k{at}" for at in range(len(pairs))])
    values, found = ", ".join(f"{it.sql}::VARCHAR" for it in added), f"found{next(table.numbers)}"
    table.lookups.append(f"SELECT {theirs}, to_json([{values}]) FROM {rows} ORDER BY 1")
    has_key = " AND ".join(f"{it.sql} IS NOT NULL" for it, _ in pairs)
    table.unknown.append((name, f"{has_key} AND len({found}) = 0"))
    typed = (f"{found}[{at + 1}]::{TYPES[it.type]} AS {it.sql}" for at, it in enumerate(added))
    inner = f"SELECT *, from_json(look_up({own}), '[\"VARCHAR\"]') AS {found} FROM {table.served}"
    table.served = f"(SELECT *, {', '.join(typed)} FROM ({inner}))"


def join(table: Table, keys: Keys) -> None:
    db, name = table.db, keys["table"]
    if name not in table.others:
        raise Refusal(f"there is no table {shown(name)}: add it to [tables]")
    other = table.others[name]
    pairs = key_columns(table, other, keys)
    origins = frozenset[str]().union(*(left.origins for left, _ in pairs))
    table.whole |= origins
    columns, added = dict(table.columns), dict[str, str]()
    for their, column in other.columns.items():
        if their not in (keys.get("table_on") or keys["on"]):
            own = unique(their if unique(their, columns) == their else f"{name}_{their}", columns)
            number = next(table.numbers)
            offset = column.offset and f"z{number}"
            columns[own] = replace(column, sql=f"d{number}", offset=offset, origins=origins)
            added |= zip(columns[own].held(), column.held(), strict=True)
    theirs = {f"k{at}": right.sql for at, (_, right) in enumerate(pairs)}
    selected = ", ".join(f"{old} AS {new}" for new, old in (theirs | added).items())
    is_there = " AND ".join(f"{it} IS NOT NULL" for it in theirs.values())
    rows = f"(SELECT {selected}, place AS their_place FROM {other.sql} WHERE {is_there})"
    on = " AND ".join(f"{left.sql} = k{at}" for at, (left, _) in enumerate(pairs))
    by = ", ".join(theirs)

    repeated = f"SELECT concat_ws(', ', {by}) FROM {rows} GROUP BY {by} HAVING count(*) > 1"
    (twice,) = db.one(f"SELECT min(key) FROM ({repeated}) t(key)")
    if twice is not None:
        table.unserved = table.unserved or f"`{name}` has several rows for {shown(twice)}"
        has_fractions = any(right.type == "number" for _, right in pairs)
        advice = "; codes such as 1.1 and 1.10 need the type text" if has_fractions else ""
        table.notes.append(
            f"`{name}` has several rows for {shown(twice)}, so rows are repeated{advice}"
        )
    left, right = pairs[0]
    is_plain = twice is None and len(pairs) == 1 and left.type == right.type != "number"
    # For a small table, also which of its rows have a match: shorter constants are faster.
    how, group = (
        ("LEFT", "their_place") if is_plain and other.rows <= SMALL_ROWS else ("ANTI", "NULL")
    )
    matches = dict(
        db.all(f"SELECT {group}, count(*) FROM {table.sql} {how} JOIN {rows} ON {on} GROUP BY 1")
    )
    lonely = matches.pop(None, 0)
    if lonely:
        table.notes.append(f"no match in `{name}` for {counted(lonely, 'row')}")

    if other.rows > SERVED_ROWS:
        table.unserved = table.unserved or f"`{name}` has more than {SERVED_ROWS:,} rows"
    new = [it for it in columns.values() if it.sql in added]
    new += [Column(it.offset, "integer") for it in new if it.offset]
    serve(table, rows, pairs, new, " and ".join(keys["on"]))
    table.show(columns)
    if matches:
        used = f"(FROM {rows} WHERE their_place IN (SELECT unnest('{list(matches)}'::BIGINT[])))"
        look_up(table, used, left.sql, list(added), keys["how"] == "inner")
    else:
        order = "place" if twice is None else "place, their_place"
        table.store(f"{table.sql} {keys['how']} JOIN {rows} ON {on} ORDER BY {order}")
