"""Decides when training counts as hung, by the rule that the leader has for jobs (`--hang-min`)."""

from __future__ import annotations

import sys
import threading
import time
import traceback
from pathlib import Path

from .hooks import read_seconds

HANG_MIN_VARIABLE = "COHORT_HANG_MIN_SECONDS"
PAUSE_FACTOR = 10
# Step times say nothing about an evaluation, a save, the start of an epoch, or compilation in the first steps.
BUSY_FACTOR = 60
WARMUP_STEPS = 3
# A script that always hangs at the same step must not restart forever.
MAX_HANGS_AT_ONE_STEP = 3


class HangDetector:
    def __init__(self) -> None:
        self._min_seconds = read_seconds(HANG_MIN_VARIABLE) or 0.0
        self._steps = 0
        self._is_busy = True
        self._progressed_at = time.monotonic()
        self.longest_step = 0.0

    def disable(self) -> None:
        self._min_seconds = 0.0

    def record_step(self) -> None:
        self.set_busy(False)
        self._steps += 1

    def set_busy(self, is_busy: bool) -> None:
        now = time.monotonic()
        pause = now - self._progressed_at
        self._progressed_at = now
        if self._steps and not self._is_busy:
            self.longest_step = max(self.longest_step, pause)
        self._is_busy = is_busy

    def hung_seconds(self) -> float | None:
        timeout = max(self._min_seconds, PAUSE_FACTOR * self.longest_step)
        if self._is_busy or self._steps < WARMUP_STEPS:
            timeout = max(timeout, BUSY_FACTOR * self._min_seconds)
        seconds = time.monotonic() - self._progressed_at
        return seconds if self._min_seconds and seconds >= timeout else None


def describe_position(thread: threading.Thread) -> str:
    frame = sys._current_frames().get(thread.ident or 0)
    call = traceback.extract_stack(frame, limit=1)[0]
    return f"`{call.name}` ({call.filename}:{call.lineno})"


def count_hang(folder: Path, step: int, attempt: str) -> int:
    """Records a hang, and returns the number of attempts that have hung after this step."""
    try:
        folder.mkdir(parents=True, exist_ok=True)
        (folder / f"hang-{step}-{attempt}").touch()
    except OSError:
        return MAX_HANGS_AT_ONE_STEP
    return len(list(folder.glob(f"hang-{step}-*")))
