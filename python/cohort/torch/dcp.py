"""Storage for `torch.distributed.checkpoint`: the cluster's store, or a folder outside a cluster."""

import dataclasses
import functools
import io
import os
import secrets
import threading
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch.distributed import checkpoint as dcp
from torch.distributed.checkpoint.planner import LoadItemType
from torch.distributed.checkpoint.storage import WriteResult

from . import channel
from .staging import delete_old, saved_in
from .transfer import CheckpointError, Piece, Worker, bytes_of, check_step, check_tensor, tensor_of

__all__ = ["StorageReader", "StorageWriter"]

# A value that is no tensor is stored as a tensor of bytes, with this before its name.
BYTES = "__bytes__."

_saving = threading.Lock()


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
        if self._files:
            plan = self._files.prepare_local_plan(plan)
        return dataclasses.replace(plan, storage_data=(self.step, plan.storage_data))

    def prepare_global_plan(self, plans: list[dcp.SavePlan]) -> list[dcp.SavePlan]:
        # Plans that a planner has reused have no step.
        steps = sorted({plan.storage_data[0] for plan in plans if plan.storage_data})
        if len(steps) > 1:
            raise CheckpointError(f"the ranks save the steps {steps}, expected the same on all")
        if self._files:
            own = [plan.storage_data and plan.storage_data[1] for plan in plans]
            plans = [
                dataclasses.replace(it, storage_data=own[rank]) for rank, it in enumerate(plans)
            ]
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
            return self._files.write_data(plan, planner)
        pieces, tensors, results = [], [], []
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
            results.append(WriteResult(item.index, data.nbytes, None))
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
                **plan.storage_data._asdict(),
            )
        return _done(results)

    def finish(self, metadata: dcp.Metadata, results: list[list[WriteResult]]) -> None:
        # In a cluster, the worker that uploads the last shard completes the checkpoint.
        if self._files:
            self._files.finish(metadata, results)
            delete_old(_complete(self._folder), self.step)


class StorageReader(dcp.StorageReader):  # type: ignore[misc, unused-ignore]
    """Loads the last checkpoint, on any number of ranks: `dcp.load(state, storage_reader=reader)`.

    `step` is that of the checkpoint, or None if there is none. Outside a cluster, it reads what
    `StorageWriter` has written below `folder`.
    """

    def __init__(self, folder: str | os.PathLike[str] = "checkpoints") -> None:
        self.step: int | None = None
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
