"""The two ways a training step can fail: a usage error, or a broken group of ranks."""

from collections.abc import Callable
from typing import NoReturn

# Callbacks that notify the worker that a retry cannot help.
fatal_error_listeners: list[Callable[[str], None]] = []


class UsageError(SystemExit):
    """An error in the script or its input. Python prints one line, without a traceback, and exits with code 1."""


class Interrupted(BaseException):
    """The group of ranks broke. Derives from `BaseException`, so that a script's `except Exception` does not catch
    it.
    """

    def __init__(self, reason: str, blames: int | None = None) -> None:
        super().__init__(reason)
        self.blamed_rank = blames


def raise_usage_error(message: str) -> NoReturn:
    for listener in fatal_error_listeners:
        listener(message)
    raise UsageError(f"error: {message}")


def require_int(name: str, value: object, least: int = 1) -> int:
    """Validates that the argument called `name` is an integer of at least `least`, and returns it."""
    if isinstance(value, bool) or not hasattr(value, "__index__") or value.__index__() < least:
        raise_usage_error(f"{name} is {value!r}; expected a whole number of at least {least}")
    return int(value.__index__())
