"""Restarts a script that fails because its own state was restored, with less of that state each time.

A restored value may tell the script that some setup is done, although the setup ended with the previous process. No
analysis finds all such values, so this module finds out by trial. A file passes each trial to the next start.
"""

from __future__ import annotations

import json
import os
import re
import signal
import sys
from collections.abc import Iterable
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from types import TracebackType
from typing import NamedTuple

from .hooks import flush, log_line, rank

# Restored values do not cause these errors, and the worker must see them to check the host.
DEVICE_ERROR = re.compile(r"CUDA|NCCL|ECC|MemoryError|out of memory")


class Omit(IntEnum):
    """The part of the script's state that a start does not restore."""

    # This comes first, so that a transient error costs no state.
    NOTHING = 0
    GUARDS = 1
    EVERYTHING = 2


class Trial(NamedTuple):
    omit: Omit
    failed_step: int
    error: str
    # The keys of the restored values that are known to guard setup.
    guards: list[tuple[str, str]]


class Fallback:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._file_number = 0
        self._has_passed = False
        self.trial: Trial | None = None

    def load(self, checkpoint_step: int) -> None:
        """Reads the trial that the previous start has asked for, unless training has since passed its step."""
        paths = sorted(self._folder.glob("trial-*.json"))
        if not paths:
            return

        with suppress(OSError, ValueError, TypeError):
            self._file_number = int(paths[-1].name.split("-")[1])
            if fields := json.loads(paths[-1].read_bytes()):
                omit, failed_step, error, guards = fields
                if checkpoint_step <= failed_step:
                    self.trial = Trial(Omit(omit), failed_step, error, list(map(tuple, guards)))

    @property
    def may_save(self) -> bool:
        """The checkpoint with the whole state must stay until omitting some has proved to help."""
        return self.trial is None or self.trial.omit is Omit.NOTHING or self._has_passed

    def record_progress(self, step: int, is_finished: bool) -> None:
        if self.trial and not self._has_passed and (is_finished or step > self.trial.failed_step):
            self._has_passed = True
            if is_finished:
                self._write(None)

    def handle_error(self, error: Exception, step: int, guards: Iterable[tuple[str, str]]) -> None:
        """Arranges the next trial, if there is one. It takes place only if the script does not catch the error."""
        description = f"{type(error).__name__}: {error}"
        guards = sorted(guards)
        omit = None if DEVICE_ERROR.search(description) else self._next_omission(bool(guards))
        if self.trial:
            # If the job fails now, `--retries` and `cluster resume` get the whole state again.
            self._write(None)
        if omit is None:
            return

        failed_step = max(step, self.trial.failed_step) if self.trial else step
        trial = Trial(omit, failed_step, description[:200], guards)
        print_error = sys.excepthook
        # A reference to the error would keep its frames' tensors alive in a script that catches it.
        vars(error)["_cohort_trial"] = id(trial)

        def restart(
            kind: type[BaseException], uncaught: BaseException, traceback: TracebackType | None
        ) -> None:
            print_error(kind, uncaught, traceback)
            errors = (uncaught, uncaught.__context__)
            if any(getattr(it, "_cohort_trial", None) == id(trial) for it in errors):
                self._restart(trial)

        sys.excepthook = restart

    def _next_omission(self, has_guards: bool) -> Omit | None:
        if self.trial is None:
            return Omit.NOTHING
        if self._has_passed or self.trial.omit is Omit.EVERYTHING:
            return None
        return Omit.GUARDS if has_guards and self.trial.omit is Omit.NOTHING else Omit.EVERYTHING

    def _restart(self, trial: Trial) -> None:
        if self._write(trial):
            flush()
            log_line(
                "warning: --recover restarts the script to find out whether its restored state causes this error"
            )
            # The cluster takes SIGKILL for a loss, which uses up no retry.
            os.kill(os.getpid(), signal.SIGKILL)

    def _write(self, trial: Trial | None) -> bool:
        # Files are only added, because each host uploads its own.
        self._file_number += 1
        path = self._folder / f"trial-{self._file_number:06}-r{rank()}.json"
        partial = path.with_suffix(".partial")
        try:
            partial.write_text(json.dumps(trial))
            partial.replace(path)
        except OSError:
            return False
        return True
