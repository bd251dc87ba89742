"""Records the *stages* of a cold process: each import of a known library, with all that the program has set before it."""

from __future__ import annotations

import _thread
import os
import sys

from . import wire
from .libraries import (
    KNOWN,
    attributes,
    checksum,
    is_installed,
    is_known,
    is_large_loaded,
    replace,
    top,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

STAGES_MAX = 200
# What these replace in other modules makes no difference to later imports.
HARMLESS = KNOWN | {
    "sitecustomize",
    "typing_extensions",
    "_distutils_hack",
    "setuptools",
    "exceptiongroup",
    "wandb",
}
# Libraries look these up each time.
LOOKED_UP = ("builtins.print", "sys.excepthook", "sys.displayhook", "warnings.showwarning")


def author(value: Any) -> str:
    """The package whose code this is. `functools.wraps` hides that from `__module__`."""
    if type(value) is type(author):
        return top(value.__globals__.get("__name__") or "")
    return top(str((value if isinstance(value, type) else type(value)).__module__))


def random_state() -> object:
    generator = attributes(sys.modules.get("random")).get("_inst")
    return generator and generator.getstate()


class Recorder:
    """`worker`: its address and process; None if there will be no warm start. `reason`: why this one is cold."""

    def __init__(self, worker: tuple[str, int] | None, reason: str) -> None:
        self.worker, self.reason = worker, reason
        self.owner = os.getpid(), _thread.get_ident()
        self.start = os.environ.copy()
        # The variables after the last stage, and those among them that the program has set or deleted.
        self.seen = self.start
        self.own: dict[str, str | None] = {}
        # What libraries have added to `sys.path`.
        self.added: set[str] = set()
        self.finders = list(sys.meta_path)
        # The state of `random` after the last stage, and whether the program has ever changed it.
        self.random, self.may_be_seeded = random_state(), False
        self.stages: list[dict[str, Any]] = []
        self.script: tuple[str, int | None] | None = None
        self.is_busy = False
        # The attributes of installed modules, as their import has left them.
        self.modules: dict[str, dict[str, Any] | None] = {}

    def install(self) -> None:
        load = sys.modules["_frozen_importlib"]._find_and_load

        def find_and_load(name: str, *more: Any, **options: Any) -> Any:
            is_ours = not self.is_busy and self.owner == (os.getpid(), _thread.get_ident())
            if not is_ours or name in sys.modules:
                return load(name, *more, **options)
            stage = self.attempt(self.before, name)
            self.is_busy = stage is not None
            try:
                module = load(name, *more, **options)
            finally:
                self.is_busy = False
            self.attempt(self.after, name, stage)
            return module

        self.remember(*sys.modules)
        self.stop = replace("_frozen_importlib", "_find_and_load", find_and_load)

    def attempt(self, step: Any, *arguments: Any) -> Any:
        """Nothing that a program does to Python may make its import fail here."""
        self.is_busy = True
        try:
            return step(*arguments)
        except Exception:  # noqa: BLE001
            self.stop()
            return None
        finally:
            self.is_busy = False

    def before(self, name: str) -> dict[str, Any] | None:
        if not is_known(name):
            return None
        now = os.environ.copy()
        self.own.update(changes(self.seen, now))
        self.seen, self.path = now, list(sys.path)
        self.may_be_seeded |= random_state() != self.random
        logging = sys.modules.get("logging")
        return {
            "name": name,
            "own": dict(self.own),
            "path": [str(it) for it in sys.path if it not in self.added],
            "folder": os.getcwd(),
            # Lightning adds a handler of its own if there is none.
            "has_logging": bool(logging and logging.root.handlers),
            "may_be_seeded": self.may_be_seeded,
            "obstacle": self.patch(),
        }

    def after(self, name: str, stage: dict[str, Any] | None) -> None:
        if stage or not self.random:
            self.random = random_state()
        if stage is None:
            return self.remember(name)
        now = os.environ.copy()
        for written in changes(self.seen, now):
            self.own.pop(written, None)
        self.seen, self.finders = now, list(sys.meta_path)
        self.added.update(it for it in sys.path if it not in self.path)
        self.stages.append({**stage, "is_large": is_large_loaded()})
        if is_large_loaded():
            self.report()
        self.remember(*sys.modules)

    def report(self) -> None:
        if self.reason:
            wire.log(f"cold start, because {self.reason}")
            self.reason = ""
        if self.script is None:
            path = os.path.abspath(attributes(sys.modules["__main__"]).get("__file__") or "")
            self.script = path, checksum(path)
        if self.worker:
            record = {"start": self.start, "script": self.script, "stages": self.stages}
            wire.tell(self.worker, "record " + wire.pack(record))
        is_over = len(self.stages) >= STAGES_MAX or any(it["obstacle"] for it in self.stages)
        if is_over or not self.worker:
            self.stop()

    def remember(self, *names: str) -> None:
        for name in names:
            now = attributes(sys.modules.get(name))
            if name not in self.modules:
                is_watched = name != "__main__" and name.count(".") < 3 and bool(now)
                is_watched = is_watched and is_installed(now.get("__file__") or os.__file__)
                self.modules[name] = dict(now) if is_watched else None
            elif differs(self.modules[name], now):
                self.modules[name] = dict(now)

    def patch(self) -> str:
        """A change to Python or a library that the next import would see, but not in the server."""
        if (sys.stdout, sys.stderr) != (sys.__stdout__, sys.__stderr__):
            return "replaces `sys.stdout` or `sys.stderr`"
        for finder in sys.meta_path:
            if getattr(finder, "__name__", "") == "PathFinder":
                break
            if finder not in self.finders and author(finder) not in HARMLESS:
                return f"installs an import hook of `{author(finder)}`"
        for name in sys.modules.keys() - self.modules.keys():
            is_made_up = not attributes(sys.modules.get(name)).get("__spec__")
            if is_made_up and "." not in name and not name.startswith(("_", "cython_runtime")):
                return f"sets `sys.modules[{name!r}]`"
        for name, former in self.modules.items():
            now = attributes(sys.modules.get(name))
            for key, value in former.items() if former and differs(former, now) else ():
                new = now.get(key, value)
                if new is value or not callable(value) or f"{name}.{key}" in LOOKED_UP:
                    continue
                if callable(new) and author(new) not in HARMLESS and author(new) != top(name):
                    return f"replaces `{name}.{key}`"
        return ""


def differs(former: dict[str, Any] | None, now: dict[str, Any]) -> bool:
    try:
        return former is not None and former != now
    except Exception:  # noqa: BLE001
        # A new array cannot be compared with the old one.
        return True


def changes(before: dict[str, str], after: dict[str, str]) -> dict[str, str | None]:
    names = before.keys() | after.keys()
    return {name: after.get(name) for name in names if before.get(name) != after.get(name)}
