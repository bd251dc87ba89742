"""Turns a fork of the warm server into the user's script.

The preloaded libraries are hidden, as if they had not been imported. When the script reaches a recorded import (a
stage), the fork checks that the conditions match the recording and applies the import's side effects. If they do
not match, it restarts cold.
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

from . import gpu, launch, wire
from .files import list_packages
from .libraries import replace, top_level_package
from .stages import RANK_FIXUPS, ImportStage

# How long a rank polls for rank 0 before leaving the wait to PyTorch.
RANK_ZERO_WAIT_SECONDS = 2.0


def reset_after_fork() -> None:
    """Resets per-process state such as random seeds. The `random` module reseeds itself after a fork."""
    if numpy_random := sys.modules.get("numpy.random"):
        numpy_random.seed()
    if torch := sys.modules.get("torch"):
        # `torch.seed()` would also queue a call for CUDA.
        torch.default_generator.seed()
    if process_module := sys.modules.get("multiprocessing.process"):
        process_module.current_process().authkey = os.urandom(32)
        vars(process_module)["ORIGINAL_DIR"] = os.getcwd()

    # Before Python 3.12, the main thread keeps its parent's native ID.
    vars(threading.main_thread())["_native_id"] = threading.get_native_id()
    logging.root.handlers.clear()

    rendezvous = sys.modules.get("torch.distributed.rendezvous")
    if rendezvous and hasattr(rendezvous, "_create_c10d_store"):
        vars(rendezvous)["_create_c10d_store"] = with_rank_zero_wait(rendezvous._create_c10d_store)


def with_rank_zero_wait(create_store: Callable[..., Any]) -> Callable[..., Any]:
    """Wraps `create_store` to poll for rank 0 first.

    PyTorch sleeps for half a second if rank 0 is not listening yet, which would dominate a warm start.
    """

    @functools.wraps(create_store)
    def create(hostname: str, port: int, rank: int, *args: Any, **options: Any) -> Any:
        deadline = time.monotonic() + RANK_ZERO_WAIT_SECONDS
        while rank != 0 and time.monotonic() < deadline:
            try:
                socket.create_connection((hostname, port), RANK_ZERO_WAIT_SECONDS).close()
            except ConnectionRefusedError:
                time.sleep(0.003)
                continue
            except (OSError, OverflowError, TypeError):
                # Let PyTorch report the error.
                pass
            break

        return create_store(hostname, port, rank, *args, **options)

    return create


class ImportReplayer:
    """Reveals preloaded modules as the script imports them. `stage_of` maps each module to the stage that loaded
    it.
    """

    def __init__(
        self, stages: list[ImportStage], stage_of: dict[str, int], worker: tuple[str, int]
    ):
        self.stages = stages
        self.stage_of = stage_of
        self.worker = worker
        self.reached = 0
        self.lock = threading.RLock()
        self.pid = os.getpid()
        self.folder = os.getcwd()
        # The initial environment, for a cold restart.
        self.start = os.environ.copy()
        self.hidden: dict[str, Any] = {}
        self.packages = {
            folder: list_packages(folder) for folder in sys.path if folder.endswith("-packages")
        }

    def install(self, hidden: list[str]) -> None:
        self.hidden = {name: sys.modules.pop(name) for name in hidden}
        original_import = builtins.__import__
        original_load = sys.modules["_frozen_importlib"]._find_and_load

        def import_statement(
            name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0
        ) -> Any:
            absolute_name = name
            if level:
                package = ((globals or {}).get("__package__") or "").rsplit(".", level - 1)[0]
                absolute_name = f"{package}.{name}" if name else package
            for module_name in (
                absolute_name,
                *(f"{absolute_name}.{part}" for part in fromlist or ()),
            ):
                self.advance_to(module_name)
            return original_import(name, globals, locals, fromlist, level)

        def find_and_load(name: str, *args: Any, **options: Any) -> Any:
            self.advance_to(name)
            return original_load(name, *args, **options)

        self.undo = [
            replace("builtins", "__import__", import_statement),
            replace("_frozen_importlib", "_find_and_load", find_and_load),
        ]

    def advance_to(self, module: str) -> None:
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

    def enter(self, stage: ImportStage) -> None:
        if os.getpid() == self.pid:
            self.check(stage)
            self.prepare_files(stage)
        elif not stage.files.find_changed_input():
            # A child of the script cannot restart it.
            stage.files.write_outputs()

        packages = {name for name in stage.modules if name in self.hidden and "." not in name}
        for name in (
            [module for module in self.hidden if top_level_package(module) in packages]
            if packages
            else ()
        ):
            sys.modules.setdefault(name, self.hidden.pop(name))

        for name, value in stage.written.items():
            if value is None:
                os.environ.pop(name, None)
            else:
                os.environ[name] = value

        sys.path += stage.path
        filters: Any = warnings.filters
        filters[:] = [*stage.filters[0], *filters, *stage.filters[1]]
        # Entering this context notifies `warnings` that its filters changed.
        with warnings.catch_warnings():
            pass

        for name in RANK_FIXUPS.keys() & stage.modules:
            RANK_FIXUPS[name](sys.modules.get(name) or self.hidden[name])

        is_script = os.getpid() == self.pid
        if is_script and not gpu.has_same_answers(sys.modules.get("torch.cuda"), stage.gpu_answers):
            self.restart_cold(stage, "sees other GPUs than before")

    def check(self, stage: ImportStage) -> None:
        # Accept the conditions of any remaining stage. If the script reaches a module through an attribute, no
        # import hook runs. That stage is then checked only at a later import, when the conditions may have changed.
        remaining_stages = self.stages[self.reached :]
        environment = os.environ.copy()
        for name in stage.differences(environment):
            if all(
                candidate.variables.get(name) != environment.get(name)
                for candidate in remaining_stages
            ):
                self.restart_cold(stage, f"sets {name} to another value than before")

        library_paths = {entry for candidate in self.stages for entry in candidate.path}
        path = [str(entry) for entry in sys.path if entry not in library_paths]
        if all(candidate.record["path"] != path for candidate in remaining_stages):
            self.restart_cold(stage, "has a different `sys.path` than before")

    def prepare_files(self, stage: ImportStage) -> None:
        """Checks what the script has changed since the fork, and writes what the import would write."""
        for folder, names in self.packages.items():
            if list_packages(folder) != names:
                self.restart_cold(stage, f"has changed the packages in {folder}")
        if path := stage.files.find_changed_input():
            self.restart_cold(stage, f"has changed {path}")

        try:
            stage.files.write_outputs()
        except OSError as error:
            self.restart_cold(stage, f"cannot write a file ({error})")

    def restart_cold(self, stage: ImportStage, change: str) -> NoReturn:
        """Re-executes Python, because a preloaded library cannot be unloaded."""
        reason = f"the program {change} when it imports `{stage.name}`"
        ban = wire.pack({"ban": stage.name, "why": reason})
        wire.notify_worker(self.worker, f"ban {launch.PROGRAM_ID} {ban}")

        for stream in (sys.stdout, sys.stderr):
            with contextlib.suppress(Exception):
                stream.flush()
        wire.log(f"restarting cold, because {reason}; the lines before that run twice")

        os.chdir(self.folder)
        variables = self.start | {"COHORT_WARM": "record {} {}".format(*self.worker)}
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], variables)
