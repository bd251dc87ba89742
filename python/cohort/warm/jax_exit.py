"""Lets a distributed JAX program exit promptly, so that its restart does not wait for `stop_timeout`.

`jax.distributed.initialize` installs a native SIGTERM handler that only notes the signal for
`reached_preemption_sync_point`. A program that never calls that function therefore ignores a stop. And at exit, even
after an exception, JAX waits at a barrier for processes that may be dead.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import signal
import sys
import threading
from types import ModuleType
from typing import Any

from .libraries import is_installed, module_attributes
from .process import call_libc

# Larger than `struct sigaction` on any platform. Its first field is the handler.
SIGACTION_BYTES = 512
POINTER_BYTES = ctypes.sizeof(ctypes.c_void_p)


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
        if manager is not None and not source_checks_for_preemption():
            state.preemption_sync_manager = LazyPreemptionManager(manager, program_action)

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
    """Holds back JAX's SIGTERM handler until something, such as Orbax, first checks for preemption."""

    def __init__(self, manager: Any, program_action: bytes) -> None:
        self._manager = manager
        self._program_handler = program_action[:POINTER_BYTES]
        self._python_handler = signal.getsignal(signal.SIGTERM)
        self._jax_action: bytes | None = get_sigterm_action()
        set_sigterm_action(program_action)

    def reached_sync_point(self, *args: Any, **options: Any) -> Any:
        # A handler that the program has installed since would have replaced JAX's.
        if (
            self._jax_action
            and get_sigterm_action().startswith(self._program_handler)
            and signal.getsignal(signal.SIGTERM) is self._python_handler
        ):
            set_sigterm_action(self._jax_action)
        self._jax_action = None
        return self._manager.reached_sync_point(*args, **options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._manager, name)


def is_exiting_with_exception() -> bool:
    # Notebooks and test runners also set `last_value`, but keep their main thread running.
    return hasattr(sys, "last_value") and not threading.main_thread().is_alive()


def source_checks_for_preemption() -> bool:
    """Returns whether one of the user's modules will check, perhaps only after a long time."""
    for module in list(sys.modules.values()):
        path = str(module_attributes(module).get("__file__"))
        if path.endswith(".py") and not is_installed(path):
            with contextlib.suppress(OSError), open(path, "rb") as file:
                if b"reached_preemption" in file.read():
                    return True
    return False


def get_sigterm_action() -> bytes:
    """Reads the action from the C library, because `signal.getsignal` does not know native handlers."""
    action = ctypes.create_string_buffer(SIGACTION_BYTES)
    call_libc("sigaction", int(signal.SIGTERM), None, action)
    return action.raw


def set_sigterm_action(action: bytes) -> None:
    call_libc("sigaction", int(signal.SIGTERM), action, None)
