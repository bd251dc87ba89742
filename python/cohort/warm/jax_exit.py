"""Lets a distributed JAX program exit promptly, so that its restart does not wait for `stop_timeout`.

`jax.distributed.initialize` installs a native SIGTERM handler that only notes the signal for
`reached_preemption_sync_point`. A program that never calls that function therefore ignores a stop. And at exit, even
after an exception, JAX waits at a barrier for processes that may be dead.
"""

from __future__ import annotations

import ctypes
import functools
import signal
import sys
import threading
import weakref
from collections.abc import Sequence
from importlib.machinery import PathFinder
from types import ModuleType
from typing import Any

from .libraries import COHORT_PACKAGES, is_installed, module_attributes, top_level_package
from .process import call_libc

# Larger than `struct sigaction` on any platform. Its first field is the handler.
SIGACTION_BYTES = 512
POINTER_BYTES = ctypes.sizeof(ctypes.c_void_p)

# These packages mention the check for preemption without making it.
IGNORED_PACKAGES = ("jax", "jaxlib", "sitecustomize", *COHORT_PACKAGES)
LIBRARY_KEYWORDS = (b"reached_preemption",)
# A script may import Orbax only when it saves, or handle SIGTERM in one process and then tell the others.
SCRIPT_KEYWORDS = (*LIBRARY_KEYWORDS, b"orbax", b"SIGTERM")


def adapt(module: ModuleType) -> None:
    """Patches `jax._src.distributed`. Leaves a version with another structure as it is."""
    try:
        original_initialize = module.State.initialize_preemption_sync_manager
        original_shutdown = module.State.shutdown
    except AttributeError:
        return

    @functools.wraps(original_initialize)
    def initialize(state: Any, *args: Any, **options: Any) -> None:
        program_action = get_sigterm_action()
        original_initialize(state, *args, **options)

        manager = getattr(state, "preemption_sync_manager", None)
        if manager is not None and not any_module_needs_handler():
            state.preemption_sync_manager = LazyPreemptionManager(manager, program_action)
            sys.meta_path.insert(0, ImportWatcher(state.preemption_sync_manager))

    @functools.wraps(original_shutdown)
    def shutdown(state: Any, *args: Any, **options: Any) -> None:
        if is_exiting_with_exception():
            # Leak these objects, because their destructors would wait, too.
            for name in ("preemption_sync_manager", "client", "service"):
                ctypes.pythonapi.Py_IncRef(ctypes.py_object(getattr(state, name, None)))
        else:
            original_shutdown(state, *args, **options)

    module.State.initialize_preemption_sync_manager = initialize
    module.State.shutdown = shutdown


class LazyPreemptionManager:
    """Holds back JAX's SIGTERM handler until the program turns out to need it."""

    def __init__(self, manager: Any, program_action: bytes) -> None:
        self._manager = manager
        self._program_handler = program_action[:POINTER_BYTES]
        self._python_handler = signal.getsignal(signal.SIGTERM)
        self._jax_action: bytes | None = get_sigterm_action()
        set_sigterm_action(program_action)

    @property
    def is_holding_handler(self) -> bool:
        return self._jax_action is not None

    def install_handler(self) -> None:
        # A handler that the program has installed since would have replaced JAX's.
        if (
            self._jax_action
            and get_sigterm_action().startswith(self._program_handler)
            and signal.getsignal(signal.SIGTERM) is self._python_handler
        ):
            set_sigterm_action(self._jax_action)
        self._jax_action = None

    def reached_sync_point(self, *args: Any, **options: Any) -> Any:
        self.install_handler()
        return self._manager.reached_sync_point(*args, **options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._manager, name)


class ImportWatcher:
    """Inspects the modules that are imported after `initialize`, and leaves loading them to the other finders."""

    def __init__(self, manager: LazyPreemptionManager) -> None:
        # JAX destroys its manager at shutdown by dropping the last reference.
        self._manager = weakref.ref(manager)

    def find_spec(self, name: str, path: Sequence[str] | None = None, target: Any = None) -> None:
        manager = self._manager()
        if manager and manager.is_holding_handler:
            spec = PathFinder.find_spec(name, path)
            if spec and module_needs_handler(name, str(spec.origin)):
                manager.install_handler()


def is_exiting_with_exception() -> bool:
    # Notebooks and test runners also set `last_value`, but keep their main thread running.
    return hasattr(sys, "last_value") and not threading.main_thread().is_alive()


def any_module_needs_handler() -> bool:
    return any(
        module_needs_handler(name, str(module_attributes(module).get("__file__")))
        for name, module in list(sys.modules.items())
    )


def module_needs_handler(name: str, path: str) -> bool:
    """Returns whether a module may save after SIGTERM. Its first check can come long after the signal."""
    if not path.endswith(".py") or top_level_package(name) in IGNORED_PACKAGES:
        return False

    try:
        with open(path, "rb") as file:
            source = file.read()
    except OSError:
        return False

    keywords = LIBRARY_KEYWORDS if is_installed(path) else SCRIPT_KEYWORDS
    return any(keyword in source for keyword in keywords)


def get_sigterm_action() -> bytes:
    """Reads the action from the C library, because `signal.getsignal` does not know native handlers."""
    action = ctypes.create_string_buffer(SIGACTION_BYTES)
    call_libc("sigaction", int(signal.SIGTERM), None, action)
    return action.raw


def set_sigterm_action(action: bytes) -> None:
    call_libc("sigaction", int(signal.SIGTERM), action, None)
