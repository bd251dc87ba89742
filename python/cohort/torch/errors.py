"""The two ways in which a step does not complete."""

from collections.abc import Callable
from typing import NoReturn

# They tell the worker that another attempt cannot help.
listeners: list[Callable[[str], None]] = []


class Refused(SystemExit):
    """A mistake in the program or its input. Python prints it as one line, without a traceback, and exits with code 1."""


class Interrupted(BaseException):
    """The group of ranks broke. It is no `Exception`, so that the handlers of a training script let it pass."""

    def __init__(self, reason: str, blames: int | None = None) -> None:
        super().__init__(reason)
        self.blames = blames


def refuse(message: str) -> NoReturn:
    for listener in listeners:
        listener(message)
    raise Refused(f"error: {message}")


def whole_number(name: str, value: object, least: int = 1) -> int:
    """The argument `name` as an int."""
    if isinstance(value, bool) or not hasattr(value, "__index__") or value.__index__() < least:
        refuse(f"{name} is {value!r}; expected a whole number of at least {least}")
    return int(value.__index__())
