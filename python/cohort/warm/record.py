"""Records the *stages* of a cold process. A stage is one import of a preloadable library, with the settings that
the script made before it.
"""

from __future__ import annotations

import _thread
import os
import sys
from collections.abc import Callable

from . import launch, wire
from .libraries import (
    PRELOADABLE_PACKAGES,
    checksum,
    is_installed,
    is_large_library_loaded,
    is_preloadable,
    module_attributes,
    replace,
    top_level_package,
)

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

MAX_STAGES = 200
# Monkey patches by these packages do not affect later imports.
HARMLESS_PATCHERS = PRELOADABLE_PACKAGES | {
    "sitecustomize",
    "typing_extensions",
    "_distutils_hack",
    "setuptools",
    "exceptiongroup",
    "wandb",
}
# Libraries look these functions up on every call, so patching them does not affect an import.
LATE_BOUND_FUNCTIONS = (
    "builtins.print",
    "sys.excepthook",
    "sys.displayhook",
    "warnings.showwarning",
)


def defining_package(value: Any) -> str:
    """Returns the package that defines `value`. A function's `__module__` is unreliable because of
    `functools.wraps`.
    """
    if type(value) is type(defining_package):
        return top_level_package(value.__globals__.get("__name__") or "")
    return top_level_package(str((value if isinstance(value, type) else type(value)).__module__))


def random_state() -> object:
    generator = module_attributes(sys.modules.get("random")).get("_inst")
    return generator and generator.getstate()


class ImportRecorder:
    """Records imports and sends them to the worker.

    `worker` is the worker's address and PID, or None if there will be no warm start. `reason` explains why this
    start is cold.
    """

    def __init__(self, worker: tuple[str, int] | None, reason: str) -> None:
        self.worker = worker
        self.reason = reason
        self.launch = wire.pack(launch.describe())
        self.owner = os.getpid(), _thread.get_ident()
        # The environment at startup.
        self.start = os.environ.copy()
        # The environment after the last stage, and the variables that the script itself set or deleted.
        self.last_environment = self.start
        self.script_variables: dict[str, str | None] = {}
        # The entries that libraries added to `sys.path`.
        self.library_paths: set[str] = set()
        self.finders = list(sys.meta_path)
        # The state of `random` after the last stage, and whether the program has ever changed it.
        self.last_random_state = random_state()
        self.may_be_seeded = False
        self.stages: list[dict[str, Any]] = []
        self.script: tuple[str, int | None] | None = None
        self.is_busy = False
        # The attributes of each installed module right after its import.
        self.modules: dict[str, dict[str, Any] | None] = {}

    def install(self) -> None:
        original_load = sys.modules["_frozen_importlib"]._find_and_load

        def find_and_load(name: str, *args: Any, **options: Any) -> Any:
            should_record = not self.is_busy and self.owner == (os.getpid(), _thread.get_ident())
            if not should_record or name in sys.modules:
                return original_load(name, *args, **options)

            stage = self.run_guarded(self.before_import, name)
            self.is_busy = stage is not None
            try:
                module = original_load(name, *args, **options)
            finally:
                self.is_busy = False

            self.run_guarded(self.after, name, stage)
            return module

        self.snapshot_modules(*sys.modules)
        self.uninstall = replace("_frozen_importlib", "_find_and_load", find_and_load)

    def run_guarded(self, callback: Callable[..., object], *arguments: Any) -> Any:
        """Runs a recording step, and stops recording on any error. Recording must never make the script's import
        fail.
        """
        self.is_busy = True
        try:
            return callback(*arguments)
        except Exception:  # noqa: BLE001
            self.uninstall()
            return None
        finally:
            self.is_busy = False

    def before_import(self, name: str) -> dict[str, Any] | None:
        if not is_preloadable(name):
            return None

        current = os.environ.copy()
        self.script_variables.update(changes(self.last_environment, current))
        self.last_environment, self.path = current, list(sys.path)
        self.may_be_seeded |= random_state() != self.last_random_state

        logging = sys.modules.get("logging")
        return {
            "name": name,
            # The environment variables that the script itself has changed.
            "own": dict(self.script_variables),
            "path": [str(entry) for entry in sys.path if entry not in self.library_paths],
            "folder": os.getcwd(),
            # Lightning adds a handler of its own if there is none.
            "has_logging": bool(logging and logging.root.handlers),
            "may_be_seeded": self.may_be_seeded,
            # A reason why this import cannot be preloaded, or an empty string.
            "obstacle": self.patch(),
        }

    def after(self, name: str, stage: dict[str, Any] | None) -> None:
        if stage or not self.last_random_state:
            self.last_random_state = random_state()
        if stage is None:
            return self.snapshot_modules(name)

        current = os.environ.copy()
        for variable in changes(self.last_environment, current):
            self.script_variables.pop(variable, None)
        self.last_environment, self.finders = current, list(sys.meta_path)
        self.library_paths.update(entry for entry in sys.path if entry not in self.path)

        self.stages.append({**stage, "is_large": is_large_library_loaded()})
        if is_large_library_loaded():
            self.report()
        self.snapshot_modules(*sys.modules)

    def report(self) -> None:
        if self.reason:
            wire.log(f"cold start, because {self.reason}")
            self.reason = ""

        if self.script is None:
            path = os.path.abspath(module_attributes(sys.modules["__main__"]).get("__file__") or "")
            self.script = path, checksum(path)
        if self.worker:
            record = {"start": self.start, "script": self.script, "stages": self.stages}
            line = f"record {launch.PROGRAM_ID} {self.launch} {wire.pack(record)} {sys.executable}"
            wire.notify_worker(self.worker, line)

        is_finished = len(self.stages) >= MAX_STAGES or any(
            stage["obstacle"] for stage in self.stages
        )
        if is_finished or not self.worker:
            self.uninstall()

    def snapshot_modules(self, *names: str) -> None:
        for name in names:
            current = module_attributes(sys.modules.get(name))
            if name not in self.modules:
                is_watched = name != "__main__" and name.count(".") < 3 and bool(current)
                is_watched = is_watched and is_installed(current.get("__file__") or os.__file__)
                self.modules[name] = dict(current) if is_watched else None
            elif differs(self.modules[name], current):
                self.modules[name] = dict(current)

    def patch(self) -> str:
        """Describes a monkey patch that the next import would see here but not in the server. Returns an empty
        string if there is none.
        """
        if (sys.stdout, sys.stderr) != (sys.__stdout__, sys.__stderr__):
            return "replaces `sys.stdout` or `sys.stderr`"

        for finder in sys.meta_path:
            if getattr(finder, "__name__", "") == "PathFinder":
                break
            if finder not in self.finders and defining_package(finder) not in HARMLESS_PATCHERS:
                return f"installs an import hook of `{defining_package(finder)}`"

        for name in sys.modules.keys() - self.modules.keys():
            is_synthetic = not module_attributes(sys.modules.get(name)).get("__spec__")
            if is_synthetic and "." not in name and not name.startswith(("_", "cython_runtime")):
                return f"sets `sys.modules[{name!r}]`"

        for name, snapshot in self.modules.items():
            current = module_attributes(sys.modules.get(name))
            for key, value in snapshot.items() if snapshot and differs(snapshot, current) else ():
                new_value = current.get(key, value)
                if (
                    new_value is value
                    or not callable(value)
                    or f"{name}.{key}" in LATE_BOUND_FUNCTIONS
                ):
                    continue
                if (
                    callable(new_value)
                    and defining_package(new_value) not in HARMLESS_PATCHERS
                    and defining_package(new_value) != top_level_package(name)
                ):
                    return f"replaces `{name}.{key}`"

        return ""


def differs(snapshot: dict[str, Any] | None, current: dict[str, Any]) -> bool:
    try:
        return snapshot is not None and snapshot != current
    except Exception:  # noqa: BLE001
        # Comparing a replaced array with the old one raises.
        return True


def changes(before: dict[str, str], after: dict[str, str]) -> dict[str, str | None]:
    names = before.keys() | after.keys()
    return {name: after.get(name) for name in names if before.get(name) != after.get(name)}
