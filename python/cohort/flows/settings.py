"""Validates the settings of a flow's sources and steps against `steps.toml`."""

import difflib
import functools
import math
import sys
from collections.abc import Collection, Mapping, Sequence
from importlib import resources
from typing import Any

from ..files import InputError, format_list, format_value

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

Settings = dict[str, Any]
# The values of a flow's `reading`, the version of the rules for parsing tables. See `stored.py`.
STORED_READING = 2
CURRENT_READING = 3
LIST_ELEMENT_KINDS = {
    "columns": "column",
    "choices": "choice",
    "texts": "text",
    "numbers": "number",
}


@functools.cache
def load_step_schema() -> Settings:
    assert __package__, "it is a module of a package"
    return dict(tomllib.loads(resources.files(__package__).joinpath("steps.toml").read_text()))


def unknown_name_error(noun: str, name: str, valid_names: Collection[str]) -> InputError:
    suggestions = [it for it in valid_names if it.lower() == name.lower()]
    suggestions = suggestions or difflib.get_close_matches(name, valid_names, 1)
    hint = (
        f"did you mean {format_value(suggestions[0])}?"
        if suggestions
        else f"expected one of {format_list([*valid_names], 20)}"
    )
    return InputError(f"there is no {noun} {format_value(name)}: {hint}")


def step_fields(step: object) -> Sequence[Settings]:
    fields_by_step = {it["name"]: it["fields"] for it in load_step_schema()["steps"]}
    if not isinstance(step, str) or step not in fields_by_step:
        raise unknown_name_error("step type", str(step), fields_by_step)
    fields: Sequence[Settings] = fields_by_step[step]
    return fields


def parse_value(field: Settings, kind: str, value: Any) -> Any:
    """Validates and converts a setting. Accepts strings for any type, since that is what forms send."""

    def invalid_value(expected: str) -> InputError:
        return InputError(f"`{field['name']}` is {format_value(value)}, expected {expected}")

    if kind in LIST_ELEMENT_KINDS:
        values = [
            parse_value(field, LIST_ELEMENT_KINDS[kind], it)
            for it in (value if isinstance(value, list) else [value])
        ]
        return list(dict.fromkeys(values))
    if kind == "types":
        if not isinstance(value, dict):
            raise invalid_value('a table such as { zip = "text" }')
        return {name: parse_value(field, "choice", it) for name, it in value.items()}

    if isinstance(value, dict) and len(value) == 1 and "$__toml_private_datetime" in value:
        # This is how the Rust side serializes an unquoted TOML date.
        (value,) = value.values()
    if isinstance(value, (list, dict)):
        raise invalid_value("one value")

    text = str(value).lower() if isinstance(value, bool) else str(value)
    if kind == "boolean":
        if text not in ("true", "false"):
            raise invalid_value("true or false")
        return text == "true"
    if kind in ("integer", "number"):
        try:
            number = float(text)
        except ValueError:
            number = math.nan
        if kind == "integer" and not (number.is_integer() and 0 <= number < 1e9):
            raise invalid_value("a whole number from 0")
        if not math.isfinite(number):
            raise invalid_value("a number")
        return int(number) if kind == "integer" else number

    if kind == "choice" and text not in field["options"]:
        raise invalid_value(f"one of {format_list(field['options'], 20)}")
    if "\0" in text:
        raise invalid_value("a string without NUL characters")
    return text


def resolve_settings(
    fields: Sequence[Settings], raw_settings: Mapping[str, Any], notes: list[str]
) -> Settings:
    """Returns the applicable settings that have a value or a default.

    In `fields`, each field must come after those that its `when` condition refers to.
    """
    names = [it["name"] for it in fields]
    settings = Settings()
    for name in raw_settings:
        if name not in names:
            raise unknown_name_error("key", name, names)

    for field in fields:
        name, value = field["name"], raw_settings.get(field["name"])
        is_set = value not in (None, "", [], {})
        if unmet_conditions := [
            key
            for key, allowed_values in field.get("when", {}).items()
            if settings.get(key) not in allowed_values
        ]:
            if is_set and str(value) != str(field.get("default")).lower():
                notes.append(
                    f"`{name}` has no effect if `{unmet_conditions[0]}` is `{settings.get(unmet_conditions[0])}`"
                )
        elif is_set or "default" in field:
            settings[name] = parse_value(
                field, field["kind"], value if is_set else field["default"]
            )
        elif field.get("required"):
            raise InputError(f"`{name}` is missing")
    return settings
