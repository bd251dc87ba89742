"""Saves and loads *snapshots*: checkpoints in the workers' memory. The other end is `worker/src/snapshots.rs`.

Each rank saves one shard: the length of its index, the index as JSON, and the tensor slices that the index lists.
"""

import contextlib
import json
import math
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist

from . import channel, notices
from .transfer import (
    DTYPE_BY_NAME,
    NAME_BY_DTYPE,
    CheckpointClient,
    CheckpointError,
    SharedBuffer,
    TensorSlice,
    bytes_to_tensor,
    tensor_to_bytes,
)

# The worker checksums and reads shards in blocks of this size.
BLOCK_BYTES = 256 << 10
LENGTH_BYTES = 8
# The index is padded, so that a small change in it moves no tensor.
INDEX_ALIGNMENT = 4096
# Reads reuse a small buffer, because fresh pages cost more than the copy.
READ_BLOCKS = 32
# After a failed copy, the pause before the next attempt doubles from the first to the last value.
FIRST_RETRY_SECONDS = 1
LAST_RETRY_SECONDS = 32


class SnapshotId(NamedTuple):
    """Identifies one save of all ranks. A later save compares as greater."""

    generation: int
    step: int
    writer: int
    shard_count: int

    def shard(self, index: int) -> dict[str, Any]:
        return {"snapshot": self._asdict(), "index": index}


# A complete snapshot, and the addresses of the workers that hold each of its shards.
Candidate = tuple[SnapshotId, list[list[str]]]


class StoredSlice(NamedTuple):
    """A tensor slice that starts at the byte `start` of a shard."""

    piece: TensorSlice
    shard: int
    holder: str
    start: int

    @property
    def blocks(self) -> range:
        return range(self.start // BLOCK_BYTES, _block_count(self.start + self.piece.size))


def _block_count(size: int) -> int:
    return -(-size // BLOCK_BYTES)


def _warn(message: str) -> None:
    print(f"warning: {message}", file=sys.stderr, flush=True)


def _connect() -> CheckpointClient:
    worker = CheckpointClient.connect()
    assert worker is not None
    return worker


def _encode_index(pieces: Sequence[TensorSlice]) -> bytes:
    rows = [(name, NAME_BY_DTYPE[dtype], *extents) for name, dtype, *extents in pieces]
    text = json.dumps(rows).encode()
    text += b" " * (-(LENGTH_BYTES + len(text)) % INDEX_ALIGNMENT)
    return len(text).to_bytes(LENGTH_BYTES, "little") + text


class SnapshotSaver:
    """Hands this rank's shards to its worker. A failure is only a warning, because the store has older saves."""

    def __init__(self) -> None:
        # Whether the script has saved or loaded a snapshot.
        self.is_used = False
        self._worker: CheckpointClient | None = None
        self._buffer: SharedBuffer | None = None
        # Whether the worker has mapped the buffer, which is then not sent again.
        self._is_buffer_mapped = False
        self._transfer: threading.Thread | None = None
        self._retry_neighbor_at = 0.0
        self._retry_seconds = FIRST_RETRY_SECONDS
        self._has_reported_progress = False
        self._reported_problems: set[str] = set()

    @property
    def is_busy(self) -> bool:
        """Whether the previous shard is still on its way to the neighbor."""
        return self._transfer is not None and self._transfer.is_alive()

    def save(
        self, pieces: Sequence[TensorSlice], tensors: Sequence[torch.Tensor], **shard_id: int
    ) -> None:
        """Copies the tensors to shared memory, and returns. Does nothing while the saver is busy."""
        self.is_used = True
        if self.is_busy:
            return

        index = bytes_to_tensor(_encode_index(pieces))
        pieces = [TensorSlice.whole("", torch.uint8, index.shape), *pieces]
        block_count = _block_count(sum(piece.size for piece in pieces))
        try:
            buffer = self._buffer_for(block_count * BLOCK_BYTES)
        except CheckpointError as error:
            self._warn_once("only uploaded checkpoints are kept", error)
            return

        views, _ = buffer.arrange(pieces)
        with torch.no_grad():
            for view, tensor in zip(views, [index, *tensors], strict=True):
                view.copy_(tensor)
        self._start(lambda: self._keep(buffer, block_count=block_count, **shard_id))

    def replicate(self, shards: Sequence[dict[str, Any]]) -> None:
        """Gives the neighbor a copy of restored shards, because the lost host may have had the second one."""
        self.is_used = True
        if not self.is_busy:
            self._start(lambda: self._replicate(shards))

    def _connection(self) -> CheckpointClient:
        self._worker = self._worker or _connect()
        return self._worker

    def _buffer_for(self, size: int) -> SharedBuffer:
        if self._buffer is None or self._buffer.size < size:
            # Free the old buffer first.
            self._buffer = None
            self._is_buffer_mapped = False
            self._buffer = SharedBuffer(size, self._connection())
        return self._buffer

    def _start(self, work: Callable[[], None]) -> None:
        # A daemon, so that a dead neighbor does not delay the exit before a restart.
        self._transfer = threading.Thread(target=work, name="cohort-snapshot", daemon=True)
        # Threads cannot start during interpreter shutdown.
        with contextlib.suppress(RuntimeError):
            self._transfer.start()

    def _keep(self, buffer: SharedBuffer, **fields: int) -> None:
        new_buffer = None if self._is_buffer_mapped else buffer
        try:
            shard = self._connection().snapshot_request("keep", new_buffer, **fields)["shard"]
        except CheckpointError as error:
            self._warn_once("a checkpoint is not kept in memory", error)
            return

        self._is_buffer_mapped = True
        self._replicate([shard])
        if not self._has_reported_progress:
            self._has_reported_progress = True
            with contextlib.suppress(ConnectionError):
                if connection := channel.connect("progress"):
                    connection.close()

    def _replicate(self, shards: Sequence[dict[str, Any]]) -> None:
        if time.monotonic() < self._retry_neighbor_at:
            return

        try:
            for shard in shards:
                self._connection().snapshot_request("replicate", shard=shard)
            self._retry_seconds = FIRST_RETRY_SECONDS
        except CheckpointError as error:
            self._retry_neighbor_at = time.monotonic() + self._retry_seconds
            self._retry_seconds = min(2 * self._retry_seconds, LAST_RETRY_SECONDS)
            self._warn_once("a checkpoint in memory has no copy on another host", error)

    def _warn_once(self, problem: str, error: CheckpointError) -> None:
        if problem not in self._reported_problems:
            self._reported_problems.add(problem)
            _warn(f"{problem}: {error}")


class _ShardReader:
    """Reads blocks of one snapshot. Each result is valid until the next read."""

    def __init__(self, snapshot: SnapshotId) -> None:
        self._snapshot = snapshot
        self._worker = _connect()
        self._buffer: SharedBuffer | None = None

    def close(self) -> None:
        self._worker.close()

    def read(self, shard: int, holder: str, blocks: Sequence[int]) -> torch.Tensor:
        # The worker keeps a buffer mapped, so it is sent only once.
        new_buffer = None
        if self._buffer is None or self._buffer.size < len(blocks) * BLOCK_BYTES:
            self._buffer = new_buffer = SharedBuffer(len(blocks) * BLOCK_BYTES, self._worker)

        shard_id = self._snapshot.shard(shard)
        self._worker.snapshot_request(
            "read", new_buffer, shard=shard_id, holder=holder, blocks=list(blocks)
        )
        return self._buffer.data

    def fetch(self, shard: int, holders: list[str]) -> list[StoredSlice]:
        """Brings an intact copy of a shard to this rank's worker, and returns its index."""
        shard_id = self._snapshot.shard(shard)
        holder = self._worker.snapshot_request("fetch", shard=shard_id, holders=holders)["holder"]

        data = self.read(shard, holder, [0])
        start = LENGTH_BYTES + int.from_bytes(tensor_to_bytes(data[:LENGTH_BYTES]), "little")
        if start > BLOCK_BYTES:
            data = self.read(shard, holder, range(_block_count(start)))
        rows = json.loads(tensor_to_bytes(data[LENGTH_BYTES:start]))

        slices = []
        for name, dtype, *extents in rows:
            piece = TensorSlice(name, DTYPE_BY_NAME[dtype], *map(tuple, extents))
            slices.append(StoredSlice(piece, shard, holder, start))
            start += piece.size
        return slices


class Snapshot(NamedTuple):
    """A snapshot that all ranks have agreed to load. Their own workers hold an intact copy of every shard."""

    id: SnapshotId
    slices: list[StoredSlice]
    # The shards that this rank has brought to its worker.
    own_shards: list[dict[str, Any]]

    def read(self, slices: Sequence[StoredSlice]) -> Iterator[tuple[StoredSlice, torch.Tensor]]:
        """Yields the data of each slice, in any order. Copy each tensor before taking the next."""
        with contextlib.closing(_ShardReader(self.id)) as reader:
            for batch, blocks in _batches(slices):
                data = reader.read(batch[0].shard, batch[0].holder, blocks)
                for stored in batch:
                    piece = stored.piece
                    start = 0
                    if piece.size:
                        first_block, offset = divmod(stored.start, BLOCK_BYTES)
                        start = blocks.index(first_block) * BLOCK_BYTES + offset
                    end = start + math.prod(piece.length) * piece.dtype.itemsize
                    yield stored, data[start:end].view(piece.dtype).view(piece.length)


def _batches(slices: Sequence[StoredSlice]) -> Iterator[tuple[list[StoredSlice], list[int]]]:
    """Groups slices into reads from one shard each, with the blocks that each read needs."""
    batch: list[StoredSlice] = []
    blocks: set[int] = set()
    for stored in sorted(slices, key=lambda stored: (stored.shard, stored.start)):
        is_full = len(blocks.union(stored.blocks)) > READ_BLOCKS
        if batch and (is_full or stored.shard != batch[0].shard):
            yield batch, sorted(blocks)
            batch = []
            blocks = set()
        batch.append(stored)
        blocks.update(stored.blocks)

    if batch:
        yield batch, sorted(blocks)


def complete_snapshots(listing: list[Any], stored_step: int | None) -> list[Candidate]:
    """Returns the snapshots that have all their shards and are no older than the store's checkpoint, newest first."""
    holders: dict[SnapshotId, dict[int, list[str]]] = {}
    for address, shards in listing:
        for shard in shards:
            by_index = holders.setdefault(SnapshotId(**shard["snapshot"]), {})
            by_index.setdefault(shard["index"], []).append(address)

    return [
        (snapshot, [by_index[index] for index in range(snapshot.shard_count)])
        for snapshot, by_index in sorted(holders.items(), reverse=True)
        if len(by_index) == snapshot.shard_count and snapshot.step >= (stored_step or 0)
    ]


def _list_candidates(worker: CheckpointClient, stored_step: int | None) -> list[Candidate]:
    try:
        return complete_snapshots(worker.snapshot_request("list")["holders"], stored_step)
    except CheckpointError:
        return []


def _agree_on_candidates(worker: CheckpointClient) -> list[Candidate]:
    """Returns the same candidates on all ranks: those that the first rank to ask has found.

    This is no collective, because a script without snapshots may create its reader on only some ranks.
    """
    generation, stored_step = worker.stored_step()
    launcher_restarts = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")
    if generation <= 1 and launcher_restarts == "0":
        return []

    if not dist.is_initialized():
        candidates = _list_candidates(worker, stored_step)
        if candidates and os.environ.get("WORLD_SIZE", "1") != "1":
            _warn("checkpoints in memory are ignored; load after init_process_group")
            return []
        return candidates

    store = dist.distributed_c10d._get_default_store()
    key = f"cohort-snapshots/{generation}/{launcher_restarts}"
    try:
        if store.add(f"{key}/readers", 1) == 1:
            store.set(key, json.dumps(_list_candidates(worker, stored_step)))
        return [(SnapshotId(*fields), holders) for fields, holders in json.loads(store.get(key))]
    except RuntimeError:
        # Rank 0, which serves PyTorch's key-value store, has exited.
        return []


def _fetch_together(snapshot: SnapshotId, holders: list[list[str]]) -> Snapshot | None:
    """Divides the shards among the ranks. Returns None on all ranks if any shard is damaged or unreachable."""
    own_indices = range(notices.rank(), snapshot.shard_count, notices.world_size())
    slices = None
    try:
        with contextlib.closing(_ShardReader(snapshot)) as reader:
            slices = [it for index in own_indices for it in reader.fetch(index, holders[index])]
    except CheckpointError as error:
        _warn(f"cannot use the checkpoint of step {snapshot.step} in memory: {error}")

    results: list[Any] = [slices] * notices.world_size()
    if len(results) > 1:
        dist.all_gather_object(results, slices, notices.control_group())
    if None in results:
        return None

    all_slices = [stored for result in results for stored in result]
    return Snapshot(snapshot, all_slices, [snapshot.shard(index) for index in own_indices])


def find_snapshot(worker: CheckpointClient) -> Snapshot | None:
    """Returns the newest usable snapshot. If one exists, all ranks must call this."""
    for candidate in _agree_on_candidates(worker):
        if snapshot := _fetch_together(*candidate):
            return snapshot
    return None
