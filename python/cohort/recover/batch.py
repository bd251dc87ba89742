"""Keeps the global batch size constant when the number of processes changes."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import TypedDict

from . import peers, worker
from .hooks import exit_with_error, rank, tell

NO_BATCH_SIZE_REASON = "its loader has no batch size"


class BatchLayout(TypedDict):
    """The way that the first run split each optimizer step."""

    processes: int
    # The samples per process and forward pass, if the data loader reports a batch size.
    batch: int | None
    accumulation: int
    # None for a streaming dataset.
    steps_per_epoch: int | None


def processes(count: int) -> str:
    return "1 process" if count == 1 else f"{count} processes"


def _format_valid_world_sizes(global_batch: int, batch: int) -> str:
    valid_sizes = [
        str(count) for count in range(1, global_batch + 1) if global_batch % (count * batch) == 0
    ]
    return " or ".join(filter(None, [", ".join(valid_sizes[:-1]), *valid_sizes[-1:]]))


def report_fitting_sizes(
    initial_layout: BatchLayout, batch: int | None, is_fixed: bool, fits: Callable[[int, int], bool]
) -> None:
    """Tells the leader the process counts that keep the global batch, and that `fits` accepts with their
    accumulation steps.
    """
    initial_size = initial_layout["processes"]
    sizes = [initial_size]
    if not is_fixed and batch and initial_layout["batch"]:
        global_batch = initial_size * initial_layout["batch"] * initial_layout["accumulation"]
        batches = 0 if global_batch % batch else global_batch // batch
        divisors = (it for it in range(1, batches + 1) if batches % it == 0)
        sizes = [it for it in divisors if it == initial_size or fits(it, batches // it)]

    # If this size does not fit, the report must reach the leader before any rank exits.
    if rank() == 0 or peers.size() not in sizes:
        worker.report_fitting_sizes(sizes, initial_size)


def log_supported_world_sizes(initial_layout: BatchLayout, fixed_size_reason: str | None) -> None:
    """Logs, on the first run, the process counts with which training can resume."""
    # A command that cannot have more than one process lacks this variable.
    if "TORCHELASTIC_RUN_ID" not in os.environ:
        return

    if fixed_size_reason or initial_layout["batch"] is None:
        reason = fixed_size_reason or NO_BATCH_SIZE_REASON
        tell(
            f"--recover can continue only on {processes(initial_layout['processes'])}, because {reason}"
        )
    else:
        global_batch = (
            initial_layout["processes"] * initial_layout["batch"] * initial_layout["accumulation"]
        )
        tell(
            f"--recover can keep the global batch of {global_batch} if the number of processes is "
            f"{_format_valid_world_sizes(global_batch, initial_layout['batch'])}; the command runs on no other number"
        )


def compute_accumulation_steps(
    initial_layout: BatchLayout, world_size: int, batch: int | None, configured_steps: int
) -> int:
    """Returns the accumulation steps that give `world_size` processes the initial global batch size.

    Exits with an error if there is no such number.
    """
    if initial_layout["batch"] is None or batch is None:
        require_same_layout(initial_layout, world_size, batch, NO_BATCH_SIZE_REASON)
        return configured_steps

    global_batch = (
        initial_layout["processes"] * initial_layout["batch"] * initial_layout["accumulation"]
    )
    steps, remainder = divmod(global_batch, world_size * batch)
    if remainder:
        sizes = _format_valid_world_sizes(global_batch, batch)
        advice = f"set --ranks to {sizes}" if sizes else f"use batches of {initial_layout['batch']}"
        exit_with_error(
            f"the global batch of {global_batch} cannot be kept on {processes(world_size)} with batches of {batch}; {advice}"
        )

    if steps != configured_steps:
        tell(
            f"--recover keeps the global batch of {global_batch} on {processes(world_size)}: "
            f"gradient accumulation is {steps} instead of {configured_steps}"
        )
    return steps


def require_same_layout(
    initial_layout: BatchLayout, world_size: int, batch: int | None, reason: str
) -> None:
    """Exits with an error if the process count or batch size differs from the first run's."""
    if world_size != initial_layout["processes"]:
        exit_with_error(
            f"training began on {processes(initial_layout['processes'])} and cannot continue on {world_size}, because {reason}; "
            f"set --ranks to {initial_layout['processes']}"
        )
    if batch != initial_layout["batch"]:
        exit_with_error(
            f"training began with batches of {initial_layout['batch']} and cannot continue with {batch}, because {reason}; "
            "restore the batch size"
        )


def require_same_epoch_length(
    initial_layout: BatchLayout, world_size: int, steps_per_epoch: int | None
) -> None:
    """Exits with an error if the epoch length changed, which would invalidate the data position and the schedule."""
    if steps_per_epoch != initial_layout["steps_per_epoch"]:
        exit_with_error(
            f"an epoch has {steps_per_epoch} steps on {processes(world_size)}, but had {initial_layout['steps_per_epoch']} on "
            f"{initial_layout['processes']}; continue with the same data and the same number of processes"
        )
