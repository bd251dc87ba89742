"""Converts between distributed tensors and their local shards, without communication.

The functions accept plain tensors too. PyTorch's DTensor package is slow to import, so it is imported only where a
DTensor exists.
"""

import weakref
from collections.abc import Callable, Iterable
from typing import Any

import torch

from .errors import raise_usage_error

# How a tensor is sharded, as JSON. It is the same on every rank.
Sharding = dict[str, Any]

# Listing a mesh's ranks is too slow to repeat for each tensor.
_mesh_keys: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()


def is_dtensor(tensor: object) -> bool:
    return type(tensor).__name__ == "DTensor"


def local_shard(tensor: Any) -> torch.Tensor:
    """Returns the part of `tensor` that this rank holds, sharing its memory."""
    shard: torch.Tensor = tensor._local_tensor if is_dtensor(tensor) else tensor
    return shard


def sharded_like(template: Any, shard: torch.Tensor) -> torch.Tensor:
    """Wraps a local shard in a tensor that is distributed like `template`."""
    if not is_dtensor(template):
        return shard

    tensor: torch.Tensor = type(template).from_local(
        shard,
        template.device_mesh,
        template.placements,
        shape=template.shape,
        stride=template.stride(),
    )
    return tensor


def _is_sharded_alike(first: Any, second: Any) -> bool:
    return (
        is_dtensor(first)
        and is_dtensor(second)
        and first.shape == second.shape
        and first.device_mesh == second.device_mesh
        and first.placements == second.placements
    )


class DirectShardCopies(torch.overrides.TorchFunctionMode):  # type: ignore[misc, unused-ignore]
    """Within this context, `copy_` between equally sharded tensors copies their local shards.

    PyTorch plans the first copy of each shape for several milliseconds, which would dominate `load_state_dict`.
    """

    def __torch_function__(
        self,
        function: Callable[..., Any],
        types: object,
        args: tuple[Any, ...] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        is_plain_copy = function is torch.Tensor.copy_ and len(args) == 2 and not kwargs
        if is_plain_copy and not torch.is_grad_enabled() and _is_sharded_alike(*args):
            target, source = args
            local_shard(target).copy_(local_shard(source))
            return target
        return function(*args, **(kwargs or {}))


def shard_offset(tensor: Any) -> tuple[int, ...]:
    """Returns where the local shard starts in the whole tensor."""
    if not is_dtensor(tensor):
        return (0,) * int(tensor.dim())
    return tuple(tensor.__create_chunk_list__()[0].offsets)


def is_first_copy(tensor: Any, member: int) -> bool:
    """Returns whether `member` is the first in its replica group to hold these elements of `tensor`."""
    if not is_dtensor(tensor):
        return member == 0

    mesh = tensor.device_mesh
    is_repeated = any(
        placement.is_replicate() and coordinate > 0
        for placement, coordinate in zip(tensor.placements, mesh.get_coordinate(), strict=True)
    )
    # Parallel submeshes each hold a whole copy.
    return not is_repeated and 0 in mesh.mesh


def describe_sharding(name: str, tensor: Any) -> Sharding:
    placements: list[list[int]] = []
    for placement in tensor.placements:
        if placement.is_replicate():
            placements.append([])
        elif hasattr(placement, "split_factor"):
            placements.append([placement.dim, placement.split_factor])
        elif placement.is_shard():
            placements.append([placement.dim])
        else:
            raise_usage_error(
                f"`{name}` has the placement {placement!r}, which cannot be saved; redistribute it to Shard or Replicate"
            )

    return {
        "mesh": _mesh_key(tensor.device_mesh),
        "placements": placements,
        "shape": list(tensor.shape),
    }


def _mesh_key(mesh: Any) -> str:
    """Identifies a mesh. Parallel submeshes have different ranks, but the same key."""
    if mesh not in _mesh_keys:
        ranks = mesh.mesh
        _mesh_keys[mesh] = f"{mesh.mesh_dim_names} {(ranks - ranks.min()).tolist()}"
    return _mesh_keys[mesh]


def _parse_placements(sharding: Sharding) -> list[Any]:
    from torch.distributed.tensor.placement_types import Replicate, Shard, _StridedShard

    placements: list[Any] = []
    for numbers in sharding["placements"]:
        if len(numbers) == 2:
            placements.append(_StridedShard(numbers[0], split_factor=numbers[1]))
        else:
            placements.append(Shard(numbers[0]) if numbers else Replicate())
    return placements


class Meshes:
    """The device meshes of this process, onto which received or loaded shards are put."""

    def __init__(self, tensors: Iterable[Any]) -> None:
        meshes = {tensor.device_mesh for tensor in tensors if is_dtensor(tensor)}
        self._meshes = {_mesh_key(mesh): mesh for mesh in meshes}

    def check(self, name: str, sharding: Sharding) -> None:
        if sharding["mesh"] not in self._meshes:
            raise_usage_error(
                f"`{name}` is on a device mesh that a new group would not know; create it before the Run"
            )

    def locate(self, sharding: Sharding) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Returns the offset and the shape of this rank's shard."""
        from torch.distributed.tensor._utils import compute_local_shape_and_global_offset

        shape, offset = compute_local_shape_and_global_offset(
            sharding["shape"], self._meshes[sharding["mesh"]], _parse_placements(sharding)
        )
        return tuple(offset), tuple(shape)

    def assemble(self, shard: torch.Tensor, sharding: Sharding) -> torch.Tensor:
        from torch.distributed.tensor import DTensor

        whole = torch.empty(sharding["shape"], device="meta")
        return DTensor.from_local(
            shard,
            self._meshes[sharding["mesh"]],
            _parse_placements(sharding),
            shape=whole.shape,
            stride=whole.stride(),
        )
