"""Helpers for patching library functions and for writing to the command's log."""

from __future__ import annotations

import functools
import os
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, NoReturn

from ..inexact import refuse_unless_allowed

# The exit code for an incompatible process count or checkpoint.
INCOMPATIBLE_EXIT_CODE = 2


def replace(owner: object, name: str, value: object, undo: ExitStack | None = None) -> None:
    """Sets an attribute of a module, class or object, until `undo` is closed."""
    if undo is not None and name in vars(owner):
        undo.callback(setattr, owner, name, vars(owner)[name])
    elif undo is not None:
        undo.callback(delattr, owner, name)
    setattr(owner, name, value)


def wrap_function(
    owner: object, name: str, wrapper: Callable[..., Any], undo: ExitStack | None = None
) -> None:
    """Replaces a function with `wrapper`, which receives the original as its first argument."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapped(*args: Any, **options: Any) -> Any:
        return wrapper(original, *args, **options)

    replace(owner, name, wrapped, undo)


def missing(owner: object, names: str) -> list[str]:
    """Returns the attributes in the space-separated `names` that `owner` lacks."""
    return [name for name in names.split() if not hasattr(owner, name)]


def rank() -> int:
    """Returns this process's rank."""
    distributed = sys.modules.get("torch.distributed")
    if distributed and distributed.is_available() and distributed.is_initialized():
        return int(distributed.get_rank())

    # Check LOCAL_RANK too, because the processes that Lightning starts inherit their parent's RANK.
    rank_values = (os.environ.get(name, "") for name in ("RANK", "LOCAL_RANK"))
    return max((int(number) for number in rank_values if number.isdecimal()), default=0)


def log_line(text: str) -> None:
    """Writes one line without locking, because the main thread may be stuck holding the stderr lock."""
    # A progress bar may have left its line open.
    with suppress(OSError):
        os.write(2, f"\r{' '.join(text.split())}\n".encode(errors="replace"))


def tell(text: str) -> None:
    """Logs a line on rank 0 only, for messages that every process would otherwise repeat."""
    if rank() == 0:
        log_line(text)


def exit_with_error(text: str) -> NoReturn:
    """Exits with a one-line error. Uses `os._exit`, so the script cannot catch it and skip training."""
    tell(f"error: --recover: {text}")
    flush()
    if rank() != 0:
        # Let rank 0 exit first: the cluster shows the last line of the first process to fail.
        time.sleep(10)
        log_line(f"error: --recover: {text}")
    os._exit(INCOMPATIBLE_EXIT_CODE)


def refuse_inexact_resume(problem: str) -> None:
    """Exits because resuming would change the result, unless the user has accepted that."""
    refuse_unless_allowed(
        problem, exit_with_error, lambda text: log_line(f"warning: --recover: {text}")
    )


def flush() -> None:
    """Flushes stdout and stderr."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()


def read_seconds(variable: str) -> float | None:
    text = os.environ.get(variable)
    with suppress(ValueError):
        if text is None or float(text) >= 0:
            return None if text is None else float(text)
    exit_with_error(f"{variable} is `{text}`; expected a number of seconds, such as 60")
