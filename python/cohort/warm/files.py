"""Tracks the files that an import reads and writes in the warm server.

A fork may have other mounts than the server. It can use a preloaded import only if it sees the same files, and it
must get the files that the import has written. Only Python code is tracked.
"""

from __future__ import annotations

import builtins
import contextlib
import io
import os
import stat
import sys
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from .libraries import is_installed, module_attributes

KERNEL_FOLDERS = ("/proc/", "/sys/", "/dev/")
# Larger files are compared by size and time, and cannot be recreated.
MAX_CONTENT_BYTES = 4 << 20
TRACKED_FUNCTIONS = (
    (builtins, "open"),
    (io, "open"),
    *((os, name) for name in ("open", "stat", "mkdir", "rename", "replace", "link", "symlink")),
)


class FileState(NamedTuple):
    # The file type from `stat`, or 0 if the file is missing or unreadable.
    kind: int = 0
    content: bytes | tuple[int, int] | None = None


def read_state(path: str) -> FileState:
    try:
        status = os.stat(path)
        kind = stat.S_IFMT(status.st_mode)
        if kind != stat.S_IFREG:
            return FileState(kind)
        if status.st_size > MAX_CONTENT_BYTES:
            return FileState(kind, (status.st_mtime_ns, status.st_size))
        with open(path, "rb") as file:
            return FileState(kind, file.read())
    except (OSError, ValueError):
        return FileState()


def list_packages(folder: str) -> set[str]:
    """Lists a folder of packages. The names of the metadata folders include the versions."""
    try:
        return set(os.listdir(folder)) - {"__pycache__"}
    except OSError:
        return set()


class FileEffects:
    """The files of one import."""

    def __init__(self) -> None:
        # Each file as the import first found it.
        self.inputs: dict[str, FileState] = {}
        # Each written file as the import left it, with its permissions.
        self.outputs: dict[str, tuple[FileState, int]] = {}
        self.written_paths: set[str] = set()
        self.is_tracking = False

    @contextlib.contextmanager
    def track(self) -> Iterator[None]:
        """Wraps the file functions. An audit hook would be simpler, but could not be removed from the forks."""
        old_modules = set(sys.modules)
        for owner, name in TRACKED_FUNCTIONS:
            setattr(owner, name, TrackedFunction(getattr(owner, name), self))

        self.is_tracking = True
        try:
            yield
        finally:
            self.is_tracking = False
            # New modules may have copied a wrapper with `from os import stat`.
            for module in ("builtins", "io", "os", *(sys.modules.keys() - old_modules)):
                attributes = module_attributes(sys.modules[module])
                for name, value in list(attributes.items()):
                    if type(value) is TrackedFunction:
                        attributes[name] = value.__wrapped__

        for path in sorted(self.written_paths):
            if os.path.exists(path):
                self.outputs[path] = read_state(path), stat.S_IMODE(os.stat(path).st_mode)

    def note_access(self, path: str, is_write: bool) -> None:
        if path.startswith(KERNEL_FOLDERS) and not path.startswith("/dev/shm/"):
            return
        # The server checks the installed packages separately.
        if is_installed(path) and not is_write:
            return

        if is_write:
            self.written_paths.add(path)
        if path not in self.inputs:
            self.is_tracking = False
            self.inputs[path] = read_state(path)
            self.is_tracking = True

    def find_unrepeatable_output(self) -> str:
        """Returns a written path that `write_outputs` could not recreate, or an empty string."""
        for path, (state, _) in self.outputs.items():
            is_plain = state.kind == stat.S_IFDIR or isinstance(state.content, bytes)
            if state != self.inputs[path] and (not is_plain or os.path.islink(path)):
                return path
        return ""

    def find_changed_input(self) -> str:
        """Returns a path at which a fresh import would find something else, or an empty string."""
        for path, expected in self.inputs.items():
            accepted = [expected]
            if path in self.outputs:
                accepted += [self.outputs[path][0], FileState()]
            if read_state(path) not in accepted:
                return path
        return ""

    def write_outputs(self) -> None:
        for path, (state, permissions) in self.outputs.items():
            if read_state(path) == state:
                continue
            if state.kind == stat.S_IFDIR:
                os.makedirs(path, permissions, exist_ok=True)
            elif isinstance(state.content, bytes):
                # Another rank may be checking the same file.
                temporary_path = f"{path}.{os.getpid()}"
                with open(temporary_path, "wb") as file:
                    os.fchmod(file.fileno(), permissions)
                    file.write(state.content)
                os.replace(temporary_path, path)
            else:
                raise FileNotFoundError(path)


class TrackedFunction:
    """Wraps a built-in function. Like that one, it does not become a method, and is found in `os.supports_fd`."""

    def __init__(self, function: Callable[..., Any], effects: FileEffects) -> None:
        self.__wrapped__ = function
        self.effects = effects

    def __call__(self, *args: Any, **options: Any) -> Any:
        if self.effects.is_tracking and options.get("dir_fd") is None:
            # The function itself reports bad arguments, and a descriptor has no path.
            with contextlib.suppress(TypeError, OSError):
                path, is_write = self.parse_arguments(args, options)
                self.effects.note_access(os.path.abspath(os.fsdecode(path)), is_write)
        return self.__wrapped__(*args, **options)

    def parse_arguments(self, args: tuple[Any, ...], options: dict[str, Any]) -> tuple[Any, bool]:
        """Returns the path that a call accesses, and whether it writes there."""
        name = self.__wrapped__.__name__
        if name not in ("open", "stat", "mkdir"):
            return args[1] if len(args) > 1 else options.get("dst"), True

        path = args[0] if args else options.get("file", options.get("path"))
        if name != "open":
            return path, name == "mkdir"

        mode = args[1] if len(args) > 1 else options.get("flags", options.get("mode", "r"))
        if isinstance(mode, int):
            return path, bool(mode & (os.O_WRONLY | os.O_RDWR | os.O_CREAT))
        return path, any(letter in mode for letter in "wax+")

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "__wrapped__"), name)

    def __eq__(self, other: object) -> bool:
        return self.__wrapped__ == other

    def __hash__(self) -> int:
        return hash(self.__wrapped__)
