"""Restarts a script that fails because its own state was restored, without the values that guard its setup.

A restored value may tell the script that some setup is done, although the setup ended with the previous process. This
module finds out by trial. A file passes each trial to the next start. Other state is never dropped, because the result
would differ.
"""

from __future__ import annotations

import atexit
import dis
import json
import multiprocessing
import os
import re
import signal
import sys
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from typing import Any, NamedTuple

from .hooks import flush, log_line, rank, wrap_function

# Errors of a device, a peer, the network or a disk. If one ended during a trial, state would be dropped for nothing.
EXTERNAL_ERROR = re.compile(
    r"\b(CUDA|NCCL|ECC|[Gg]loo)\b|MemoryError|out of memory|DataLoader worker \(pid"
    r"|Dist(Backend|Network|Store)?Error|(Connection\w*|HTTP\w*|URL|Client)Error|Timeout(Error)?:"
    r"|[Tt]imed out|Connection reset|name resolution|Network is unreachable|No route to host"
    r"|No space left|quota exceeded|Input/output error|Stale file handle"
)
# An interrupted trial begins again, so without a limit one that is always killed would never end.
MAX_OMITTING_STARTS = 6
REPEATED_ERROR_ADVICE = (
    "--recover: the script fails again with its state restored; if a restored value makes it skip setup that each "
    "process needs, move that setup to a start hook and resume; the checkpoint has the whole state"
)


class Omit(IntEnum):
    """The part of the script's state that a start does not restore."""

    # This comes first, so that a transient error costs no state.
    NOTHING = 0
    GUARDS = 1


class Trial(NamedTuple):
    omit: Omit
    failed_step: int
    error: str
    # The keys of the restored values that are known to guard setup.
    guards: list[tuple[str, str]]
    # How many starts have omitted state for this error.
    omitting_starts: int = 0


def _describe(error: BaseException) -> str:
    return f"{type(error).__name__}: {error}"


def _with_causes(error: BaseException | None) -> list[BaseException]:
    errors: list[BaseException] = []
    while error is not None and error not in errors:
        errors.append(error)
        error = error.__cause__ or error.__context__
    return errors


def find_raising_file(error: Exception) -> str | None:
    """Returns the file with the `raise` or `assert` statement that started an error, if one did."""
    entry = _with_causes(error)[-1].__traceback__
    if entry is None:
        return None

    while entry.tb_next:
        entry = entry.tb_next
    code = entry.tb_frame.f_code
    return code.co_filename if dis.opname[code.co_code[entry.tb_lasti]] == "RAISE_VARARGS" else None


def _call_if_fatal(error: Exception, action: Callable[[], object]) -> None:
    """Calls `action` if the error ends the script, either uncaught or through `sys.exit(1)`, as under Hydra."""
    # A reference to the error would keep its frames' tensors alive in a script that catches it.
    marker = id(action)
    vars(error)["_cohort_marker"] = marker

    def is_marked(last_error: BaseException | None) -> bool:
        return any(vars(it).get("_cohort_marker") == marker for it in _with_causes(last_error))

    def on_uncaught(print_error: Callable[..., None], *error_info: Any) -> None:
        print_error(*error_info)
        if is_marked(error_info[1]):
            action()

    def on_exit(original_exit: Callable[[object], None], status: object = None) -> None:
        # A child of `ddp_spawn` must exit normally, or its parent would not show the error.
        if status == 1 and is_marked(sys.exc_info()[1]) and not multiprocessing.parent_process():
            atexit.register(action)
        original_exit(status)

    wrap_function(sys, "excepthook", on_uncaught)
    wrap_function(sys, "exit", on_exit)


class Fallback:
    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._file_number = 0
        self._checkpoint_step = 0
        self._has_passed = False
        self.trial: Trial | None = None

    def read_newest(self) -> tuple[int, Trial | None]:
        """Returns the number of this host's newest file, and the trial that it asks for."""
        number = 0
        with suppress(OSError, ValueError, TypeError):
            path = max(self._folder.glob("trial-*.json"))
            number = int(path.name.split("-")[1])
            if fields := json.loads(path.read_bytes()):
                # Files of earlier releases lack the number of starts.
                omit, failed_step, error, guards, *starts = fields
                keys = list(map(tuple, guards))
                return number, Trial(Omit(omit), failed_step, error, keys, *starts)
        return number, None

    def start(
        self,
        newest_by_rank: list[tuple[int, Trial | None]],
        checkpoint_step: int,
        is_finished: bool,
    ) -> None:
        """Starts the newest trial that any rank has read, unless training has since passed its step."""
        self._checkpoint_step = checkpoint_step
        self._file_number, trial = max(newest_by_rank, key=lambda it: it[0])
        if trial is None or checkpoint_step > trial.failed_step:
            return

        self.trial = trial
        if trial.omit is not Omit.NOTHING and not is_finished:
            self.trial = trial._replace(omitting_starts=trial.omitting_starts + 1)
            # If this start is interrupted, the error's cause may be gone by the next one.
            self._write(self.trial._replace(omit=Omit.NOTHING))

    @property
    def may_save(self) -> bool:
        """The checkpoint with the whole state must stay until omitting some has proved to help."""
        return self.trial is None or self.trial.omit is Omit.NOTHING or self._has_passed

    def record_progress(self, step: int, is_finished: bool) -> None:
        if self.trial and not self._has_passed and (is_finished or step > self.trial.failed_step):
            self._has_passed = True
            if is_finished:
                self._write(None)

    def handle_error(
        self, error: Exception, step: int, guards: Iterable[tuple[str, str]], is_deliberate: bool
    ) -> None:
        """Arranges the next trial, if there is one. It takes place only if the error ends the script."""
        guards = sorted(guards)
        omit = self._next_omission(error, bool(guards))
        if self.trial:
            # If the job fails now, `--retries` and `cluster resume` get the whole state again.
            self._write(None)
        if omit is None:
            if self._has_failed_again(error):
                _call_if_fatal(error, lambda: log_line(REPEATED_ERROR_ADVICE))
            return

        failed_step = max(step, self.trial.failed_step) if self.trial else step
        omitting_starts = self.trial.omitting_starts if self.trial else 0
        trial = Trial(omit, failed_step, _describe(error)[:200], guards, omitting_starts)
        has_trained = step > self._checkpoint_step + 1
        if is_deliberate and has_trained and self.trial is None:
            # Omitting state would defeat a check such as "three bad scores in a row". Only a retry goes on.
            _call_if_fatal(error, lambda: self._write(trial))
        else:
            _call_if_fatal(error, lambda: self._restart(trial))

    def _next_omission(self, error: Exception, has_guards: bool) -> Omit | None:
        if any(EXTERNAL_ERROR.search(_describe(it)) for it in _with_causes(error)):
            return None
        if self.trial is None:
            return Omit.NOTHING
        if self.trial.omit is Omit.GUARDS or self.trial.omitting_starts >= MAX_OMITTING_STARTS:
            return None
        return Omit.GUARDS if has_guards and self._has_failed_again(error) else None

    def _has_failed_again(self, error: Exception) -> bool:
        """The same state would cause the same type of error, before the failed step is passed."""
        if self.trial is None or self._has_passed:
            return False
        return self.trial.error.startswith(f"{type(error).__name__}:")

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
