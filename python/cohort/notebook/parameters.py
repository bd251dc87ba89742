"""Reads the parameters of a notebook from a command line. Each gets the type of its default."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterator
from datetime import date, datetime
from pathlib import Path

from .. import iso
from ..files import Refusal, listed, shown

# Those that have no literal.
CALLED: dict[str, type] = {"date": date, "datetime": datetime, "path": Path}
TYPES = {it.__name__: it for it in (str, int, float, bool, list, tuple, dict)} | CALLED
# Annotations that leave the type to the value.
OPEN = {"any", "object", "literal", "sequence", "iterable", "collection", "mapping"}


def assignments(cell: str, words: list[str]) -> str:
    """The code that sets the parameters. `cell`: the code with their defaults."""
    statements = parsed(cell)
    types, lines, names = declared(statements), ["# Parameters"], set()
    for given, text in pairs(words):
        name = given.replace("-", "_")
        if name not in types:
            known = f"it has {listed(list(types), 20)}" if types else "its cell sets none"
            raise Refusal(
                f"it has no parameter {shown(given)}; {known}. "
                "Options of `cluster run` go before the notebook"
            )
        if text is None and types[name] is not bool:
            raise Refusal(f"the parameter `{name}` needs a value")
        lines.append(f"{name} = {code(name, 'true' if text is None else text, types[name])}")
        names.add(name)
    for statement in statements:
        check_use(statement, names)
    return "\n".join(lines)


def check_use(statement: ast.stmt, given: set[str]) -> None:
    """The given values are set after the cell, so what it computes would keep the defaults."""
    nodes = list(ast.walk(statement))
    loops = [it.target for it in nodes if isinstance(it, ast.comprehension)]
    local = [it for target in loops for it in ast.walk(target)]
    names = [it for it in nodes if isinstance(it, ast.Name) and it not in local]
    read = sorted(given & {it.id for it in names if isinstance(it.ctx, ast.Load)})
    targets = {it.id for it in names if isinstance(it.ctx, ast.Store)}
    if read and not (targets and targets <= given):
        line = ast.unparse(statement).partition("\n")[0]
        raise Refusal(
            f"{shown(line)} in the cell with the parameters would use the default of "
            f"`{read[0]}`, not the given value; move it to the next cell"
        )


def pairs(words: list[str]) -> Iterator[tuple[str, str | None]]:
    """`--name value`, `--name=value`, `name=value`, or `--name` alone."""
    rest = list(words)
    while rest:
        word = rest.pop(0)
        name, sign, text = word.removeprefix("--").partition("=")
        if sign:
            yield name, text
        elif word.startswith("--"):
            yield name, rest.pop(0) if rest and not rest[0].startswith("--") else None
        else:
            raise Refusal(f"found {shown(word)}, expected a parameter as `--NAME VALUE`")


def parsed(cell: str) -> list[ast.stmt]:
    try:
        return ast.parse(cell).body
    except SyntaxError:
        try:
            # Such as `%matplotlib inline`.
            return ast.parse(re.sub(r"(?m)^(\w+ *= *)?[%!].*", r"\1None", cell)).body
        except SyntaxError as error:
            raise Refusal(f"the cell with the parameters is no Python: {error}") from None


def declared(statements: list[ast.stmt]) -> dict[str, type | None]:
    """The variables that a cell sets, with their types where these can be seen. `object`: one that cannot be given."""
    types: dict[str, type | None] = {}

    def note(target: ast.expr, value: ast.expr | None) -> None:
        if isinstance(target, ast.Name):
            types[target.id] = type_of(value)
        elif isinstance(target, ast.Tuple):
            values = value.elts if isinstance(value, ast.Tuple) else []
            for at, part in enumerate(target.elts):
                note(part, values[at] if len(values) == len(target.elts) else None)

    for statement in statements:
        if isinstance(statement, ast.Assign):
            for target in statement.targets:
                note(target, statement.value)
        elif isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
            names = outer_names(statement.annotation)
            written = [TYPES[it] for it in names if it in TYPES]
            default = type_of(statement.value)
            if default is None and not written and OPEN.isdisjoint(names):
                default = object
            types[statement.target.id] = (
                default if default in written or not written else written[0]
            )
    return types


def outer_names(annotation: ast.expr) -> list[str]:
    """Those of each alternative, in small letters: `Optional[List[str]]` has only `list`."""
    if isinstance(annotation, ast.Constant) and isinstance(annotation.value, str):
        try:
            return outer_names(ast.parse(annotation.value.strip(), mode="eval").body)
        except (SyntaxError, ValueError):
            return []
    if isinstance(annotation, ast.BinOp):
        return outer_names(annotation.left) + outer_names(annotation.right)
    if isinstance(annotation, ast.Tuple):
        return [name for part in annotation.elts for name in outer_names(part)]
    if isinstance(annotation, ast.Subscript):
        names = outer_names(annotation.value)
        return outer_names(annotation.slice) if names in (["optional"], ["union"]) else names
    return [ast.unparse(annotation).rpartition(".")[2].lower()]


def type_of(value: ast.expr | None) -> type | None:
    if isinstance(value, ast.JoinedStr):
        return str
    if isinstance(value, ast.Call):
        # Such as `datetime.date(2024, 1, 1)` or `date.today()`.
        called = re.sub(r"\.(today|now|utcnow|fromisoformat)$", "", ast.unparse(value.func))
        return CALLED.get(called.rpartition(".")[2].lower())
    if isinstance(value, ast.BinOp) and "timedelta(" in ast.unparse(value.right):
        return type_of(value.left)
    try:
        return TYPES.get(type(ast.literal_eval(value)).__name__) if value else None
    except (ValueError, TypeError):
        return None


def code(name: str, text: str, wanted: type | None) -> str:
    """A value as Python. The text is always in a literal, so it never runs."""
    if wanted is str:
        return repr(text)
    if wanted is bool and text.lower() in ("true", "false"):
        return text.capitalize()
    if wanted is float and text.lower() in ("inf", "-inf", "nan"):
        return f"float({text!r})"
    if wanted is object:
        raise Refusal(
            f"the parameter `{name}` has an annotation for which no value can be given, expected one of "
            f"{listed(list(TYPES), 20)}; make it a text, and convert it in the next cell"
        )
    value = literal(text)
    if wanted is Path and value is not None:
        return f"__import__('pathlib').Path({text!r})"
    if wanted in (date, datetime) and value is not None:
        return moment(name, text, date if wanted is date else datetime)
    if wanted is float and type(value) is int:
        value = float(value)
    elif wanted is tuple and isinstance(value, list):
        value = tuple(value)
    # People write `rate = 1` for a number that need not be whole.
    fits = type(value) is wanted or (wanted is int and type(value) is float)
    if wanted is None or value is None or fits:
        return repr(value)
    examples = {bool: "true or false", list: "a list such as [1, 2]", dict: "a JSON object"}
    expected = examples.get(list if wanted is tuple else wanted, "a number")
    raise Refusal(f"the parameter `{name}` is {shown(text)}, expected {expected}")


def moment(name: str, text: str, wanted: type[date]) -> str:
    try:
        written = wanted.fromisoformat(iso.plain(text)).isoformat()
    except ValueError:
        example = (
            "a date such as 2026-03-01" if wanted is date else "a time such as 2026-03-01T12:00"
        )
        raise Refusal(f"the parameter `{name}` is {shown(text)}, expected {example}") from None
    return f"__import__('datetime').{wanted.__name__}.fromisoformat({written!r})"


def literal(text: str) -> object:
    """What a text means as JSON or as Python. Otherwise it stays a text."""
    for read in (json.loads, ast.literal_eval):
        try:
            value = read(text)
            # `1,5` is no tuple, `1_0` no number, and `inf` cannot be written.
            is_plain = text.lstrip()[:1] in "[({\"'" or not re.search("[,_xXoObBjJ]", text)
            if (is_plain or value is None) and ast.literal_eval(repr(value)) == value:
                return value
        except (ValueError, SyntaxError, TypeError, RecursionError):
            pass
    return text
