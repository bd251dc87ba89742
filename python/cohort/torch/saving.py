"""When rank 0 saves a checkpoint, and what is in it."""

import contextlib
import json
import math
import os
import time
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from . import channel
from .errors import Refused, refuse
from .staging import CheckpointError, Checkpoints
from .state import Packed, State, difference

FORMAT = 1
OVERRULED_MAX = 5
# These decide which samples the completed steps have used.
FIXED = ("the length of the data", "global_batch", "seed", "shuffle", "drop_last")


@contextlib.contextmanager
def in_one_line() -> Iterator[None]:
    try:
        yield
    except CheckpointError as error:
        if error.retryable:
            raise Refused(f"error: {error}") from None
        refuse(str(error))


class Saver:
    """Every rank follows the schedule, because any of them may become rank 0."""

    def __init__(
        self,
        state: State,
        folder: str | os.PathLike[str] | None,
        steps: int | None,
        seconds: float | None,
    ) -> None:
        self._state, self._folder, self._steps, self._seconds = state, folder, steps, seconds
        self.is_enabled = folder is not None or bool(os.environ.get(channel.VARIABLE))
        self.settings: Mapping[str, Any] = {}
        # The step of the last checkpoint, and when it was taken.
        self.step, self.time = 0, time.monotonic()
        self._is_owed = self._is_reserved = False
        self._opened: Checkpoints | None = None
        # The script's settings that the loaded checkpoint has replaced: the name, its value and the script's.
        self.overruled: list[tuple[str, str, str]] = []

    @property
    def _checkpoints(self) -> Checkpoints:
        self._opened = self._opened or Checkpoints(self._folder)
        return self._opened

    def is_due(self) -> bool:
        step = self._state.progress.completed
        by_steps = self._steps is not None and step % self._steps == 0
        by_time = self._seconds is not None and time.monotonic() - self.time >= self._seconds
        return self.is_enabled and step > self.step and (by_steps or by_time or self._is_owed)

    def restart_clock(self) -> None:
        self.step, self.time = self._state.progress.completed, time.monotonic()

    def reserve(self) -> None:
        """After an update, when the optimizers have their moments."""
        if self.is_enabled and not self._is_reserved:
            self._is_reserved = True
            with in_one_line():
                self._checkpoints.reserve(self._state.pack(shares=False).tensors)

    def save(self, metrics: Mapping[str, float], wait: bool) -> None:
        step = self._state.progress.completed
        if not self.is_enabled or step == 0:
            return
        # An exported model needs tied weights under all their names.
        packed = self._state.pack(shares=False)
        extra = {
            "format": FORMAT,
            "settings": self.settings,
            "signature": self._state.signature(),
            "began with": self._state.settings,
            "trees": packed.trees,
        }
        finite = {name: value for name, value in metrics.items() if math.isfinite(value)}
        with in_one_line():
            self._is_owed = not self._checkpoints.save(
                step, packed.tensors, json.dumps(extra).encode(), finite, wait=wait
            )

    def load(self, device: torch.device) -> bool:
        """False if there is no checkpoint."""
        with in_one_line():
            found = self._checkpoints.load() if self.is_enabled else None
        if found is None:
            return False
        step, tensors, text = found
        try:
            extra = json.loads(text)
        except ValueError:
            extra = None
        if not isinstance(extra, dict) or extra.get("format") != FORMAT:
            refuse(
                f"the checkpoint of step {step} was not saved by this version of cohort.torch.Run; start a new run"
            )
        if other := difference(extra["signature"], self._state.signature()):
            refuse(
                f"the checkpoint of step {step} is of another model: {other[0]} is {other[1]} there and {other[2]} "
                "here; restore the script, or start a new run"
            )
        if other := difference(
            *({name: it[name] for name in FIXED} for it in (extra["settings"], self.settings))
        ):
            refuse(
                f"the checkpoint of step {step} has another order of the data: {other[0]} is {other[1]} there and "
                f"{other[2]} here; restore that, or start a new run"
            )
        own = self._state.settings
        self.overruled = [
            (name, there, own[name])
            for name, there in extra.get("began with", {}).items()
            if own.get(name, there) != there
        ][:OVERRULED_MAX]
        self._state.load(Packed(extra["trees"], tensors), device)
        self.restart_clock()
        return True

    def close(self) -> None:
        if self._opened is not None:
            self._opened.close()
        self._opened, self._is_reserved = None, False
