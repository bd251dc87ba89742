"""Storage for `torch.distributed.checkpoint`: the cluster's store and the workers' memory, or a folder outside a cluster."""

import collections
import dataclasses
import functools
import io
import os
import re
import secrets
import sys
import threading
from collections.abc import Iterator, Mapping
from pathlib import Path
from types import TracebackType
from typing import Any, NamedTuple

import torch
from torch.distributed import checkpoint as dcp
from torch.distributed.checkpoint.metadata import MetadataIndex
from torch.distributed.checkpoint.planner import LoadItemType
from torch.distributed.checkpoint.storage import WriteResult

from . import channel, notices
from .snapshots import Snapshot, SnapshotSaver, StoredSlice, find_snapshot
from .staging import list_checkpoints, prune_checkpoints
from .transfer import (
    CheckpointClient,
    CheckpointError,
    TensorSlice,
    bytes_to_tensor,
    check_step,
    check_tensor,
    tensor_to_bytes,
)
from .unused_parameters import CheckpointEntries, clear_parameter_state, missing_state_message

__all__ = ["StorageReader", "StorageWriter"]

# Non-tensor values are stored as byte tensors, under a name with this prefix.
BYTES = "__bytes__."

# Maps the PyTorch planner's errors for a mismatched model to shorter messages.
MODEL_MISMATCH_MESSAGES = {
    r"Missing key in checkpoint state_dict: (.*)\.": "it has no `{0}`",
    r"Size mismatch between saved torch.Size\((.*)\) and current: torch.Size\((.*)\) for (.*)": (
        "`{2}` has the shape {0} in the checkpoint and {1} in the script"
    ),
}
MISSING_OPTIMIZER_STATE = r"Missing key in checkpoint state_dict: (.*optim.*\.state\..*)\."

_save_lock = threading.Lock()
# Counts save attempts per (writer, step), because the state may differ between attempts.
_attempts: collections.Counter[tuple[str, int]] = collections.Counter()


class _ShardAssignment(NamedTuple):
    """A rank's shard of a checkpoint. Only shards with the same `writer` belong together."""

    shard: int
    shards: int
    writer: str


# `pid` is only a cache key, here and below: a forked process must not reuse its parent's value.
@functools.cache
def _worker_connection(pid: int) -> CheckpointClient | None:
    """Returns this process's worker connection. All writers share it, and therefore its buffers."""
    return CheckpointClient.connect()


@functools.cache
def _writer_id(pid: int) -> str:
    """Returns an ID that is stable across this process's saves, because a planner may reuse its plans."""
    return secrets.token_hex(8)


@functools.cache
def _snapshot_saver(pid: int) -> SnapshotSaver:
    return SnapshotSaver()


def snapshot_saver() -> SnapshotSaver:
    """Returns the saver that all writers of this process share."""
    return _snapshot_saver(os.getpid())


@functools.cache
def _initial_snapshot(pid: int) -> Snapshot | None:
    """Returns the snapshot from which this process starts. The ranks agree on it only once."""
    worker = _worker_connection(pid)
    return find_snapshot(worker) if worker else None


def can_upload_now() -> bool:
    """Returns whether a save to the store could start without waiting for an earlier one."""
    with _save_lock:
        worker = _worker_connection(os.getpid())
        return worker is None or worker.has_free_buffer()


def _summarize_error(error: BaseException) -> str | None:
    """Returns a one-line message for a known user error, or None.

    PyTorch wraps every error in the tracebacks of all ranks.
    """
    if isinstance(error, CheckpointError):
        return str(error)

    for cause, _ in error.failures.values() if isinstance(error, dcp.CheckpointException) else ():
        if isinstance(cause, CheckpointError):
            return str(cause)
        if match := re.fullmatch(MISSING_OPTIMIZER_STATE, str(cause)):
            return missing_state_message(match[1])
        for pattern, template in MODEL_MISMATCH_MESSAGES.items():
            if match := re.fullmatch(pattern, str(cause)):
                return (
                    f"the checkpoint is from a different model: {template.format(*match.groups())}; "
                    "restore the script, or start a new run"
                )
    return None


@functools.cache
def _install_excepthook() -> None:
    """Makes known checkpoint errors print one line instead of a traceback when uncaught."""
    previous_hook = sys.excepthook

    def excepthook(
        kind: type[BaseException], error: BaseException, trace: TracebackType | None
    ) -> None:
        if line := _summarize_error(error):
            print(f"error: {line}", file=sys.stderr, flush=True)
        else:
            previous_hook(kind, error, trace)

    sys.excepthook = excepthook


def _unloaded_tensors(metadata: dcp.Metadata, plans: list[dcp.LoadPlan]) -> list[str]:
    """Lists the saved tensors that no rank loads, under top-level keys that are partly loaded."""
    loaded = {item.storage_index.fqn for plan in plans for item in plan.items}
    keys = {name.partition(".")[0] for name in loaded}
    return [
        name
        for name, tensor_metadata in metadata.state_dict_metadata.items()
        if name not in loaded and name.partition(".")[0] in keys
        if isinstance(tensor_metadata, dcp.TensorStorageMetadata) and tensor_metadata.size.numel()
    ]


def _complete_checkpoints(folder: Path) -> list[tuple[int, Path]]:
    return [
        (step, path) for step, path in list_checkpoints(folder) if (path / ".metadata").exists()
    ]


def _completed_future(value: object) -> "torch.futures.Future[Any]":
    future: torch.futures.Future[Any] = torch.futures.Future()
    future.set_result(value)
    return future


def _reject_checkpoint_id(checkpoint_id: object) -> None:
    if checkpoint_id is not None:
        raise CheckpointError(
            f"found checkpoint_id={checkpoint_id!r}, but Cohort names checkpoints by their step; "
            "remove the argument"
        )


class StorageWriter(dcp.StorageWriter):  # type: ignore[misc, unused-ignore]
    """Saves the checkpoint of one step: `dcp.save(state, storage_writer=StorageWriter(step))`.

    In a cluster, each rank copies its shard to shared memory, and its worker uploads it. With
    `wait`, `dcp.save` returns only when the checkpoint is in the store. `metrics` are for
    `--keep-best`. Outside a cluster, it writes PyTorch's own files below `folder`.

    With `upload=False`, the checkpoint stays in the workers' memory, unless `should_save` has reported a notice. All
    ranks must then create the writer together, and they skip the save if the previous one is still being copied.
    """

    def __init__(
        self,
        step: int,
        folder: str | os.PathLike[str] = "checkpoints",
        *,
        metrics: Mapping[str, float] | None = None,
        wait: bool = False,
        upload: bool = True,
    ) -> None:
        _install_excepthook()
        check_step(step)
        if wait and not upload:
            raise CheckpointError("wait=True waits for the upload, but upload=False; remove one")

        self.step = step
        self._folder = Path(folder).absolute()
        self._metrics = {name: float(value) for name, value in (metrics or {}).items()}
        self._wait = wait or notices.is_stopping()
        self.to_store = upload or notices.is_stopping()
        # A script that only uploads uses none of the workers' memory.
        self.to_memory = snapshot_saver().is_used
        if not upload:
            [is_copying] = notices.vote(snapshot_saver().is_busy)
            self.to_memory = not is_copying

        # After a save in a cluster, a plan that `write_data` accepts for later steps of the same tensors.
        self.reusable_plan: dcp.SavePlan | None = None
        self._files = None
        if not os.environ.get(channel.SOCKET_VARIABLE):
            self._files = dcp.FileSystemWriter(self._folder / f"step-{step:012}")

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        _reject_checkpoint_id(checkpoint_id)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return False

    def set_up_storage_writer(self, is_coordinator: bool, *args: Any, **kwargs: Any) -> None:
        if not kwargs.get("use_collectives", True):
            raise CheckpointError("use_collectives=False is not supported; remove the argument")
        if self._files:
            self._files.set_up_storage_writer(is_coordinator, *args, **kwargs)

    def prepare_local_plan(self, plan: dcp.SavePlan) -> dcp.SavePlan:
        return self._files.prepare_local_plan(plan) if self._files else plan

    def prepare_global_plan(self, plans: list[dcp.SavePlan]) -> list[dcp.SavePlan]:
        if self._files:
            return list(self._files.prepare_global_plan(plans))
        writer = _writer_id(os.getpid())
        return [
            dataclasses.replace(plan, storage_data=_ShardAssignment(rank, len(plans), writer))
            for rank, plan in enumerate(plans)
        ]

    def write_data(
        self, plan: dcp.SavePlan, planner: dcp.SavePlanner
    ) -> "torch.futures.Future[list[WriteResult]]":
        if self._files:
            attempt = 0
            results = self._files.write_data(plan, planner).wait()
        else:
            # Autograd would slow down the access to each DTensor's shard.
            with torch.no_grad():
                attempt = self._send_shard_to_worker(plan, planner)
            results = []
            self.reusable_plan = plan
        # Pass the step to `finish` as an extra first result. The plan cannot carry it, because a planner may reuse
        # the plan of an earlier step.
        return _completed_future(
            [WriteResult(MetadataIndex(""), 0, (self.step, attempt)), *results]
        )

    def _send_shard_to_worker(self, plan: dcp.SavePlan, planner: dcp.SavePlanner) -> int:
        """Hands this rank's shard to its worker. Returns the attempt number for this step."""
        shard, shards, writer = plan.storage_data
        _attempts[writer, self.step] += 1
        attempt = _attempts[writer, self.step]

        pieces = []
        tensors = []
        # Pickled values come last, so that a change in their sizes moves no tensor in the buffer.
        for item in sorted(plan.items, key=lambda item: item.tensor_data is None):
            name = item.index.fqn
            data = planner.resolve_data(item)
            tensor_metadata = item.tensor_data
            if isinstance(data, io.BytesIO):
                data = bytes_to_tensor(data.getvalue())
                piece = TensorSlice.whole(BYTES + name, torch.uint8, data.shape)
            else:
                check_tensor(name, data)
                assert tensor_metadata is not None
                offset = tuple(tensor_metadata.chunk.offsets)
                piece = TensorSlice(
                    name, data.dtype, tuple(tensor_metadata.size), offset, tuple(data.shape)
                )
            pieces.append(piece)
            tensors.append(data)

        with _save_lock:
            # After a notice, all the remaining time belongs to the upload.
            if self.to_memory and not notices.is_stopping():
                snapshot_saver().save(
                    pieces,
                    tensors,
                    step=self.step,
                    writer=int(writer, 16) ^ attempt,
                    index=shard,
                    shard_count=shards,
                )
            if not self.to_store:
                return attempt

            worker = _worker_connection(os.getpid())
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
        step_attempts = {rank_results[0].storage_data for rank_results in results}
        if len(steps := sorted({step for step, _ in step_attempts})) > 1:
            raise CheckpointError(
                f"the ranks are saving the steps {steps}, expected the same step on all ranks"
            )
        if len(step_attempts) > 1:
            raise CheckpointError(
                f"only some ranks have saved step {self.step} before; use each step once"
            )

        # In a cluster, the worker that uploads the last shard completes the checkpoint.
        if self._files:
            self._files.finish(metadata, [rank_results[1:] for rank_results in results])
            prune_checkpoints(_complete_checkpoints(self._folder), self.step)


class StorageReader(dcp.StorageReader):  # type: ignore[misc, unused-ignore]
    """Loads the latest checkpoint on any number of ranks: `dcp.load(state, storage_reader=reader)`.

    `step` is the checkpoint's step, or None if there is no checkpoint. Outside a cluster, this reads the files that
    `StorageWriter` wrote under `folder`. `source` is "memory", "store", "folder" or None. If the script saves to memory,
    all ranks must create their first reader together. Without `allow_partial`, a top-level key such as `model` must be
    loaded whole or not at all.
    """

    def __init__(
        self, folder: str | os.PathLike[str] = "checkpoints", *, allow_partial: bool = False
    ) -> None:
        _install_excepthook()
        self._allow_partial = allow_partial
        self.step: int | None = None
        self._metadata = dcp.Metadata({})
        self._pieces: dict[str, TensorSlice] = {}
        self._files = None

        self._worker = CheckpointClient.connect()
        # This process's own saves replace the snapshot from which it has started.
        self._snapshot = _initial_snapshot(os.getpid()) if self._worker and not _attempts else None
        if self._snapshot:
            self.step = self._snapshot.id.step
        elif self._worker:
            self.step, pieces = self._worker.open() or (None, [])
            self._pieces = {piece.name: piece for piece in pieces}
        elif checkpoints := _complete_checkpoints(Path(folder)):
            self.step, path = checkpoints[-1]
            self._files = dcp.FileSystemReader(path)

    @property
    def source(self) -> str | None:
        if self.step is None:
            return None
        if self._snapshot:
            return "memory"
        return "folder" if self._files else "store"

    def reset(self, checkpoint_id: str | os.PathLike[str] | None = None) -> None:
        _reject_checkpoint_id(checkpoint_id)

    @classmethod
    def validate_checkpoint_id(cls, checkpoint_id: str | os.PathLike[str]) -> bool:
        return False

    def read_metadata(self) -> dcp.Metadata:  # type: ignore[override, unused-ignore]
        if self.step is None:
            raise CheckpointError("there is no checkpoint; load only if `reader.step` is not None")
        if self._files:
            metadata = self._files.read_metadata()
            metadata.state_dict_metadata = CheckpointEntries(metadata.state_dict_metadata)
            return metadata

        # A tensor in the store is a single chunk: the worker can read any slice, however it was sharded.
        pieces = list(self._pieces.values())
        if self._snapshot:
            pieces = [stored.piece for stored in self._snapshot.slices]

        entries: dict[str, Any] = {}
        for name, dtype, shape, offset, length in pieces:
            if name.startswith(BYTES):
                entries[name.removeprefix(BYTES)] = dcp.BytesStorageMetadata()
                continue

            if name not in entries:
                properties = dcp.metadata.TensorProperties(dtype=dtype)
                entries[name] = dcp.TensorStorageMetadata(properties, torch.Size(shape), [])
            if all(length):
                chunk = dcp.ChunkStorageMetadata(torch.Size(offset), torch.Size(length))
                entries[name].chunks.append(chunk)
        return dcp.Metadata(CheckpointEntries(entries))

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
                "all ranks; save with wait=True before loading in the same run"
            )

        # PyTorch silently accepts a model with fewer layers or an optimizer without moments.
        if not self._allow_partial and (names := _unloaded_tensors(self._metadata, plans)):
            raise CheckpointError(
                f"the checkpoint of step {self.step} has tensors that would not be loaded, "
                f"because the state lacks them: `{names[0]}`, {len(names)} in all; restore the model, "
                "build the state with get_state_dict(), or pass allow_partial=True to go without them"
            )
        return plans

    def read_data(
        self, plan: dcp.LoadPlan, planner: dcp.LoadPlanner
    ) -> "torch.futures.Future[None]":
        saved_names = set(self._metadata.state_dict_metadata)
        items = []
        for item in plan.items:
            if item.storage_index.fqn in saved_names:
                items.append(item)
            else:
                clear_parameter_state(planner, item.dest_index.fqn)

        if self._files:
            return self._files.read_data(dataclasses.replace(plan, items=items), planner)

        snapshot = self._snapshot
        for item, tensor in (
            _read_snapshot(snapshot, items) if snapshot else self._read_store(items)
        ):
            if item.type == LoadItemType.BYTE_IO:
                planner.load_bytes(item, io.BytesIO(tensor_to_bytes(tensor)))
            else:
                target = planner.resolve_tensor(item).detach()
                target.copy_(tensor)
                planner.commit_tensor(item, target)

        if snapshot:
            snapshot_saver().replicate(snapshot.own_shards)
        return _completed_future(None)

    def _read_store(self, items: list[dcp.ReadItem]) -> Iterator[tuple[dcp.ReadItem, torch.Tensor]]:
        assert self._worker is not None
        pieces = []
        for item in items:
            if item.type == LoadItemType.BYTE_IO:
                pieces.append(self._pieces[BYTES + item.storage_index.fqn])
            else:
                offset = tuple(item.storage_offsets)
                length = tuple(item.lengths)
                full_tensor = self._pieces[item.storage_index.fqn]
                pieces.append(full_tensor._replace(offset=offset, length=length))
        return zip(items, self._worker.read(pieces), strict=True)


def _read_snapshot(
    snapshot: Snapshot, items: list[dcp.ReadItem]
) -> Iterator[tuple[dcp.ReadItem, torch.Tensor]]:
    # An empty slice may have the same offset as another one.
    largest_last = sorted(snapshot.slices, key=lambda stored: stored.piece.size)
    slices = {(stored.piece.name, stored.piece.offset): stored for stored in largest_last}

    items_by_slice: dict[StoredSlice, list[dcp.ReadItem]] = {}
    for item in items:
        index = item.storage_index
        if item.type == LoadItemType.BYTE_IO:
            stored = slices[BYTES + index.fqn, (0,)]
        else:
            stored = slices[index.fqn, tuple(index.offset or ())]
        items_by_slice.setdefault(stored, []).append(item)

    for stored, tensor in snapshot.read(list(items_by_slice)):
        for item in items_by_slice[stored]:
            if item.type == LoadItemType.BYTE_IO:
                yield item, tensor
            else:
                extents = zip(item.storage_offsets, item.lengths, strict=True)
                yield item, tensor[tuple(slice(start, start + size) for start, size in extents)]
