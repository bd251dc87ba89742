"""Wraps the libraries' functions, and writes lines to the command's log."""

from __future__ import annotations

import functools
import os
import sys
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any, NoReturn

#: The exit code for a size or a checkpoint that does not fit.
REFUSED = 2


def replace(owner: Any, name: str, value: Any, undo: ExitStack | None = None) -> None:
    """Sets an attribute of a module, class or object, until `undo` is closed."""
    if undo is not None and name in vars(owner):
        undo.callback(setattr, owner, name, vars(owner)[name])
    elif undo is not None:
        undo.callback(delattr, owner, name)
    setattr(owner, name, value)


def around(
    owner: Any, name: str, wrapper: Callable[..., Any], undo: ExitStack | None = None
) -> None:
    """Replaces a function by `wrapper`, which gets the original before its arguments."""
    original = getattr(owner, name)

    @functools.wraps(original)
    def wrapped(*args: Any, **options: Any) -> Any:
        return wrapper(original, *args, **options)

    replace(owner, name, wrapped, undo)


def missing(owner: Any, names: str) -> list[str]:
    """Those of these attributes that a library's object lacks."""
    return [name for name in names.split() if not hasattr(owner, name)]


def rank() -> int:
    """The number of this process."""
    distributed = sys.modules.get("torch.distributed")
    if distributed and distributed.is_available() and distributed.is_initialized():
        return int(distributed.get_rank())
    # The processes that Lightning starts inherit RANK.
    given = (os.environ.get(name, "") for name in ("RANK", "LOCAL_RANK"))
    return max((int(number) for number in given if number.isdecimal()), default=0)


def say(text: str) -> None:
    """Writes one line. It takes no lock, because the main thread may be stuck with that of `sys.stderr`."""
    # A progress bar may have left its line open.
    with suppress(OSError):
        os.write(2, f"\r{' '.join(text.split())}\n".encode(errors="replace"))


def tell(text: str) -> None:
    """Writes a line that all processes would write, once."""
    if rank() == 0:
        say(text)


def refuse(text: str) -> NoReturn:
    """Ends all processes with one line. The program must not catch this and go on without its training."""
    tell(f"error: --recover: {text}")
    flush()
    if rank() != 0:
        # The cluster shows the last line of the process that fails first.
        time.sleep(10)
        say(f"error: --recover: {text}")
    os._exit(REFUSED)


def flush() -> None:
    """Writes what the program has printed."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()
