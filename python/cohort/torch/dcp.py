"""Storage for `torch.distributed.checkpoint`: the cluster's store, or a folder outside a cluster."""

import collections
import dataclasses
import functools
import io
import os
import re
import secrets
import sys
import threading
from collections.abc import Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple

import torch
from torch.distributed import checkpoint as dcp
from torch.distributed.checkpoint.metadata import MetadataIndex
from torch.distributed.checkpoint.planner import LoadItemType
from torch.distributed.checkpoint.storage import WriteResult

from . import channel
from .staging import delete_old, saved_in
from .transfer import CheckpointError, Piece, Worker, bytes_of, check_step, check_tensor, tensor_of

__all__ = ["StorageReader", "StorageWriter"]

# A value that is no tensor is stored as a tensor of bytes, with this before its name.
BYTES = "__bytes__."

# What PyTorch's planner says about a checkpoint of another model, and the same in our words.
OTHER_MODEL = {
    r"Missing key in checkpoint state_dict: (.*)\.": "it has no `{0}`",
    r"Size mismatch between saved torch.Size\((.*)\) and current: torch.Size\((.*)\) for (.*)": (
        "`{2}` has the shape {0} there and {1} here"
    ),
}

_saving = threading.Lock()
# How often a writer has begun each step. The state may have changed between two attempts.
_attempts: collections.Counter[tuple[str, int]] = collections.Counter()


class _Shard(NamedTuple):
    """One rank's place in a checkpoint. Only shards with the same `writer` belong together."""

    shard: int
    shards: int
    writer: str


@functools.cache
def _worker_of(pid: int) -> Worker | None:
    """All writers of a process share one connection, and so its buffers."""
    return Worker.connect()


@functools.cache
def _writer_of(pid: int) -> str:
    """The same for all saves of a process, because a planner may reuse its plans."""
    return secrets.token_hex(8)


def _one_line(error: BaseException) -> str | None:
    """None if it is no known mistake. PyTorch wraps every error in the tracebacks of all ranks."""
    if isinstance(error, CheckpointError):
        return str(error)
    for cause, _ in error.failures.values() if isinstance(error, dcp.CheckpointException) else ():
        if isinstance(cause, CheckpointError):
            return str(cause)
        for pattern, text in OTHER_MODEL.items():
            if found := re.fullmatch(pattern, str(cause)):
                return (
                    f"the checkpoint is of another model: {text.format(*found.groups())}; "
                    "restore the script, or start a new run"
                )
    return None


@functools.cache
def _explain_errors() -> None:
    """If the program does not catch such an error, it ends with one line."""
    show = sys.excepthook

    def excepthook(
        kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        if line := _one_line(error):
            print(f"error: {line}", file=sys.stderr, flush=True)
        else:
            show(kind, error, trace)

    sys.excepthook = excepthook


def _left_out(metadata: dcp.Metadata, plans: list[dcp.LoadPlan]) -> list[str]:
    """The tensors that no rank loads, of those top-level keys of which something is loaded."""
    loaded = {item.storage_index.fqn for plan in plans for item in plan.items}
    keys = {name.partition(".")[0] for name in loaded}
    return [
        name
        for name, about in metadata.state_dict_metadata.items()
        if name not in loaded and name.partition(".")[0] in keys
        if isinstance(about, dcp.TensorStorageMetadata) and about.size.numel()
    ]


def _complete(folder: Path) -> list[tuple[int, Path]]:
    return [(step, path) for step, path in saved_in(folder) if (path / ".metadata").exists()]


def _done(value: Any) -> "torch.futures.Future[Any]":
    future: torch.futures.Future[Any] = torch.futures.Future()
    future.set_result(value)
    return future


def _refuse_id(checkpoint_id: object) -> None:
    if checkpoint_id is not None:
        raise CheckpointError(
            f"found checkpoint_id={checkpoint_id!r}, but Cohort names checkpoints by their step; "
            "leave it out"
        )


class StorageWriter(dcp.StorageWriter):  # type: ignore[misc, unused-ignore]
    """Saves the checkpoint of one step: `dcp.save(state, storage_writer=StorageWriter(step))`.

    In a cluster, each rank copies its shard to shared memory, and its worker uploads it. With
    `wait`, `dcp.save` returns only when the checkpoint is in the store. `metrics` are for
    `--keep-best`. Outside a cluster, it writes PyTorch's own files below `folder`.
    """

    def __init__(
        self,
        step: int,
        folder: str | os.PathLike[str] = "checkpoints",
        *,
        metrics: Mapping[str, float] | None = None,
        wait: bool = False,
    ) -> None:
        _explain_errors()
        check_step(step)
        self.step = step
        self._folder = Path(folder).absolute()
        self._metrics = {name: float(value) for name, value in (metrics or {}).items()}
        self._wait = wait
        self._files = None
        if not os.environ.get(channel.VARIABLE):
            self._files = dcp.FileSystemWriter(self._folder / f"step-{step:012}")

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        _refuse_id(checkpoint_id)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return False

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        if not kwargs.get("use_collectives", True):
            raise CheckpointError("use_collectives=False is not supported; leave it out")
        if self._files:
            self._files.set_up_storage_writer(is_coordinator, *args, **kwargs)

    def prepare_local_plan(self, plan: dcp.SavePlan) -> dcp.SavePlan:
        return self._files.prepare_local_plan(plan) if self._files else plan

    def prepare_global_plan(self, plans: list[dcp.SavePlan]) -> list[dcp.SavePlan]:
        if self._files:
            return list(self._files.prepare_global_plan(plans))
        writer = _writer_of(os.getpid())
        return [
            dataclasses.replace(plan, storage_data=_Shard(rank, len(plans), writer))
            for rank, plan in enumerate(plans)
        ]

    def write_data(
        self, plan: dcp.SavePlan, planner: dcp.SavePlanner
    ) -> "torch.futures.Future[list[WriteResult]]":
        if self._files:
            attempt, results = 0, self._files.write_data(plan, planner).wait()
        else:
            attempt, results = self._hand_over(plan, planner), []
        # A planner may reuse its plans, so only the results can tell `finish` the step.
        return _done([WriteResult(MetadataIndex(""), 0, (self.step, attempt)), *results])

    def _hand_over(self, plan: dcp.SavePlan, planner: dcp.SavePlanner) -> int:
        """Copies this rank's shard for its worker. Returns the number of the attempt at this step."""
        shard, shards, writer = plan.storage_data
        _attempts[writer, self.step] += 1
        attempt = _attempts[writer, self.step]
        pieces, tensors = [], []
        for item in plan.items:
            name, data, about = item.index.fqn, planner.resolve_data(item), item.tensor_data
            if isinstance(data, io.BytesIO):
                data = tensor_of(data.getvalue())
                piece = Piece.whole(BYTES + name, torch.uint8, data.shape)
            else:
                check_tensor(name, data)
                assert about is not None
                offset = tuple(about.chunk.offsets)
                piece = Piece(name, data.dtype, tuple(about.size), offset, tuple(data.shape))
            pieces.append(piece)
            tensors.append(data)
        with _saving:
            worker = _worker_of(os.getpid())
            assert worker is not None
            # No rank may skip its shard, so this waits for a free buffer.
            worker.save(
                self.step,
                pieces,
                iter(tensors),
                self._metrics,
                block=True,
                last=self._wait,
                shard=shard,
                shards=shards,
                writer=f"{writer} {attempt}",
            )
        return attempt

    def finish(self, metadata: dcp.Metadata, results: list[list[WriteResult]]) -> None:
        saved = {own[0].storage_data for own in results}
        if len(steps := sorted({step for step, _ in saved})) > 1:
            raise CheckpointError(f"the ranks save the steps {steps}, expected the same on all")
        if len(saved) > 1:
            raise CheckpointError(
                f"only some ranks have saved step {self.step} before; use each step once"
            )
        # In a cluster, the worker that uploads the last shard completes the checkpoint.
        if self._files:
            self._files.finish(metadata, [own[1:] for own in results])
            delete_old(_complete(self._folder), self.step)


class StorageReader(dcp.StorageReader):  # type: ignore[misc, unused-ignore]
    """Loads the last checkpoint, on any number of ranks: `dcp.load(state, storage_reader=reader)`.

    `step` is that of the checkpoint, or None if there is none. Outside a cluster, it reads what
    `StorageWriter` has written below `folder`.
    """

    def __init__(self, folder: str | os.PathLike[str] = "checkpoints") -> None:
        _explain_errors()
        self.step: int | None = None
        self._metadata = dcp.Metadata({})
        self._pieces: dict[str, Piece] = {}
        self._files = None
        self._worker = Worker.connect()
        if self._worker:
            self.step, pieces = self._worker.open() or (None, [])
            self._pieces = {piece.name: piece for piece in pieces}
        elif saved := _complete(Path(folder)):
            self.step, path = saved[-1]
            self._files = dcp.FileSystemReader(path)

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        _refuse_id(checkpoint_id)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return False

    def read_metadata(self) -> dcp.Metadata:  # type: ignore[override, unused-ignore]
        if self.step is None:
            raise CheckpointError("there is no checkpoint; load only if `reader.step` is not None")
        if self._files:
            return self._files.read_metadata()
        described: dict[str, dcp.TensorStorageMetadata | dcp.BytesStorageMetadata] = {}
        for name, piece in self._pieces.items():
            if name.startswith(BYTES):
                described[name.removeprefix(BYTES)] = dcp.BytesStorageMetadata()
                continue
            # The worker reads any part of a tensor, whichever ranks have saved it.
            size = torch.Size(piece.shape)
            chunk = dcp.ChunkStorageMetadata(torch.Size(piece.offset), size)
            properties = dcp.metadata.TensorProperties(dtype=piece.dtype)
            described[name] = dcp.TensorStorageMetadata(properties, size, [chunk])
        return dcp.Metadata(described)

    def set_up_storage_reader(
        self, metadata: dcp.Metadata, is_coordinator: bool, *args: Any, **kwargs: Any
    ) -> None:
        self._metadata = metadata
        if self._files:
            self._files.set_up_storage_reader(metadata, is_coordinator, *args, **kwargs)

    def prepare_local_plan(self, plan: dcp.LoadPlan) -> dcp.LoadPlan:
        return dataclasses.replace(plan, storage_data=self.step)

    def prepare_global_plan(self, plans: list[dcp.LoadPlan]) -> list[dcp.LoadPlan]:
        steps = sorted({plan.storage_data for plan in plans})
        if len(steps) > 1:
            raise CheckpointError(
                f"the ranks have found checkpoints of the steps {steps}, expected the same on "
                "all; save with wait=True before loading in the same run"
            )
        # PyTorch accepts a model with fewer layers, and an optimizer that has no moments yet.
        if names := _left_out(self._metadata, plans):
            print(
                f"warning: the checkpoint of step {self.step} has tensors that are not loaded, "
                f"because the state lacks them: `{names[0]}`, {len(names)} in all",
                file=sys.stderr,
                flush=True,
            )
        return plans

    def read_data(
        self, plan: dcp.LoadPlan, planner: dcp.LoadPlanner
    ) -> "torch.futures.Future[None]":
        if self._files:
            return self._files.read_data(plan, planner)
        assert self._worker is not None
        pieces = []
        for item in plan.items:
            if item.type == LoadItemType.BYTE_IO:
                pieces.append(self._pieces[BYTES + item.storage_index.fqn])
            else:
                offset, length = tuple(item.storage_offsets), tuple(item.lengths)
                whole = self._pieces[item.storage_index.fqn]
                pieces.append(whole._replace(offset=offset, length=length))
        for item, saved in zip(plan.items, self._worker.read(pieces), strict=True):
            if item.type == LoadItemType.BYTE_IO:
                planner.load_bytes(item, io.BytesIO(bytes_of(saved)))
            else:
                target = planner.resolve_tensor(item).detach()
                target.copy_(saved)
                planner.commit_tensor(item, target)
        return _done(None)
