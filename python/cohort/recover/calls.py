"""Finds the folder of a call of `train` or `fit`.

The order of the calls is not enough: after a restart, a program may leave out a stage or try other hyperparameters.
So each checkpoint has a recipe, and a folder serves only one call in each start, also among the programs of a shell script.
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

from .folder import Checkpoint, Folder, Position, root
from .hooks import refuse, tell
from .order import parts

#: Checksums of what a call trains, by the names that warnings use.
Recipe = dict[str, int]
MODEL, HYPERPARAMETERS = "model", "hyperparameters"

#: The notes of `take`, in case their file cannot be written.
_notes: list[str] = []


def start_id() -> str:
    names = ("COHORT_GENERATION", "TORCHELASTIC_RESTART_COUNT")
    return "g" + ".".join(os.environ.get(name, "0") for name in names)


def start() -> str:
    return f"{os.environ.get('COHORT_JOB')} {start_id()}"


def recipe(
    model: int, hyperparameters: object, settings: object, data: Iterable[Any], output: object
) -> Recipe:
    words = [os.path.basename(sys.argv[0]), *sys.argv[1:]]
    found = {
        HYPERPARAMETERS: hyperparameters,
        "arguments": _portable([it for it in words if not re.match("--local[_-]rank", it)]),
        "settings": settings,
        "data": [_traits(part) for part in parts(data) if _is_data(part)],
        "output folder": _portable(output),
    }
    return {MODEL: model} | {name: zlib.crc32(ascii(it).encode()) for name, it in found.items()}


def _portable(paths: object) -> str:
    """Without what differs between hosts and starts: the cluster's folders, temporary ones, and times."""
    text = str(paths)
    folders = [it for name, it in os.environ.items() if name.startswith("CLUSTER_") and "/" in it]
    with suppress(OSError):
        folders.append(os.getcwd().rstrip("/"))
    for folder in sorted(folders, key=len, reverse=True):
        text = text.replace(folder, "")
    return re.sub(
        r"/tmp\w{8}\b|20\d\d([-_]?\d\d){2}([-_T ]?\d\d([-_:]?\d\d){1,2})?|\d{10}", "", text
    )


def _is_data(part: Any) -> bool:
    return isinstance(part, (Dataset, list)) or hasattr(part, "indices") or _is_arrow(part)


def _is_arrow(part: Any) -> bool:
    return type(part).__module__.startswith("datasets.")


def _traits(data: Any) -> object:
    """What tells the folds of a data set apart. It loads no sample, because that may draw random numbers."""
    traits: list[object] = []
    with suppress(Exception):
        traits.append(len(data))
    with suppress(Exception):
        # The fingerprint of Hugging Face's data sets is random if a function cannot be hashed.
        indices = data._indices.column(0).to_numpy() if _is_arrow(data) else data.indices
        traits.append(zlib.crc32(torch.tensor(indices).numpy().tobytes()))
    with suppress(Exception):
        rows = (it[:: max(1, len(it) // 64)] for it in data.tensors)
        traits.append([it.reshape(len(it), -1)[:, :16].tolist() for it in rows])
    return traits


@contextmanager
def _taken(top: Path) -> Iterator[set[int]]:
    """The folders that calls of this start have used. What is added to the set is noted.

    The notes are not among the checkpoints, where a change would count as progress.
    """
    key = f"{zlib.crc32(os.fsencode(f'{top} {start()}'))}:"
    with ExitStack() as files:
        file, notes = None, list(_notes)
        with suppress(KeyError, OSError):
            file = files.enter_context(open(f"{os.environ['CLUSTER_METRICS_FILE']}.calls", "a+"))
            fcntl.flock(file, fcntl.LOCK_EX)
            file.seek(0)
            notes += file.read().split()
        before = {int(note.removeprefix(key)) for note in notes if note.startswith(key)}
        taken = set(before)
        yield taken
        for call in taken - before:
            _notes.append(f"{key}{call}")
            if file:
                file.write(f"{key}{call}\n")


def _checkpoints(top: Path) -> dict[int, Checkpoint]:
    calls = sorted(int(it.name) for it in top.glob("*") if it.name.isdecimal())
    return {call: found for call in calls if (found := Folder(top, call).newest())}


def next_checkpoint() -> Checkpoint | None:
    """One that a later call of this start may find."""
    if (top := root()) is None:
        return None
    with _taken(top) as taken:
        return next((it for call, it in _checkpoints(top).items() if call not in taken), None)


def take(top: Path, call: int) -> None:
    with _taken(top) as taken:
        taken.add(call)


def choose(top: Path, own: Recipe, size: int) -> tuple[int, int]:
    """Takes a folder. Returns its number, and how many calls have come before in this start."""
    with _taken(top) as taken:
        known = {call: it.position for call, it in _checkpoints(top).items()}
        taken |= {call for call, it in known.items() if it["start"] == start()}
        free = {call: it for call, it in known.items() if call not in taken}
        turn = len(taken)
        call = _match(top, free, own, turn, size) or max([0, *known, *taken]) + 1
        taken.add(call)
    return call, turn


def _match(top: Path, free: dict[int, Position], own: Recipe, turn: int, size: int) -> int | None:
    for call, position in free.items():
        if position["recipe"] == own:
            return call
    # The last call that had this place in the program.
    call = max((call for call, it in free.items() if it["turn"] == turn), default=0)
    if not call:
        return None
    position = free[call]
    changed = [name for name in own if position["recipe"].get(name) != own[name]]
    about = f"the checkpoint of step {position['step']} in {Folder(top, call).path}"
    differs = f"it differs from this call in its {' and '.join(changed)}"
    # A program may scale its learning rate by the number of processes.
    is_other = HYPERPARAMETERS in changed and position["processes"] == size
    if position["is_finished"] or is_other:
        tell(f"warning: --recover does not use {about}: {differs}")
        return None
    if MODEL in changed:
        refuse(
            f"{about} is of a model with other parameters; restore the model, or start a new command"
        )
    tell(f"warning: --recover uses {about}, although {differs}")
    return call
