"""Serializes a training state as JSON trees and named tensors. Nothing is pickled, so loading a peer's state or a
checkpoint runs no code.
"""

import collections
import hashlib
import json
import sys
from collections.abc import Mapping
from typing import Any

import torch

from .dtensors import local_shard
from .errors import raise_usage_error

NamedTensors = dict[str, torch.Tensor]
SEQUENCE_TYPES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set, "Size": torch.Size}
MAPPING_TYPES: dict[str, Any] = {
    "dict": dict,
    "OrderedDict": collections.OrderedDict,
    "Counter": collections.Counter,
}


class StatePacker:
    """Converts values to JSON trees, without copying tensors. A node is a plain value, or a list that starts with a
    type tag.
    """

    def __init__(self, shares: bool) -> None:
        # Whether tied weights are stored only once.
        self._shares = shares
        self.tensors: NamedTensors = {}
        self._names: dict[object, str] = {}

    def pack(self, value: Any, path: str) -> Any:
        kind = type(value).__name__
        if value is None or type(value) in (bool, int, float, str):
            return value
        if isinstance(value, torch.Tensor):
            return self._tensor(value.detach(), path)

        if type(value) is SEQUENCE_TYPES.get(kind):
            return [kind, [self.pack(item, f"{path}.{index}") for index, item in enumerate(value)]]
        if type(value) is MAPPING_TYPES.get(kind):
            return [
                kind,
                [
                    [self.pack(key, path), self.pack(item, f"{path}.{key}")]
                    for key, item in value.items()
                ],
            ]
        if type(value) is collections.deque:
            return [kind, self.pack(list(value), path), value.maxlen]

        if isinstance(value, bytes):
            return ["bytes", value.hex()]
        if isinstance(value, torch.dtype):
            return ["dtype", dtype_name(value)]

        numpy = sys.modules.get("numpy")
        if (
            numpy
            and isinstance(value, numpy.ndarray | numpy.generic)
            and value.dtype.kind in "biufc"
        ):
            return [
                "numpy",
                self._tensor(torch.from_numpy(numpy.array(value)), path),
                # Distinguishes an array from a NumPy scalar.
                kind == "ndarray",
            ]

        raise_usage_error(
            f"`{path}` is a {kind}, which cannot be saved; expected tensors, arrays, numbers, strings, lists or dicts: "
            "convert it in state_dict()"
        )

    def _tensor(self, tensor: torch.Tensor, path: str) -> Any:
        if tensor.is_sparse:
            tensor = tensor.coalesce()
            return ["sparse", self.pack([tensor.indices(), tensor.values(), tensor.shape], path)]

        shard = local_shard(tensor)
        memory_key = (shard.device, shard.data_ptr(), shard.dtype, tensor.shape, tensor.stride())
        # All empty tensors have the same address.
        if memory_key not in self._names or not self._shares or not shard.numel():
            while path in self.tensors:
                path += "'"
            self._names[memory_key], self.tensors[path] = path, tensor
        # The last item says whether the tensor was on an accelerator.
        return ["tensor", self._names[memory_key], tensor.device.type != "cpu"]


def unpack(node: Any, tensors: Mapping[str, torch.Tensor], device: torch.device | None) -> Any:
    """Rebuilds a value from its tree. Tensors that were on an accelerator move to `device`, if one is given."""
    if not isinstance(node, list):
        return node

    kind, content = node[:2]
    if kind == "tensor":
        return tensors[content].to(device) if node[2] and device else tensors[content]
    if kind in SEQUENCE_TYPES:
        return SEQUENCE_TYPES[kind]([unpack(item, tensors, device) for item in content])
    if kind in MAPPING_TYPES:
        return MAPPING_TYPES[kind](
            {unpack(key, tensors, device): unpack(item, tensors, device) for key, item in content}
        )

    inner = unpack(content, tensors, device)
    if kind == "deque":
        return collections.deque(inner, node[2])
    if kind == "sparse":
        return torch.sparse_coo_tensor(*inner, check_invariants=True).coalesce()
    if kind == "numpy":
        return inner.numpy() if node[2] else inner.numpy()[()]
    return bytes.fromhex(inner) if kind == "bytes" else dtype_from_name(inner)


def dtype_name(dtype: torch.dtype) -> str:
    return str(dtype).removeprefix("torch.")


def dtype_from_name(name: str) -> torch.dtype:
    dtype = vars(torch).get(name)
    if not isinstance(dtype, torch.dtype):
        raise_usage_error(
            f"the state has a tensor of type `{name}`, which PyTorch {torch.__version__} does not know"
        )
    return dtype


def is_dense(tensor: torch.Tensor) -> bool:
    """Returns whether the tensor, or its local shard, is a plain array in memory."""
    shard = local_shard(tensor)
    is_special = shard.is_meta or shard.is_nested or shard.is_quantized
    is_lazy_view = shard.is_conj() or shard.is_neg()
    is_plain = type(shard) in (torch.Tensor, torch.nn.Parameter) and shard.layout == torch.strided
    return is_plain and not is_special and not is_lazy_view


def as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor's elements as flat bytes, sharing its memory if it is contiguous."""
    return tensor.contiguous().as_strided((tensor.numel(),), (1,)).view(torch.uint8)


def checksum(tensor: torch.Tensor) -> int:
    """Sums the tensor's 64-bit words, which is as fast as reading them."""
    data = as_bytes(local_shard(tensor))
    if data.storage_offset() % 8:
        data = data.clone()

    aligned_length = len(data) // 8 * 8
    total = int(data[:aligned_length].view(torch.int64).sum()) if aligned_length else 0
    return total + int.from_bytes(bytes(data[aligned_length:].tolist()), "little")


def digest(node: Any, tensors: Mapping[str, torch.Tensor]) -> str:
    """Hashes a tree and its tensors, ignoring the order of dict entries."""

    def canonical(node: Any) -> Any:
        if not isinstance(node, list) or not node:
            return node
        kind = node[0]
        if kind == "tensor":
            return checksum(tensors[node[1]])
        if kind in MAPPING_TYPES:
            return sorted(json.dumps([canonical(key), canonical(item)]) for key, item in node[1])
        if kind in SEQUENCE_TYPES:
            items = [canonical(item) for item in node[1]]
            return sorted(items, key=repr) if kind == "set" else items
        return canonical(node[1])

    return hashlib.blake2b(json.dumps(canonical(node)).encode(), digest_size=8).hexdigest()
