"""Checks the keys of sources and steps against `steps.toml`."""

import difflib
import functools
import math
import sys
from collections.abc import Collection, Mapping, Sequence
from importlib import resources
from typing import Any

from ..files import Refusal, listed, shown

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

Keys = dict[str, Any]
LISTS = {"columns": "column", "choices": "choice", "texts": "text", "numbers": "number"}


@functools.cache
def description() -> Keys:
    assert __package__, "it is a module of a package"
    return dict(tomllib.loads(resources.files(__package__).joinpath("steps.toml").read_text()))


def unknown(what: str, name: str, known: Collection[str]) -> Refusal:
    near = [it for it in known if it.lower() == name.lower()]
    near = near or difflib.get_close_matches(name, known, 1)
    hint = f"did you mean {shown(near[0])}?" if near else f"expected one of {listed([*known], 20)}"
    return Refusal(f"there is no {what} {shown(name)}: {hint}")


def fields_of(step: object) -> Sequence[Keys]:
    known = {it["name"]: it["fields"] for it in description()["steps"]}
    if not isinstance(step, str) or step not in known:
        raise unknown("type of steps", str(step), known)
    fields: Sequence[Keys] = known[step]
    return fields


def value_of(field: Keys, kind: str, value: Any) -> Any:
    """A form sends every value as text."""

    def wrong(expected: str) -> Refusal:
        return Refusal(f"`{field['name']}` is {shown(value)}, expected {expected}")

    if kind in LISTS:
        values = [
            value_of(field, LISTS[kind], it)
            for it in (value if isinstance(value, list) else [value])
        ]
        return list(dict.fromkeys(values))
    if kind == "types":
        if not isinstance(value, dict):
            raise wrong('a table such as { zip = "text" }')
        return {name: value_of(field, "choice", it) for name, it in value.items()}
    if isinstance(value, dict) and len(value) == 1 and "$__toml_private_datetime" in value:
        # So Rust passes on a date without quotes.
        (value,) = value.values()
    if isinstance(value, (list, dict)):
        raise wrong("one value")
    text = str(value).lower() if isinstance(value, bool) else str(value)
    if kind == "boolean":
        if text not in ("true", "false"):
            raise wrong("true or false")
        return text == "true"
    if kind in ("integer", "number"):
        try:
            number = float(text)
        except ValueError:
            number = math.nan
        if kind == "integer" and not (number.is_integer() and 0 <= number < 1e9):
            raise wrong("a whole number from 0")
        if not math.isfinite(number):
            raise wrong("a number")
        return int(number) if kind == "integer" else number
    if kind == "choice" and text not in field["options"]:
        raise wrong(f"one of {listed(field['options'], 20)}")
    if "\0" in text:
        raise wrong("a text without NUL")
    return text


def resolve(fields: Sequence[Keys], given: Mapping[str, Any], notes: list[str]) -> Keys:
    """The fields that apply and have a value. Those that others depend on come first."""
    names, found = [it["name"] for it in fields], Keys()
    for name in given:
        if name not in names:
            raise unknown("key", name, names)
    for field in fields:
        name, value = field["name"], given.get(field["name"])
        is_given = value not in (None, "", [], {})
        if unmet := [key for key, of in field.get("when", {}).items() if found.get(key) not in of]:
            if is_given and str(value) != str(field.get("default")).lower():
                notes.append(f"`{name}` has no effect if `{unmet[0]}` is `{found.get(unmet[0])}`")
        elif is_given or "default" in field:
            found[name] = value_of(field, field["kind"], value if is_given else field["default"])
        elif field.get("required"):
            raise Refusal(f"`{name}` is missing")
    return found
