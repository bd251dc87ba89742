"""Keeps the global batch when the number of processes changes."""

from __future__ import annotations

import os
from typing import TypedDict

from .hooks import refuse, tell

NO_BATCH = "its loader has no batch size"


class Shape(TypedDict):
    """How the first start has divided a step."""

    processes: int
    #: The samples of one process in one forward pass, if the loader tells.
    batch: int | None
    accumulation: int
    #: None for a stream.
    steps_per_epoch: int | None


def processes(count: int) -> str:
    return "1 process" if count == 1 else f"{count} processes"


def _sizes(total: int, batch: int) -> str:
    fitting = [str(count) for count in range(1, total + 1) if total % (count * batch) == 0]
    return " or ".join(filter(None, [", ".join(fitting[:-1]), *fitting[-1:]]))


def announce(first: Shape, obstacle: str | None) -> None:
    """Says at the first start which sizes a later one would refuse."""
    # A command that cannot have more than one process lacks this variable.
    if "TORCHELASTIC_RUN_ID" not in os.environ:
        return
    if obstacle or first["batch"] is None:
        reason = obstacle or NO_BATCH
        tell(f"--recover can continue only on {processes(first['processes'])}, because {reason}")
    else:
        total = first["processes"] * first["batch"] * first["accumulation"]
        tell(
            f"--recover can keep the global batch of {total} if the number of processes is "
            f"{_sizes(total, first['batch'])}; any other number ends the command"
        )


def accumulation(first: Shape, size: int, batch: int | None, given: int) -> int:
    """The accumulation that gives `size` processes the global batch of the first start. Refuses if there is none."""
    if first["batch"] is None or batch is None:
        require_same(first, size, batch, NO_BATCH)
        return given
    total = first["processes"] * first["batch"] * first["accumulation"]
    steps, rest = divmod(total, size * batch)
    if rest:
        sizes = _sizes(total, batch)
        advice = f"set --ranks to {sizes}" if sizes else f"use batches of {first['batch']}"
        refuse(
            f"the global batch of {total} cannot be kept on {processes(size)} with batches of {batch}; {advice}"
        )
    if steps != given:
        tell(
            f"--recover keeps the global batch of {total} on {processes(size)}: "
            f"the accumulation is {steps} instead of {given}"
        )
    return steps


def require_same(first: Shape, size: int, batch: int | None, reason: str) -> None:
    """Refuses any other division of a step than the first one."""
    if size != first["processes"]:
        refuse(
            f"training began on {processes(first['processes'])} and cannot continue on {size}, because {reason}; "
            f"set --ranks to {first['processes']}"
        )
    if batch != first["batch"]:
        refuse(
            f"training began with batches of {first['batch']} and cannot continue with {batch}, because {reason}; "
            "restore the batch size"
        )


def require_steps(first: Shape, size: int, steps_per_epoch: int | None) -> None:
    """Refuses epochs of another length: the place in the data and the schedule would be wrong."""
    if steps_per_epoch != first["steps_per_epoch"]:
        refuse(
            f"an epoch has {steps_per_epoch} steps on {processes(size)}, but had {first['steps_per_epoch']} on "
            f"{first['processes']}; continue with the same data and the same number of processes"
        )
