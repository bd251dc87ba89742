"""Checkpoints of a state that one rank holds completely."""

import os
import pickle
import re
import shutil
from collections.abc import Mapping
from pathlib import Path

import torch

from .transfer import CheckpointError, Piece, Worker, bytes_of, check_step, check_tensor, tensor_of

__all__ = ["CheckpointError", "Checkpoints"]

EXTRA = "__extra__"
# So many checkpoints stay in a folder.
KEPT = 3


def saved_in(folder: Path, suffix: str = "") -> list[tuple[int, Path]]:
    """The checkpoints in a folder with their steps, oldest first."""
    pattern = re.compile(r"step-(\d{12,})" + re.escape(suffix))
    paths = folder.iterdir() if folder.is_dir() else ()
    return sorted((int(it[1]), path) for path in paths if (it := pattern.fullmatch(path.name)))


def delete_old(saved: list[tuple[int, Path]], newest: int) -> None:
    """Deletes the checkpoints that `newest` and those just before it replace."""
    for path in [path for step, path in saved if step <= newest][:-KEPT]:
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


class Checkpoints:
    """Saves through the worker in a cluster, and to `folder` outside (None: not at all)."""

    def __init__(self, folder: str | os.PathLike[str] | None = None) -> None:
        self._folder = None if folder is None else Path(folder).absolute()
        self._worker = Worker.connect()

    def reserve(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Prepares the memory for such a state in the background, so the first save is quick."""
        if self._worker:
            self._worker.prepare(sum(piece.size for piece in _pieces(tensors)))

    def save(
        self,
        step: int,
        tensors: Mapping[str, torch.Tensor],
        extra: bytes,
        metrics: Mapping[str, float] = {},
        *,
        wait: bool = False,
    ) -> bool:
        """Saves the whole state. One rank calls it, and it returns after the copy.

        False if it is skipped, because the earlier ones are still being uploaded. With `wait` it
        is never skipped, and is in the store when this returns.
        """
        check_step(step)
        state = {**tensors, EXTRA: tensor_of(extra)}
        pieces = _pieces(state)
        if self._worker:
            values = iter(state.values())
            return self._worker.save(step, pieces, values, metrics, block=wait, last=wait)
        if self._folder:
            _write(self._folder, step, state)
        return True

    def load(self) -> tuple[int, dict[str, torch.Tensor], bytes] | None:
        """The step, the tensors (on the CPU) and `extra` of the last checkpoint, if there is one."""
        if self._worker:
            found = _fetch(self._worker)
        else:
            found = _read(self._folder) if self._folder else None
        if found is None:
            return None
        step, tensors = found
        if EXTRA not in tensors:
            raise CheckpointError(
                f"the checkpoint of step {step} was not saved by cohort.torch.Run; "
                "load it with cohort.torch.StorageReader, or start a new run"
            )
        extra = bytes_of(tensors.pop(EXTRA))
        return step, tensors, extra

    def close(self) -> None:
        """Frees the memory. The worker still uploads what was saved."""
        if self._worker:
            self._worker.close()


def _pieces(tensors: Mapping[str, torch.Tensor]) -> list[Piece]:
    for name, tensor in tensors.items():
        check_tensor(name, tensor)
    return [Piece.whole(name, tensor.dtype, tensor.shape) for name, tensor in tensors.items()]


def _fetch(worker: Worker) -> tuple[int, dict[str, torch.Tensor]] | None:
    found = worker.open()
    if found is None:
        return None
    step, pieces = found
    worker.require(sum(piece.size for piece in pieces))
    views = worker.read(pieces)
    return step, {piece.name: next(views).clone() for piece in pieces}


def _write(folder: Path, step: int, state: Mapping[str, torch.Tensor]) -> None:
    unfinished = folder / ".unfinished.pt"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with unfinished.open("wb") as file:
            torch.save({name: tensor.detach() for name, tensor in state.items()}, file)
            file.flush()
            os.fsync(file.fileno())
        unfinished.replace(folder / f"step-{step:012}.pt")
        delete_old(saved_in(folder, ".pt"), step)
    except (OSError, RuntimeError) as error:
        # PyTorch replaces the error of a full disk with one about a position in the file.
        cause = error.__context__ or error
        raise CheckpointError(f"cannot save a checkpoint in {folder}: {cause}") from None


def _read(folder: Path) -> tuple[int, dict[str, torch.Tensor]] | None:
    saved = saved_in(folder, ".pt")
    if not saved:
        return None
    step, path = saved[-1]
    try:
        return step, torch.load(path, map_location="cpu", weights_only=True)
    except (OSError, RuntimeError, EOFError, pickle.UnpicklingError) as error:
        problem = str(error).partition("\n")[0].partition(". ")[0] or "it is empty"
        raise CheckpointError(
            f"cannot read the checkpoint {path}: {problem}; delete it to use the one before"
        ) from None
