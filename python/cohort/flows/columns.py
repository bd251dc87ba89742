"""The steps that change columns. Requests go through them, too."""

import json
import re
from collections.abc import Iterator
from typing import Any

from ..files import MOST_COLUMNS, Refusal, counted, listed, shown
from ..reading import Frame, literal, zones
from ..reading.database import NUMBERS
from .conversion import constant
from .settings import Keys
from .statistics import code, frequent, moments, nothing_in, quantiles
from .table import Made, Table, adopted, real

ONE_HOT_MAX, CATEGORIES_MAX, BINS_MAX = 1000, 100_000, 100
DATE_PARTS = {"day_of_year": "dayofyear({})", "weekday": "isodow({}) - 1"}
OF_OTHER_ROWS = ("STAR", "SUBQUERY", "WINDOW", "POSITIONAL_REFERENCE")
# Their values differ from one reading to the next.
UNSTEADY = re.compile(r"random|gen_random_uuid|uuid(v\d)?|nextval|setseed|current_\w+")
# SQL takes some of these without brackets, like columns.
CLOCK = re.compile(
    r"now|today|ago|(get_)?current_(date|(local)?time(stamp)?)|localtime(stamp)?|transaction_timestamp"
)
# They get the local time of a column with a zone.
CALENDAR = re.compile(
    r"(iso)?(year|dow)|quarter|month(name)?|(year)?week(day|ofyear)?|day(name|of\w+)?|hour|minute"
    r"|date(_?(part|trunc))?|strftime|last_day"
)
CONCATENATIONS = ("||", "concat", "concat_ws", "format", "printf")
ARITHMETIC = ("COLUMN_REF", "CONSTANT", "COMPARISON", "CONJUNCTION", "CASE", "+", "-", "*", "/")
WORD = r"[\p{L}\p{N}]+"


def drop(table: Table, keys: Keys) -> None:
    gone = table.chosen(keys)
    table.show({name: it for name, it in table.columns.items() if name not in gone})


def select(table: Table, keys: Keys) -> None:
    table.show(table.chosen(keys))


def rename(table: Table, keys: Keys) -> None:
    old, new = keys["column"], keys["to"]
    table.column(old)
    if new.lower() != old.lower():
        table.check_free(new)
    table.show({new if name == old else name: it for name, it in table.columns.items()})


def nodes(tree: Any) -> Iterator[Keys]:
    if isinstance(tree, dict):
        yield tree
    for inner in (
        tree.values() if isinstance(tree, dict) else tree if isinstance(tree, list) else ()
    ):
        yield from nodes(inner)


def arguments(node: Keys) -> list[Keys]:
    """The columns that a function or a cast gets."""
    inner = [node.get("child") or {}, *(it["expression"] for it in node.get("arguments") or ())]
    # DuckDB 1.5, which Python 3.10 gets, has another tree.
    inner += node.get("children") or () if "function_name" in node else ()
    return [it for it in inner if it.get("column_names")]


def cast_of(node: Keys) -> str:
    """The name of the type that a cast gives."""
    former = (node.get("cast_type") or {}).get("id", "")
    return str((node.get("type_expr") or {}).get("type_name", former)).upper()


def check_texts(table: Table, tree: Any) -> None:
    """SQL makes text of any number, but not the text that the source had."""
    names = {it.lower(): it for it in table.columns}
    for node in nodes(tree):
        if node.get("function_name") in CONCATENATIONS or cast_of(node) in (
            "VARCHAR",
            "TEXT",
            "STRING",
        ):
            for it in arguments(node):
                if name := names.get(it["column_names"][-1].lower()):
                    table.uses_as_text(name)


def expression(table: Table, text: str) -> tuple[str, str, frozenset[str]]:
    """A user's expression with our names of the columns, its type, and its origins."""
    db = table.db
    tree = json.loads(db.one("SELECT json_serialize_sql(?)", f"SELECT {text}\n")[0])
    if tree["error"]:
        raise Refusal(f"{shown(text)} is no expression: {tree['error_message'].splitlines()[0]}")
    named, origins = {name.lower(): it for name, it in table.columns.items()}, set[str]()
    check_texts(table, tree["statements"])
    # The uses of columns that get local times, and SQL for those by its placeholder.
    in_calendar, local = set[int](), dict[str, str]()
    for node in nodes(tree["statements"]):
        function = node.get("function_name", "")
        if CALENDAR.fullmatch(function) or cast_of(node) in ("DATE", "TIME"):
            in_calendar |= set(map(id, arguments(node)))
        words = [it.lower() for it in node.get("column_names", ())[:1] if it.lower() not in named]
        is_age_today = (
            function == "age" and len(node.get("arguments") or node.get("children") or ()) == 1
        )
        if is_age_today or any(map(CLOCK.fullmatch, [function, *words])):
            raise Refusal(
                f"{shown(text)} changes with the time of the run: write a date, such as DATE '2024-12-31'"
            )
        if node.get("class") in OF_OTHER_ROWS or UNSTEADY.fullmatch(function):
            raise Refusal(f"{shown(text)} must depend only on its own row: use the step `sql`")
        for name in node.get("column_names", ())[:1]:
            if column := named.get(name.lower()):
                node["column_names"][0] = column.sql
                origins |= column.origins
                if column.offset and id(node) in in_calendar:
                    node["column_names"][0] = own = f"cohort_local_{column.sql}_"
                    local[own] = zones.local(column)
                elif (
                    column.offset
                    and (note := f"{shown(text)} gets {shown(name)} in UTC") not in table.notes
                ):
                    table.notes.append(note)
    # With the user's names, for the messages. WHERE refuses aggregates.
    rows = Frame(table.sql, table.columns, 0).named()
    probe = f"SELECT ({text}\n) FROM ({rows}) WHERE ({text}\n) IS NULL"
    if len(tree["statements"]) != 1 or len(types := db.types_of(probe)) != 1:
        raise Refusal(f"{shown(text)} is no expression")
    (query,) = db.one("SELECT json_deserialize_sql(?)", json.dumps(tree))
    for placeholder, sql in local.items():
        query = query.replace(placeholder, sql)
    return f"({query.removeprefix('SELECT ')})", types[0][1], frozenset(origins)


def is_arithmetic(table: Table, text: str) -> bool:
    """Whether an expression computes alike with integers and with DOUBLE."""
    tree = json.loads(table.db.one("SELECT json_serialize_sql(?)", f"SELECT {text}\n")[0])
    found = [it for it in nodes(tree["statements"]) if "class" in it]
    numbers = {name.lower() for name, it in table.columns.items() if it.type in NUMBERS}
    # With an integer, 0.1 is an exact decimal.
    return "." not in text and all(
        it.get("function_name", it["class"]) in ARITHMETIC
        and {name.lower() for name in it.get("column_names", ())} <= numbers
        for it in found
    )


def formula(table: Table, keys: Keys) -> None:
    name, added = keys["name"], list[str]()
    if name not in table.columns:
        table.check_free(name)
    sql, own, origins = expression(table, keys["expression"])
    takes_fractions = is_arithmetic(table, keys["expression"])
    takes_fractions &= own in ("INTEGER", "BIGINT", "DOUBLE", "BOOLEAN", "VARCHAR")
    value, kind = adopted(sql, own)
    # That has a cast, which would round.
    value = sql if takes_fractions and kind == "integer" else value
    made = table.compute([(name, value, kind)], origins, added, takes_fractions)
    table.extend(added)
    table.show(table.columns | made)
    # So that an error names this step.
    table.db.one(f"SELECT count({made[name].sql}) FROM {table.sql}")


def fill(table: Table, keys: Keys) -> None:
    method, made = keys["method"], dict[str, list[Made]]()
    columns = table.chosen(keys, NUMBERS if method in ("mean", "median") else ())
    if method == "remove rows":
        table.keep_rows(" AND ".join(f"{it.sql} IS NOT NULL" for it in columns.values()) or "true")
        return
    means = moments(table, columns) if method == "mean" else {}
    for name, column in columns.items():
        kind = column.type
        if method == "value":
            value, has_zone = constant(table, name, keys["value"])
            if column.offset and not has_zone:
                table.notes.append(f"the value for {shown(name)} names no zone, so it is in UTC")
            is_whole = re.fullmatch(r"\s*[-+]?\d+(\.0*)?\s*", keys["value"])
            kind = "number" if kind == "integer" and not is_whole else kind
        elif method == "most frequent":
            found = frequent(table.db, table.training(), column.sql, 1)
            if not found:
                raise nothing_in(name)
            value = literal(found[0][0])
        else:
            value = real(means[name].mean if means else quantiles(table, name, [0.5])[0])
            kind = "number"
        made[name] = [(name, f"coalesce({column.sql}, {value})", kind)]
        if keys["indicator"]:
            made[name].append((f"{name}_missing", f"({column.sql} IS NULL)::BIGINT", "integer"))
    table.change(made, takes_fractions=True)


def watch(table: Table, name: str, values: list[str]) -> None:
    """Requests count the other values. In a column of the source, the reader does that, and it also
    knows other spellings."""
    column = table.columns[name]
    own = [key for key, it in table.source.columns.items() if it.sql == column.sql]
    if own and column.type == "text":
        table.categories[own[0]] = values
    else:
        is_unknown = f"{column.sql} IS NOT NULL AND {code(column.sql, values)} IS NULL"
        table.unknown.append((name, is_unknown))


def encode(table: Table, keys: Keys) -> None:
    method, made = keys["method"], dict[str, list[Made]]()
    most = ONE_HOT_MAX if method == "one-hot" else CATEGORIES_MAX
    if not 1 <= keys.get("top", 1) <= most:
        raise Refusal(f"`top` is {keys['top']}, expected 1 to {most:,}")
    for name, column in table.chosen(keys, () if "columns" in keys else ("text",)).items():
        table.uses_as_text(name)
        # A class must keep its label even if training has none of it.
        rows = table.sql if name == table.target and method != "frequency" else table.training()
        counts = dict(frequent(table.db, rows, column.sql, keys.get("top", most + 1)))
        if not counts:
            raise nothing_in(name)
        if len(counts) > most:
            raise Refusal(
                f"column {shown(name)} has more than {most:,} categories: set `top`, or drop it"
            )
        values = keys.get("order") or list(counts)
        if others := sorted(counts.keys() - values):
            raise Refusal(f"column {shown(name)} has {listed(others)}: add them to `order`")
        if name != table.target and len(counts) != keys.get("top"):
            watch(table, name, values)
        if method == "one-hot":
            text = f"CAST({column.sql} AS VARCHAR)"
            made[name] = [
                (f"{name}_{it}", f"{text} IS NOT DISTINCT FROM {literal(it)}", "integer")
                for it in values
            ]
        elif method == "ordinal":
            made[name] = [(name, code(column.sql, values), "integer")]
        else:
            (total,) = table.db.one(f"SELECT count({column.sql}) FROM {rows}")
            count = f"coalesce({list(counts.values())}[{code(column.sql, values)} + 1], 0)"
            made[name] = [
                (name, f"CASE WHEN {column.sql} IS NOT NULL THEN {count} / {total} END", "number")
            ]
    table.change(made)


def scale(table: Table, keys: Keys) -> None:
    method, columns, made = keys["method"], table.chosen(keys, NUMBERS), dict[str, list[Made]]()
    known = moments(table, columns) if method != "robust" else {}
    for name, column in columns.items():
        if method == "robust":
            low, centre, high = quantiles(table, name, [0.25, 0.5, 0.75])
            width = high - low
        elif method == "standard":
            centre, width = known[name].mean, known[name].deviation
        else:
            centre, width = known[name].least, known[name].most - known[name].least
        made[name] = [(name, f"({column.sql} - {real(centre)}) / {real(width or 1.0)}", "number")]
    table.change(made, takes_fractions=True)


def bin(table: Table, keys: Keys) -> None:
    method, columns, made = keys["method"], table.chosen(keys, NUMBERS), dict[str, list[Made]]()
    count = keys["bins"] if "bins" in keys else len(keys["edges"]) + 1
    if not 2 <= count <= BINS_MAX:
        raise Refusal(f"found {counted(count, 'interval')}, expected 2 to {BINS_MAX}")
    known = moments(table, columns) if method == "width" else {}
    for name, column in columns.items():
        if method == "width":
            step = (known[name].most - known[name].least) / count
            edges = [known[name].least + index * step for index in range(1, count)]
        else:
            edges = keys.get("edges") or quantiles(
                table, name, [it / count for it in range(1, count)]
            )
        edges = sorted(set(edges))
        if len(edges) + 1 < count:
            table.notes.append(
                f"{shown(name)} has many equal values, and so {len(edges) + 1} intervals"
            )
        made[name] = [
            (name, " + ".join(f"({column.sql} > {real(it)})::INTEGER" for it in edges), "integer")
        ]
    table.change(made, takes_fractions=True)


def dates(table: Table, keys: Keys) -> None:
    parts = {part: DATE_PARTS.get(part, part + "({})") for part in keys["parts"]}
    made = {
        name: [
            (f"{name}_{part}", sql.format(zones.local(column)), "integer")
            for part, sql in parts.items()
        ]
        for name, column in table.chosen(keys, ("date", "timestamp")).items()
    }
    table.change(made, keys["keep"])


def text(table: Table, keys: Keys) -> None:
    method, made = keys["method"], dict[str, list[Made]]()
    pattern = literal(keys.get("pattern", ""))
    table.db.one(f"SELECT regexp_matches('', {pattern})")
    for name, column in table.chosen(keys, ("text",)).items():
        words = f"regexp_extract_all(lower({column.sql}), {literal(WORD)})"
        if method == "word counts":
            if not 1 <= keys["top"] <= MOST_COLUMNS:
                raise Refusal(f"`top` is {keys['top']}, expected 1 to {MOST_COLUMNS:,}")
            rows = f"(SELECT unnest({words}) AS word FROM {table.training()})"
            found = [word for word, _ in frequent(table.db, rows, "word", keys["top"])]
            listing = f"w{next(table.numbers)}"
            table.extend([f"coalesce({words}, []) AS {listing}"])
            made[name] = [
                (
                    f"{name}_{it}",
                    f"len(list_filter({listing}, lambda w: w = {literal(it)}))",
                    "integer",
                )
                for it in found
            ]
        elif method in ("length", "words"):
            counted_ = column.sql if method == "length" else words
            made[name] = [(f"{name}_{method}", f"len({counted_})", "integer")]
        else:
            groups = len(re.findall(r"(?<!\\)\((?!\?[^P<])", keys.get("pattern", "")))
            sql = {
                "replace": f"regexp_replace({column.sql}, {pattern}, {literal(keys.get('with', ''))}, 'g')",
                "extract": f"regexp_extract({column.sql}, {pattern}, {min(groups, 1)})",
            }.get(method, f"{method}({column.sql})")
            made[name] = [(name, f"nullif({sql}, '')", "text")]
            if method == "replace":
                check_replacement(keys.get("with", ""), groups)
                # So that an error in `with` names this step.
                table.db.one(f"SELECT count({sql}) FROM {table.sql}")
    table.change(made, method in ("length", "words"))


def check_replacement(text: str, groups: int) -> None:
    """DuckDB 1.5 would drop a wrong escape, or replace nothing."""
    known = ["\\", *map(str, range(groups + 1))]
    for found in re.finditer(r"\\(.?)", text, re.DOTALL):
        if found[1] not in known:
            raise Refusal(
                f"`with` has {shown(found[0])}, expected a group of the pattern, or \\\\ for a backslash"
            )


def outliers(table: Table, keys: Keys) -> None:
    method, columns = keys["method"], table.chosen(keys, NUMBERS)
    if (
        min(keys.get("deviations", 1), keys.get("ranges", 1)) <= 0
        or not 0 < keys.get("share", 0.1) < 0.5
    ):
        raise Refusal("the limits need a positive distance, or a `share` between 0 and 0.5")
    known = moments(table, columns) if method == "deviation" else {}
    made, inside = dict[str, list[Made]](), []
    for name, column in columns.items():
        if method == "deviation":
            low = high = known[name].mean
            margin = keys["deviations"] * known[name].deviation
        else:
            share = keys.get("share", 0.25)
            low, high = quantiles(table, name, [share, 1 - share])
            margin = keys.get("ranges", 0) * (high - low)
        if low - margin == high + margin:
            table.notes.append(
                f"both limits of {shown(name)} are {low:g}, so all other values are outliers"
            )
        sql, least, most = column.sql, real(low - margin), real(high + margin)
        inside.append(f"coalesce({sql} BETWEEN {least} AND {most}, true)")
        clipped = (
            f"CASE WHEN {sql} < {least} THEN {least} WHEN {sql} > {most} THEN {most} ELSE {sql} END"
        )
        is_clipped = keys["action"] == "clip"
        made[name] = [
            (name, clipped, "number")
            if is_clipped
            else (name, f"CASE WHEN {inside[-1]} THEN {sql} END", column.type)
        ]
    if keys["action"] == "remove rows":
        table.keep_rows(f"part > 0 OR ({' AND '.join(inside)})")
    else:
        table.change(made, takes_fractions=True)
