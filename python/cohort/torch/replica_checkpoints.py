"""Saves and loads the checkpoints of a replica group. All members call each method together.

In the store, the members' shards form whole tensors, as in an unsharded checkpoint. Outside a cluster, each member
has a subfolder.
"""

import json
import os
import secrets
from collections.abc import Mapping
from pathlib import Path

import torch

from .dtensors import Meshes, Sharding, is_first_copy, local_shard, shard_offset
from .replicas import ReplicaGroup
from .staging import EXTRA_KEY, list_checkpoints, load_file, save_to_folder
from .transfer import (
    CheckpointClient,
    CheckpointError,
    TensorSlice,
    bytes_to_tensor,
    check_tensor,
    tensor_to_bytes,
)

WRITER_KEY = "__writer__"


class ReplicaCheckpoints:
    def __init__(self, folder: str | os.PathLike[str] | None, replica: ReplicaGroup) -> None:
        self._root = Path(folder or ".").absolute()
        self._folder = self._root / f"shard-{replica.member}-of-{replica.size}"
        self._replica = replica
        self._worker = CheckpointClient.connect()
        # The open checkpoint: its tensors in the store, or this member's shards from a file.
        self._stored: dict[str, TensorSlice] = {}
        self._loaded: dict[str, torch.Tensor] = {}

    def _own_slices(self, tensors: Mapping[str, torch.Tensor]) -> dict[TensorSlice, torch.Tensor]:
        slices = {}
        for name, tensor in tensors.items():
            shard = local_shard(tensor)
            check_tensor(name, shard)

            has_elements = shard.numel() > 0 or self._replica.member == 0
            if has_elements and is_first_copy(tensor, self._replica.member):
                whole = TensorSlice.whole(name, tensor.dtype, tensor.shape)
                piece = whole._replace(offset=shard_offset(tensor), length=tuple(shard.shape))
                slices[piece] = shard
        return slices

    def reserve(self, tensors: Mapping[str, torch.Tensor]) -> None:
        if self._worker:
            self._worker.prepare(sum(piece.size for piece in self._own_slices(tensors)))

    def save(
        self,
        step: int,
        tensors: Mapping[str, torch.Tensor],
        extra: bytes,
        metrics: Mapping[str, float],
        *,
        wait: bool,
    ) -> bool:
        """Like `Checkpoints.save`. If one member must skip the save, all do."""
        can_save = wait or self._worker is None or self._worker.has_free_buffer()
        # The writer ID keeps the shards of two attempts at the same step apart.
        writers = self._replica.exchange("save", secrets.token_hex(8) if can_save else None)
        if None in writers:
            return False

        state = {**tensors, EXTRA_KEY: bytes_to_tensor(extra)}
        if self._worker is None:
            shards = {name: local_shard(tensor) for name, tensor in state.items()}
            shards[WRITER_KEY] = bytes_to_tensor(writers[0].encode())
            save_to_folder(self._folder, step, shards)
            return True

        slices = self._own_slices(state)
        return self._worker.save(
            step,
            list(slices),
            iter(slices.values()),
            metrics,
            block=True,
            last=wait,
            shard=self._replica.member,
            shards=self._replica.size,
            writer=writers[0],
        )

    def open(self) -> tuple[int, bytes] | None:
        """Returns the step and the `extra` bytes of the latest checkpoint, or None."""
        if self._worker is None:
            return self._open_folder()

        step, pieces = self._worker.open() or (None, [])
        steps = self._replica.exchange("open", step)
        if len(set(steps)) > 1:
            raise CheckpointError(
                f"the ranks have found checkpoints of the steps {json.dumps(steps)}", retryable=True
            )
        if step is None:
            return None

        self._stored = {piece.name: piece for piece in pieces}
        extra = self._stored.pop(EXTRA_KEY, None)
        return step, tensor_to_bytes(next(self._worker.read([extra]))) if extra else b""

    def _open_folder(self) -> tuple[int, bytes] | None:
        suffix = f"-of-{self._replica.size}"
        has_other_size = any(not it.name.endswith(suffix) for it in self._root.glob("shard-*-of-*"))
        if has_other_size or list_checkpoints(self._root, ".pt"):
            raise CheckpointError(
                f"the checkpoints in {self._root} have another group_size; restore it, or use another folder"
            )

        paths = dict(list_checkpoints(self._folder, ".pt"))
        steps_by_member = self._replica.exchange("open", list(paths))
        for step in sorted(set(paths).intersection(*steps_by_member), reverse=True):
            self._loaded = load_file(paths[step])
            writer = tensor_to_bytes(self._loaded.pop(WRITER_KEY)).decode()
            if len(set(self._replica.exchange("writer", writer))) == 1:
                return step, tensor_to_bytes(self._loaded.pop(EXTRA_KEY))

        # A crash during the first save leaves one incomplete checkpoint, but never several.
        if any(len(steps) > 1 for steps in steps_by_member):
            raise CheckpointError(
                f"no checkpoint in {self._root} has all its shards; restore them, or use another folder"
            )
        if any(steps_by_member):
            print(f"warning: the checkpoint in {self._root} is incomplete, and is ignored")
        return None

    def read(self, shardings: Mapping[str, Sharding], meshes: Meshes) -> dict[str, torch.Tensor]:
        """Returns this member's shards of the open checkpoint."""
        if self._worker is None:
            shards, self._loaded = self._loaded, {}
            return shards

        shards = {}
        pieces = []
        for name, piece in self._stored.items():
            if name in shardings:
                offset, length = meshes.locate(shardings[name])
                piece = piece._replace(offset=offset, length=length)
            if piece.size:
                pieces.append(piece)
            else:
                shards[name] = torch.empty(piece.length, dtype=piece.dtype, device="cpu")

        self._worker.require(sum(piece.size for piece in pieces))
        views = self._worker.read(pieces)
        return shards | {piece.name: next(views).clone() for piece in pieces}

    def close(self) -> None:
        if self._worker:
            self._worker.close()
