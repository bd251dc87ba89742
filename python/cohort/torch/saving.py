"""Schedules, saves and loads the checkpoints of a `Run`. Rank 0, with its replica group, does the saving."""

import contextlib
import json
import math
import os
import time
from collections.abc import Iterator, Mapping
from typing import Any

import torch

from ..inexact import refuse_unless_allowed
from . import channel
from .errors import UsageError, raise_usage_error
from .fingerprints import differing_names
from .replica_checkpoints import ReplicaCheckpoints
from .replicas import ReplicaGroup
from .staging import CheckpointError, Checkpoints
from .state import PackedState, TrainingState, difference

FORMAT = 1
MAX_REPORTED_OVERRIDES = 5
# These settings determine which samples the completed steps used, so they cannot change on resume.
DATA_ORDER_SETTINGS = (
    "the stream",
    "the length of the data",
    "global_batch",
    "seed",
    "shuffle",
    "drop_last",
)


@contextlib.contextmanager
def one_line_checkpoint_errors() -> Iterator[None]:
    try:
        yield
    except CheckpointError as error:
        if error.retryable:
            raise UsageError(f"error: {error}") from None
        raise_usage_error(str(error))


class CheckpointSaver:
    """Saves checkpoints on a schedule. Every rank tracks the schedule, because any of them may become rank 0."""

    def __init__(
        self,
        state: TrainingState,
        replica: ReplicaGroup,
        folder: str | os.PathLike[str] | None,
        steps: int | None,
        seconds: float | None,
    ) -> None:
        self._state = state
        self._replica = replica
        self._folder = folder
        self._interval_steps = steps
        self._interval_seconds = seconds
        self.is_enabled = folder is not None or bool(os.environ.get(channel.SOCKET_VARIABLE))
        self.settings: Mapping[str, Any] = {}
        # The step of the last checkpoint, and when it was taken.
        self.step = 0
        self.time = time.monotonic()
        self._was_save_skipped = self._is_reserved = False
        self._open_checkpoints: Checkpoints | ReplicaCheckpoints | None = None
        # The settings that the loaded checkpoint overrode, as (name, checkpoint value, script value).
        self.overridden_settings: list[tuple[str, str, str]] = []
        # The data and the non-persistent buffers that were different when the loaded checkpoint was saved.
        self.changed_inputs: list[str] = []

    @property
    def _checkpoints(self) -> Checkpoints | ReplicaCheckpoints:
        if self._open_checkpoints is None:
            self._open_checkpoints = (
                ReplicaCheckpoints(self._folder, self._replica)
                if self._state.is_sharded
                else Checkpoints(self._folder)
            )
        return self._open_checkpoints

    def is_due(self) -> bool:
        step = self._state.progress.completed
        by_steps = self._interval_steps is not None and step % self._interval_steps == 0
        by_time = (
            self._interval_seconds is not None
            and time.monotonic() - self.time >= self._interval_seconds
        )
        return (
            self.is_enabled and step > self.step and (by_steps or by_time or self._was_save_skipped)
        )

    def restart_clock(self) -> None:
        self.step, self.time = self._state.progress.completed, time.monotonic()

    def reserve(self) -> None:
        """Preallocates the checkpoint buffer. Call this after an update, once the optimizers have their moments."""
        if self.is_enabled and not self._is_reserved:
            self._is_reserved = True
            with one_line_checkpoint_errors():
                self._checkpoints.reserve(self._state.pack(shares=False).tensors)

    def save(self, metrics: Mapping[str, float], wait: bool) -> None:
        step = self._state.progress.completed
        if not self.is_enabled or step == 0:
            return

        # Do not deduplicate tied weights, because an exported model needs them under all their names.
        packed = self._state.pack(shares=False)
        metadata = {
            "format": FORMAT,
            "settings": self.settings,
            "signature": self._state.signature,
            "began with": self._state.settings,
            "trees": packed.trees,
            "group size": self._replica.size,
            "shardings": packed.shardings(),
            "data": self._state.data_fingerprints,
            "buffers": self._state.buffer_fingerprints,
        }

        finite_metrics = {name: value for name, value in metrics.items() if math.isfinite(value)}
        with one_line_checkpoint_errors():
            self._was_save_skipped = not self._checkpoints.save(
                step, packed.tensors, json.dumps(metadata).encode(), finite_metrics, wait=wait
            )

    def load(self, device: torch.device) -> bool:
        """Loads the latest checkpoint. Returns False if there is none."""
        with one_line_checkpoint_errors():
            checkpoint = self._read() if self.is_enabled else None
        if checkpoint is None:
            return False

        metadata, tensors = checkpoint
        state = self._state
        state.load(PackedState(metadata["trees"], tensors), metadata.get("shardings", {}), device)
        self._note_differences(metadata)
        self.restart_clock()
        return True

    def _read(self) -> tuple[dict[str, Any], dict[str, torch.Tensor]] | None:
        checkpoints = self._checkpoints
        if isinstance(checkpoints, ReplicaCheckpoints):
            if (opened := checkpoints.open()) is None:
                return None
            metadata = self._parse_metadata(*opened)
            return metadata, checkpoints.read(metadata.get("shardings", {}), self._state.meshes)

        if (loaded := checkpoints.load()) is None:
            return None
        step, tensors, metadata_json = loaded
        return self._parse_metadata(step, metadata_json), tensors

    def _parse_metadata(self, step: int, metadata_json: bytes) -> dict[str, Any]:
        """Rejects a checkpoint of another model or data order."""
        try:
            metadata = json.loads(metadata_json)
        except ValueError:
            metadata = None
        if not isinstance(metadata, dict) or metadata.get("format") != FORMAT:
            raise_usage_error(
                f"the checkpoint of step {step} was not saved by this version of cohort.torch.Run; start a new run"
            )

        if (group_size := metadata.get("group size", 1)) != self._replica.size:
            raise_usage_error(
                f"group_size is {self._replica.size}, but the checkpoint of step {step} has {group_size}; restore it, "
                "or start a new run"
            )
        if mismatch := difference(metadata["signature"], self._state.signature):
            raise_usage_error(
                f"the checkpoint of step {step} is from a different model: {mismatch[0]} is {mismatch[1]} in the checkpoint and {mismatch[2]} "
                "in the script; restore the script, or start a new run"
            )
        if mismatch := difference(
            *(
                {name: settings.get(name, "absent") for name in DATA_ORDER_SETTINGS}
                for settings in (metadata["settings"], self.settings)
            )
        ):
            raise_usage_error(
                f"the checkpoint of step {step} has a different data order: {mismatch[0]} is {mismatch[1]} in the checkpoint and "
                f"{mismatch[2]} in the script; restore that setting, or start a new run"
            )
        return metadata

    def _note_differences(self, metadata: Mapping[str, Any]) -> None:
        script_settings = self._state.settings
        self.overridden_settings = [
            (name, saved_value, script_settings[name])
            for name, saved_value in metadata.get("began with", {}).items()
            if script_settings.get(name, saved_value) != saved_value
        ][:MAX_REPORTED_OVERRIDES]

        state = self._state
        self.changed_inputs = differing_names(state.data_fingerprints, metadata.get("data", {}))
        self.changed_inputs += [
            f"the non-persistent buffer `{name}`"
            for name in differing_names(state.buffer_fingerprints, metadata.get("buffers", {}))
            if name not in state.kept_buffers
        ]
        if self.changed_inputs:
            # If this is allowed, the loop warns about each input once the ranks are connected.
            refuse_unless_allowed(
                f"{self.changed_inputs[0]} differs from when the checkpoint was saved, which changes "
                "the result; restore it, or seed what creates it and start a new run",
                raise_usage_error,
                warn=lambda _: None,
            )

    def close(self) -> None:
        if self._open_checkpoints is not None:
            self._open_checkpoints.close()
        self._open_checkpoints = None
        self._is_reserved = False
