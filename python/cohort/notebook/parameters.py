"""Parses notebook parameters from the command line, converting each to the type of its default."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterator
from datetime import date, datetime
from pathlib import Path

from .. import iso
from ..files import InputError, format_list, format_value

# Types without a literal syntax, which need a constructor call.
CONSTRUCTED_TYPES: dict[str, type] = {"date": date, "datetime": datetime, "path": Path}
PARAMETER_TYPES = {
    it.__name__: it for it in (str, int, float, bool, list, tuple, dict)
} | CONSTRUCTED_TYPES
# With these annotations, the type is inferred from the value.
GENERIC_ANNOTATIONS = {"any", "object", "literal", "sequence", "iterable", "collection", "mapping"}


def build_assignments(cell: str, args: list[str]) -> str:
    """Returns the code that sets the parameters. `cell` is the source that defines their defaults."""
    statements = parse_cell(cell)
    types = infer_declared_types(statements)
    lines = ["# Parameters"]
    names = set()
    for raw_name, text in parse_arguments(args):
        name = raw_name.replace("-", "_")
        if name not in types:
            hint = (
                f"it has {format_list(list(types), 20)}"
                if types
                else "its parameters cell defines none"
            )
            raise InputError(
                f"it has no parameter {format_value(raw_name)}; {hint}. "
                "Options of `cluster run` go before the notebook"
            )
        if text is None and types[name] is not bool:
            raise InputError(f"the parameter `{name}` needs a value")
        lines.append(f"{name} = {code(name, 'true' if text is None else text, types[name])}")
        names.add(name)

    for statement in statements:
        check_no_derived_values(statement, names)
    return "\n".join(lines)


def check_no_derived_values(statement: ast.stmt, overridden_names: set[str]) -> None:
    """Rejects a statement that computes a value from an overridden parameter.

    Overrides are applied after the cell, so the statement would silently use the default.
    """
    nodes = list(ast.walk(statement))
    loop_targets = [it.target for it in nodes if isinstance(it, ast.comprehension)]
    loop_variables = [it for target in loop_targets for it in ast.walk(target)]
    names = [it for it in nodes if isinstance(it, ast.Name) and it not in loop_variables]

    read_names = sorted(overridden_names & {it.id for it in names if isinstance(it.ctx, ast.Load)})
    targets = {it.id for it in names if isinstance(it.ctx, ast.Store)}
    if read_names and not (targets and targets <= overridden_names):
        line = ast.unparse(statement).partition("\n")[0]
        raise InputError(
            f"{format_value(line)} in the parameters cell would use the default of "
            f"`{read_names[0]}`, not the given value; move it to the next cell"
        )


def parse_arguments(args: list[str]) -> Iterator[tuple[str, str | None]]:
    """Yields (name, value) for `--name value`, `--name=value`, `name=value` and a bare `--name`."""
    remaining = list(args)
    while remaining:
        argument = remaining.pop(0)
        name, separator, text = argument.removeprefix("--").partition("=")
        if separator:
            yield name, text
        elif argument.startswith("--"):
            yield (
                name,
                remaining.pop(0) if remaining and not remaining[0].startswith("--") else None,
            )
        else:
            raise InputError(
                f"found {format_value(argument)}, expected a parameter as `--NAME VALUE`"
            )


def parse_cell(cell: str) -> list[ast.stmt]:
    try:
        return ast.parse(cell).body
    except SyntaxError:
        try:
            # Retry without IPython magics such as `%matplotlib inline`.
            return ast.parse(re.sub(r"(?m)^(\w+ *= *)?[%!].*", r"\1None", cell)).body
        except SyntaxError as error:
            raise InputError(f"the parameters cell is not valid Python: {error}") from None


def infer_declared_types(statements: list[ast.stmt]) -> dict[str, type | None]:
    """Returns the variables that a cell assigns, with their types where these can be inferred.

    The type `object` marks a variable that cannot be set from the command line.
    """
    types: dict[str, type | None] = {}

    def record_type(target: ast.expr, value: ast.expr | None) -> None:
        if isinstance(target, ast.Name):
            types[target.id] = infer_type(value)
        elif isinstance(target, ast.Tuple):
            values = value.elts if isinstance(value, ast.Tuple) else []
            for index, part in enumerate(target.elts):
                record_type(part, values[index] if len(values) == len(target.elts) else None)

    for statement in statements:
        if isinstance(statement, ast.Assign):
            for target in statement.targets:
                record_type(target, statement.value)
        elif isinstance(statement, ast.AnnAssign) and isinstance(statement.target, ast.Name):
            names = outer_type_names(statement.annotation)
            annotated_types = [PARAMETER_TYPES[it] for it in names if it in PARAMETER_TYPES]
            default_type = infer_type(statement.value)
            if (
                default_type is None
                and not annotated_types
                and GENERIC_ANNOTATIONS.isdisjoint(names)
            ):
                default_type = object
            types[statement.target.id] = (
                default_type
                if default_type in annotated_types or not annotated_types
                else annotated_types[0]
            )
    return types


def outer_type_names(annotation: ast.expr) -> list[str]:
    """Returns the lowercase outer type of each alternative: `Optional[List[str]]` gives `list`."""
    if isinstance(annotation, ast.Constant) and isinstance(annotation.value, str):
        try:
            return outer_type_names(ast.parse(annotation.value.strip(), mode="eval").body)
        except (SyntaxError, ValueError):
            return []
    if isinstance(annotation, ast.BinOp):
        return outer_type_names(annotation.left) + outer_type_names(annotation.right)
    if isinstance(annotation, ast.Tuple):
        return [name for part in annotation.elts for name in outer_type_names(part)]
    if isinstance(annotation, ast.Subscript):
        names = outer_type_names(annotation.value)
        return outer_type_names(annotation.slice) if names in (["optional"], ["union"]) else names
    return [ast.unparse(annotation).rpartition(".")[2].lower()]


def infer_type(value: ast.expr | None) -> type | None:
    if isinstance(value, ast.JoinedStr):
        return str
    if isinstance(value, ast.Call):
        # Recognize calls such as `datetime.date(2024, 1, 1)` and `date.today()`.
        callee = re.sub(r"\.(today|now|utcnow|fromisoformat)$", "", ast.unparse(value.func))
        return CONSTRUCTED_TYPES.get(callee.rpartition(".")[2].lower())
    if isinstance(value, ast.BinOp) and "timedelta(" in ast.unparse(value.right):
        return infer_type(value.left)
    try:
        return PARAMETER_TYPES.get(type(ast.literal_eval(value)).__name__) if value else None
    except (ValueError, TypeError):
        return None


def code(name: str, text: str, expected_type: type | None) -> str:
    """Formats a value as Python source. The input always ends up in a literal, so it is never run."""
    if expected_type is str:
        return repr(text)
    if expected_type is bool and text.lower() in ("true", "false"):
        return text.capitalize()
    if expected_type is float and text.lower() in ("inf", "-inf", "nan"):
        return f"float({text!r})"
    if expected_type is object:
        raise InputError(
            f"the parameter `{name}` has an annotation for which no value can be given, expected one of "
            f"{format_list(list(PARAMETER_TYPES), 20)}; make it a string, and convert it in the next cell"
        )

    value = parse_literal(text)
    if expected_type is Path and value is not None:
        return f"__import__('pathlib').Path({text!r})"
    if expected_type in (date, datetime) and value is not None:
        return format_datetime(name, text, date if expected_type is date else datetime)

    if expected_type is float and type(value) is int:
        value = float(value)
    elif expected_type is tuple and isinstance(value, list):
        value = tuple(value)

    # Accept a float for an int default, because users write `rate = 1` for real-valued parameters.
    matches_type = type(value) is expected_type or (expected_type is int and type(value) is float)
    if expected_type is None or value is None or matches_type:
        return repr(value)

    examples = {bool: "true or false", list: "a list such as [1, 2]", dict: "a JSON object"}
    expected = examples.get(list if expected_type is tuple else expected_type, "a number")
    raise InputError(f"the parameter `{name}` is {format_value(text)}, expected {expected}")


def format_datetime(name: str, text: str, expected_type: type[date]) -> str:
    try:
        iso_text = expected_type.fromisoformat(iso.normalize(text)).isoformat()
    except ValueError:
        example = (
            "a date such as 2026-03-01"
            if expected_type is date
            else "a time such as 2026-03-01T12:00"
        )
        raise InputError(
            f"the parameter `{name}` is {format_value(text)}, expected {example}"
        ) from None
    return f"__import__('datetime').{expected_type.__name__}.fromisoformat({iso_text!r})"


def parse_literal(text: str) -> object:
    """Parses a string as a JSON or Python literal, or returns it unchanged."""
    for parser in (json.loads, ast.literal_eval):
        try:
            value = parser(text)
            # Do not read `1,5` as a tuple or `1_0` as a number. `inf` has no literal form.
            is_unambiguous = text.lstrip()[:1] in "[({\"'" or not re.search("[,_xXoObBjJ]", text)
            if (is_unambiguous or value is None) and ast.literal_eval(repr(value)) == value:
                return value
        except (ValueError, SyntaxError, TypeError, RecursionError):
            pass
    return text
