"""Saves and loads unsharded checkpoints, where one rank holds the whole state."""

import os
import pickle
import re
import shutil
from collections.abc import Mapping
from pathlib import Path

import torch

from .transfer import (
    CheckpointClient,
    CheckpointError,
    TensorSlice,
    bytes_to_tensor,
    check_step,
    check_tensor,
    tensor_to_bytes,
)

__all__ = ["CheckpointError", "Checkpoints"]

EXTRA_KEY = "__extra__"
# The number of checkpoints retained in a local folder.
RETAINED_CHECKPOINTS = 3


def list_checkpoints(folder: Path, suffix: str = "") -> list[tuple[int, Path]]:
    """Returns (step, path) for each checkpoint in `folder`, oldest first."""
    pattern = re.compile(r"step-(\d{12,})" + re.escape(suffix))
    paths = folder.iterdir() if folder.is_dir() else ()
    return sorted(
        (int(match[1]), path) for path in paths if (match := pattern.fullmatch(path.name))
    )


def prune_checkpoints(checkpoints: list[tuple[int, Path]], newest: int) -> None:
    """Deletes all but the last few checkpoints up to step `newest`."""
    for path in [path for step, path in checkpoints if step <= newest][:-RETAINED_CHECKPOINTS]:
        if path.is_dir():
            # NFS cannot delete a checkpoint that the program still has open.
            shutil.rmtree(path, ignore_errors=True)
        else:
            path.unlink()


class Checkpoints:
    """Saves through the worker in a cluster. Outside a cluster, saves to `folder`, or nowhere if that is None."""

    def __init__(self, folder: str | os.PathLike[str] | None = None) -> None:
        self._folder = None if folder is None else Path(folder).absolute()
        self._worker = CheckpointClient.connect()

    def reserve(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Allocates a buffer for `tensors` in the background, so that the first save is fast."""
        if self._worker:
            self._worker.prepare(sum(piece.size for piece in _describe_tensors(tensors)))

    def save(
        self,
        step: int,
        tensors: Mapping[str, torch.Tensor],
        extra: bytes,
        metrics: Mapping[str, float] = {},
        *,
        wait: bool = False,
    ) -> bool:
        """Saves the whole state from one rank, returning as soon as the tensors are copied.

        Returns False if the save was skipped because earlier checkpoints are still uploading. With `wait`, the save
        is never skipped, and the checkpoint is in the store when this returns.
        """
        check_step(step)
        state = {**tensors, EXTRA_KEY: bytes_to_tensor(extra)}
        pieces = _describe_tensors(state)

        if self._worker:
            values = iter(state.values())
            return self._worker.save(step, pieces, values, metrics, block=wait, last=wait)
        if self._folder:
            save_to_folder(self._folder, step, state)
        return True

    def load(self) -> tuple[int, dict[str, torch.Tensor], bytes] | None:
        """Returns the step, CPU tensors and `extra` bytes of the latest checkpoint, or None."""
        if self._worker:
            checkpoint = _load_from_worker(self._worker)
        else:
            checkpoint = _load_from_folder(self._folder) if self._folder else None
        if checkpoint is None:
            return None

        step, tensors = checkpoint
        if EXTRA_KEY not in tensors:
            raise CheckpointError(
                f"the checkpoint of step {step} was not saved by cohort.torch.Run; "
                "load it with cohort.torch.StorageReader, or start a new run"
            )
        extra = tensor_to_bytes(tensors.pop(EXTRA_KEY))
        return step, tensors, extra

    def close(self) -> None:
        """Frees the memory. The worker still uploads what was saved."""
        if self._worker:
            self._worker.close()


def _describe_tensors(tensors: Mapping[str, torch.Tensor]) -> list[TensorSlice]:
    for name, tensor in tensors.items():
        check_tensor(name, tensor)
    return [TensorSlice.whole(name, tensor.dtype, tensor.shape) for name, tensor in tensors.items()]


def _load_from_worker(worker: CheckpointClient) -> tuple[int, dict[str, torch.Tensor]] | None:
    checkpoint = worker.open()
    if checkpoint is None:
        return None

    step, pieces = checkpoint
    worker.require(sum(piece.size for piece in pieces))
    views = worker.read(pieces)
    return step, {piece.name: next(views).clone() for piece in pieces}


def save_to_folder(folder: Path, step: int, state: Mapping[str, torch.Tensor]) -> None:
    temp_path = folder / ".unfinished.pt"
    try:
        folder.mkdir(parents=True, exist_ok=True)
        with temp_path.open("wb") as file:
            torch.save({name: tensor.detach() for name, tensor in state.items()}, file)
            file.flush()
            os.fsync(file.fileno())
        temp_path.replace(folder / f"step-{step:012}.pt")
        prune_checkpoints(list_checkpoints(folder, ".pt"), step)
    except (OSError, RuntimeError) as error:
        # PyTorch masks a disk-full error with one about a file position.
        cause = error.__context__ or error
        raise CheckpointError(f"cannot save a checkpoint in {folder}: {cause}") from None


def _load_from_folder(folder: Path) -> tuple[int, dict[str, torch.Tensor]] | None:
    checkpoints = list_checkpoints(folder, ".pt")
    if not checkpoints:
        if any(folder.glob("shard-*-of-*")):
            raise CheckpointError(
                f"the checkpoints in {folder} are from replica groups; restore group_size, or use another folder"
            )
        return None

    step, path = checkpoints[-1]
    return step, load_file(path)


def load_file(path: Path) -> dict[str, torch.Tensor]:
    try:
        return dict(torch.load(path, map_location="cpu", weights_only=True))
    except (OSError, RuntimeError, EOFError, pickle.UnpicklingError) as error:
        problem = str(error).partition("\n")[0].partition(". ")[0] or "it is empty"
        raise CheckpointError(
            f"cannot read the checkpoint {path}: {problem}; delete it to use the previous checkpoint"
        ) from None
