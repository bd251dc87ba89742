"""Chooses the checkpoint folder for a call to `train` or `fit`.

Call order is not enough: after a restart, a script may skip a stage or try other hyperparameters. So each
checkpoint has a recipe, a set of checksums that describe the call. Within one attempt of the job, only one call can
claim a folder, even across the processes of a shell script.
"""

from __future__ import annotations

import fcntl
import os
import re
import sys
import zlib
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
from torch.utils.data import Dataset

from .folder import Checkpoint, CheckpointFolder, TrainingPosition, root
from .hooks import exit_with_error, refuse_inexact_resume, tell
from .order import parts

# Checksums of a call's model, data and settings, keyed by the names that appear in warnings.
Recipe = dict[str, int]
MODEL = "model"
DATA = "data"
HYPERPARAMETERS = "hyperparameters"

# This process's folder claims, in case the claims file cannot be written.
_local_claims: list[str] = []


def attempt_id() -> str:
    names = ("COHORT_GENERATION", "TORCHELASTIC_RESTART_COUNT")
    return "g" + ".".join(os.environ.get(name, "0") for name in names)


def start() -> str:
    return f"{os.environ.get('COHORT_JOB')} {attempt_id()}"


def recipe(
    model: int, hyperparameters: object, settings: object, data: Iterable[Any], output: object
) -> Recipe:
    argv = [os.path.basename(sys.argv[0]), *sys.argv[1:]]
    components = {
        HYPERPARAMETERS: hyperparameters,
        "arguments": _strip_volatile_parts(
            [it for it in argv if not re.match("--local[_-]rank", it)]
        ),
        "settings": settings,
        DATA: [_dataset_signature(part) for part in parts(data) if _is_dataset(part)],
        "output folder": _strip_volatile_parts(output),
    }
    return {MODEL: model} | {
        name: zlib.crc32(ascii(it).encode()) for name, it in components.items()
    }


def _strip_volatile_parts(paths: object) -> str:
    """Removes the parts that vary between hosts and attempts: cluster folders, temporary folders and timestamps."""
    text = str(paths)
    folders = [it for name, it in os.environ.items() if name.startswith("CLUSTER_") and "/" in it]
    with suppress(OSError):
        folders.append(os.getcwd().rstrip("/"))
    for folder in sorted(folders, key=len, reverse=True):
        text = text.replace(folder, "")
    return re.sub(
        r"/tmp\w{8}\b|20\d\d([-_]?\d\d){2}([-_T ]?\d\d([-_:]?\d\d){1,2})?|\d{10}", "", text
    )


def _is_dataset(part: object) -> bool:
    return isinstance(part, (Dataset, list)) or hasattr(part, "indices") or _is_arrow(part)


def _is_arrow(part: object) -> bool:
    return type(part).__module__.startswith("datasets.")


def _dataset_signature(data: Any) -> object:
    """Returns properties that distinguish the folds of a dataset.

    No sample is loaded, because loading may consume random numbers.
    """
    signature: list[object] = []
    with suppress(Exception):
        signature.append(len(data))
    with suppress(Exception):
        # Hugging Face's dataset fingerprint is unusable: it is random if a function cannot be hashed.
        indices = data._indices.column(0).to_numpy() if _is_arrow(data) else data.indices
        signature.append(zlib.crc32(torch.tensor(indices).numpy().tobytes()))
    with suppress(Exception):
        rows = (it[:: max(1, len(it) // 64)] for it in data.tensors)
        signature.append([it.reshape(len(it), -1)[:, :16].tolist() for it in rows])
    return signature


@contextmanager
def _claimed_folders(root_dir: Path) -> Iterator[set[int]]:
    """Yields the set of folders claimed in this attempt, and records any additions to it.

    Claims are stored outside the checkpoint folder, where a change would count as progress.
    """
    key = f"{zlib.crc32(os.fsencode(f'{root_dir} {start()}'))}:"
    with ExitStack() as stack:
        file = None
        claims = list(_local_claims)
        with suppress(KeyError, OSError):
            file = stack.enter_context(open(f"{os.environ['CLUSTER_METRICS_FILE']}.calls", "a+"))
            fcntl.flock(file, fcntl.LOCK_EX)
            file.seek(0)
            claims += file.read().split()

        already_claimed = {
            int(claim.removeprefix(key)) for claim in claims if claim.startswith(key)
        }
        claimed_calls = set(already_claimed)
        yield claimed_calls

        for call in claimed_calls - already_claimed:
            _local_claims.append(f"{key}{call}")
            if file:
                file.write(f"{key}{call}\n")


def _newest_checkpoints(root_dir: Path) -> dict[int, Checkpoint]:
    calls = sorted(int(it.name) for it in root_dir.glob("*") if it.name.isdecimal())
    return {
        call: checkpoint
        for call in calls
        if (checkpoint := CheckpointFolder(root_dir, call).newest())
    }


def next_checkpoint() -> Checkpoint | None:
    """Returns an unclaimed checkpoint that a later call in this attempt may resume from."""
    if (root_dir := root()) is None:
        return None
    with _claimed_folders(root_dir) as claimed_calls:
        return next(
            (it for call, it in _newest_checkpoints(root_dir).items() if call not in claimed_calls),
            None,
        )


def claim_folder(root_dir: Path, call: int) -> None:
    with _claimed_folders(root_dir) as claimed_calls:
        claimed_calls.add(call)


def choose(root_dir: Path, current_recipe: Recipe, world_size: int) -> tuple[int, int]:
    """Claims a folder. Returns its number, and the number of earlier calls in this attempt."""
    with _claimed_folders(root_dir) as claimed_calls:
        positions = {call: it.position for call, it in _newest_checkpoints(root_dir).items()}
        claimed_calls |= {call for call, it in positions.items() if it["start"] == start()}
        unclaimed = {call: it for call, it in positions.items() if call not in claimed_calls}
        call_order = len(claimed_calls)
        call = (
            _find_matching_call(root_dir, unclaimed, current_recipe, call_order, world_size)
            or max([0, *positions, *claimed_calls]) + 1
        )
        claimed_calls.add(call)
    return call, call_order


def _find_matching_call(
    root_dir: Path,
    unclaimed: dict[int, TrainingPosition],
    current_recipe: Recipe,
    call_order: int,
    world_size: int,
) -> int | None:
    for call, position in unclaimed.items():
        if position["recipe"] == current_recipe:
            return call

    # Fall back to the latest call at the same position in the script's call order.
    call = max((call for call, it in unclaimed.items() if it["turn"] == call_order), default=0)
    if not call:
        return None

    position = unclaimed[call]
    changed_components = [
        name for name in current_recipe if position["recipe"].get(name) != current_recipe[name]
    ]
    checkpoint_text = (
        f"the checkpoint of step {position['step']} in {CheckpointFolder(root_dir, call).path}"
    )
    difference_text = f"it differs from this call in its {' and '.join(changed_components)}"

    # Changed hyperparameters indicate a different run only at the same world size, because a script may scale its
    # learning rate by the number of processes.
    is_different_run = HYPERPARAMETERS in changed_components and position["processes"] == world_size
    if position["is_finished"] or is_different_run:
        tell(f"warning: --recover does not use {checkpoint_text}: {difference_text}")
        return None
    if MODEL in changed_components:
        exit_with_error(
            f"{checkpoint_text} is from a model with different parameters; restore the model, or start a new command"
        )
    if DATA in changed_components:
        refuse_inexact_resume(
            f"{checkpoint_text} was trained on other data, which may include this call's validation samples; "
            "restore the data, or seed each random split and start a new command"
        )
    tell(f"warning: --recover uses {checkpoint_text}, although {difference_text}")
    return call
