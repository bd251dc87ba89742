"""A copy of the server becomes the program.

The libraries seem not to be imported. When the program reaches a stage, the copy checks that the conditions are those of the
record, and makes the changes that the import would have made. If they are not, it starts again cold.
"""

from __future__ import annotations

import builtins
import contextlib
import functools
import logging
import os
import socket
import sys
import threading
import time
import warnings
from collections.abc import Callable
from typing import Any, NoReturn

from . import wire
from .libraries import replace, top
from .stages import REPAIRS, Stage

# How long a rank looks for rank 0 before it leaves that to PyTorch.
RANK_ZERO_SECONDS = 2.0


def renew() -> None:
    """Gives the copy its own of what each process has. `random` does that itself."""
    if numbers := sys.modules.get("numpy.random"):
        numbers.seed()
    if torch := sys.modules.get("torch"):
        # `torch.seed()` would leave an order for CUDA.
        torch.default_generator.seed()
    if processes := sys.modules.get("multiprocessing.process"):
        processes.current_process().authkey = os.urandom(32)
        vars(processes)["ORIGINAL_DIR"] = os.getcwd()
    # Before Python 3.12, it keeps the parent's.
    vars(threading.main_thread())["_native_id"] = threading.get_native_id()
    logging.root.handlers.clear()
    rendezvous = sys.modules.get("torch.distributed.rendezvous")
    if rendezvous and hasattr(rendezvous, "_create_c10d_store"):
        vars(rendezvous)["_create_c10d_store"] = after_rank_zero(rendezvous._create_c10d_store)


def after_rank_zero(create_store: Callable[..., Any]) -> Callable[..., Any]:
    """A rank that comes before rank 0 listens sleeps for half a second in PyTorch. That is most of a warm start."""

    @functools.wraps(create_store)
    def create(hostname: str, port: int, rank: int, *more: Any, **options: Any) -> Any:
        deadline = time.monotonic() + RANK_ZERO_SECONDS
        while rank != 0 and time.monotonic() < deadline:
            try:
                socket.create_connection((hostname, port), RANK_ZERO_SECONDS).close()
            except ConnectionRefusedError:
                time.sleep(0.003)
                continue
            except (OSError, OverflowError, TypeError):
                # PyTorch will report it.
                pass
            break
        return create_store(hostname, port, rank, *more, **options)

    return create


class Imports:
    """`stage_of`: the index of the stage that has loaded a module."""

    def __init__(self, stages: list[Stage], stage_of: dict[str, int], worker: tuple[str, int]):
        self.stages, self.stage_of, self.worker = stages, stage_of, worker
        self.reached = 0
        self.lock = threading.RLock()
        self.pid, self.folder, self.start = os.getpid(), os.getcwd(), os.environ.copy()
        self.hidden: dict[str, Any] = {}

    def install(self, hidden: list[str]) -> None:
        self.hidden = {name: sys.modules.pop(name) for name in hidden}
        statement, load = builtins.__import__, sys.modules["_frozen_importlib"]._find_and_load

        def import_statement(
            name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
        ) -> Any:
            full = name
            if level:
                package = ((globals or {}).get("__package__") or "").rsplit(".", level - 1)[0]
                full = f"{package}.{name}" if name else package
            for one in (full, *(f"{full}.{part}" for part in fromlist or ())):
                self.reach(one)
            return statement(name, globals, locals, fromlist, level)

        def find_and_load(name: str, *more: Any, **options: Any) -> Any:
            self.reach(name)
            return load(name, *more, **options)

        self.undo = [
            replace("builtins", "__import__", import_statement),
            replace("_frozen_importlib", "_find_and_load", find_and_load),
        ]

    def reach(self, module: str) -> None:
        while module and module not in self.stage_of:
            module = module.rpartition(".")[0]
        if self.stage_of.get(module, -1) < self.reached:
            return
        with self.lock:
            while self.reached <= self.stage_of[module]:
                self.enter(self.stages[self.reached])
                self.reached += 1
            if self.reached == len(self.stages):
                for undo in self.undo:
                    undo()

    def enter(self, stage: Stage) -> None:
        if os.getpid() == self.pid:
            self.check(stage)
        packages = {name for name in stage.modules if name in self.hidden and "." not in name}
        for name in [it for it in self.hidden if top(it) in packages] if packages else ():
            sys.modules.setdefault(name, self.hidden.pop(name))
        for name, value in stage.written.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value
        sys.path += stage.path
        filters: Any = warnings.filters
        filters[:] = [*stage.filters[0], *filters, *stage.filters[1]]
        # This tells `warnings` of the change.
        with warnings.catch_warnings():
            pass
        for name in REPAIRS.keys() & stage.modules:
            REPAIRS[name](sys.modules.get(name) or self.hidden[name])

    def check(self, stage: Stage) -> None:
        # A stage that the program reaches through an attribute is only noticed with a later one.
        later, now = self.stages[self.reached :], os.environ.copy()
        for name in stage.differences(now):
            if all(it.variables.get(name) != now.get(name) for it in later):
                self.start_cold(stage, f"sets {name} to another value than before")
        added = {entry for it in self.stages for entry in it.path}
        path = [str(entry) for entry in sys.path if entry not in added]
        if all(it.record["path"] != path for it in later):
            self.start_cold(stage, "has another `sys.path` than before")

    def start_cold(self, stage: Stage, what: str) -> NoReturn:
        """A library cannot be unloaded."""
        why = f"the program {what} when it imports `{stage.name}`"
        wire.tell(self.worker, "ban " + wire.pack({"ban": stage.name, "why": why}))
        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):
                stream.flush()
        wire.log(f"starting again cold, because {why}; the lines before that run twice")
        os.chdir(self.folder)
        variables = self.start | {"COHORT_WARM": "record {} {}".format(*self.worker)}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], variables)
