"""Detects changes in tensors without copying them."""

from __future__ import annotations

import zlib
from collections import defaultdict
from collections.abc import Iterable
from typing import Any

import torch

# The elements of each tensor that are compared after every step.
STAMP_ELEMENTS = 16
# The elements that a checksum covers. Parameters change everywhere at once, but a memory bank changes row by row.
PARAMETER_CHECKSUM_ELEMENTS = 1 << 14
CHECKSUM_ELEMENTS = 1 << 24


def is_shard(tensor: object) -> bool:
    return type(tensor).__name__ == "DTensor"


def local_part(tensor: Any) -> Any:
    """Returns this rank's part of a DTensor, and any other value as it is."""
    return tensor._local_tensor if is_shard(tensor) else tensor


def is_readable(tensor: torch.Tensor) -> bool:
    """Returns whether the elements are in ordinary memory that no sharding library frees between steps."""
    tensor = local_part(tensor)
    if torch.nn.parameter.is_lazy(tensor) or tensor.is_meta or tensor.is_quantized:
        return False
    if any(hasattr(tensor, it) for it in ("_fsdp_flattened", "ds_id", "__tensor_flatten__")):
        return False
    if tensor.layout != torch.strided or tensor.device.type == "xla":
        return False
    return bool(tensor.numel() == 0 or tensor.untyped_storage().nbytes() > 0)


def to_bytes(tensor: torch.Tensor) -> bytes:
    flat = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu")
    flat.copy_(tensor.detach().reshape(-1))
    return bytes(flat.view(torch.uint8).numpy().tobytes())


def _spread(whole: torch.Tensor, count: int) -> torch.Tensor:
    """Returns a view of at most `count` evenly spaced elements."""
    tensor: torch.Tensor = local_part(whole).detach()
    if tensor.numel() == 0:
        return tensor.reshape(0)

    dimensions = zip(tensor.shape, tensor.stride(), strict=True)
    span = 1 + sum((size - 1) * stride for size, stride in dimensions)
    count = min(count, span)
    return tensor.as_strided((count,), ((span - 1) // max(count - 1, 1),))


def checksum(tensors: Iterable[torch.Tensor]) -> int:
    total = 0
    for tensor in filter(is_readable, tensors):
        is_parameter = isinstance(tensor, torch.nn.Parameter)
        count = PARAMETER_CHECKSUM_ELEMENTS if is_parameter else CHECKSUM_ELEMENTS
        total = zlib.crc32(to_bytes(_spread(tensor, count)), total)
    return total


def find_tensors(value: object) -> list[torch.Tensor]:
    """Returns the tensors in nested dicts, lists and tuples."""
    if isinstance(value, dict):
        value = list(value.values())
    if isinstance(value, (list, tuple)):
        return [tensor for item in value for tensor in find_tensors(item)]
    return [value] if isinstance(value, torch.Tensor) else []


class TensorWatch:
    """Tells which tensors have changed, from their version counters and a few of their elements.

    The counter alone is not enough, because an update through `.data` does not increment it.
    """

    def __init__(self, tensors: Iterable[torch.Tensor], unversioned: Iterable[int] = ()) -> None:
        """`unversioned` has the IDs of tensors whose counters rise without a change."""
        self._tensors = list(filter(is_readable, tensors))
        self._parts = list(map(local_part, self._tensors))
        skipped = set(unversioned)
        self._is_versioned = [not (id(it) in skipped or it.is_inference()) for it in self._tensors]
        self._addresses: list[int] = []
        # The views of each device and type are read together, so that a GPU is waited for only once.
        self._groups: dict[object, dict[int, torch.Tensor]] = {}
        self._stamps = self._read()

    def _read(self) -> list[tuple[int, bytes]]:
        addresses = [it.data_ptr() for it in self._parts]
        if addresses != self._addresses:
            self._addresses = addresses
            self._groups = defaultdict(dict)
            for index, part in enumerate(self._parts):
                if is_readable(part):
                    self._groups[part.device, part.dtype][index] = _spread(part, STAMP_ELEMENTS)

        stamps = [(0, b"")] * len(self._tensors)
        for views in self._groups.values():
            content = to_bytes(torch.cat(list(views.values())))
            start = 0
            for index, view in views.items():
                end = start + view.nbytes
                version = self._tensors[index]._version if self._is_versioned[index] else 0
                stamps[index] = version, content[start:end]
                start = end
        return stamps

    def samples(self) -> list[bytes]:
        return [sample for _, sample in self._stamps]

    def changed(self, reset: bool = False) -> set[int]:
        """Returns the IDs of the tensors that have changed since the last reset."""
        stamps = self._read()
        rows = zip(self._tensors, self._stamps, stamps, strict=True)
        if reset:
            self._stamps = stamps
        return {id(tensor) for tensor, before, now in rows if before != now}
