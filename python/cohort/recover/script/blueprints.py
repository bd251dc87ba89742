"""Recreates an object that the script made during training, such as a copy of the model.

A blueprint is a pickle without the contents of tensors, which are tracked and restored like any others.
"""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from typing import Any

import torch

from .tensors import is_shard

MAX_BLUEPRINT_BYTES = 8 << 20


class _BoundedBuffer(io.BytesIO):
    def write(self, data: Any) -> int:
        if self.tell() + len(data) > MAX_BLUEPRINT_BYTES:
            raise pickle.PicklingError("the object is too large")
        return super().write(data)


def describe(value: object, path_of: Callable[[object], str | None]) -> bytes | None:
    """Returns a blueprint, or None if there can be none. `path_of` names the objects that exist at each start."""
    # Holding the tensors keeps their IDs unique.
    tensors: dict[int, tuple[int, torch.Tensor]] = {}

    class Pickler(pickle.Pickler):
        def persistent_id(self, item: Any) -> object:
            if (path := path_of(item)) is not None:
                return "existing", path
            if isinstance(item, type) and "<locals>" in item.__qualname__:
                return "class", item.__module__, item.__qualname__
            if is_shard(item):
                raise pickle.PicklingError("a sharded tensor needs its device mesh")
            if isinstance(item, torch.Tensor):
                number, _ = tensors.setdefault(id(item), (len(tensors), item))
                is_parameter = isinstance(item, torch.nn.Parameter)
                return (
                    "tensor",
                    number,
                    list(item.shape),
                    item.dtype,
                    item.device.type,
                    is_parameter,
                )
            return None

    buffer = _BoundedBuffer()
    try:
        Pickler(buffer).dump(value)
    except Exception:  # noqa: BLE001
        return None
    return buffer.getvalue()


def build(blueprint: bytes, object_at: Callable[[str], object]) -> Any:
    tensors: dict[int, torch.Tensor] = {}

    class Unpickler(pickle.Unpickler):
        def persistent_load(self, description: Any) -> object:
            kind, *details = description
            if kind == "existing":
                return object_at(*details)
            if kind == "class":
                return _find_local_class(*details)

            number, shape, dtype, device_type, is_parameter = details
            if number not in tensors:
                tensor = torch.zeros(shape, dtype=dtype, device=device_type)
                tensors[number] = torch.nn.Parameter(tensor, False) if is_parameter else tensor
            return tensors[number]

    return Unpickler(io.BytesIO(blueprint)).load()


def _find_local_class(module: str, name: str) -> type:
    """Finds a class that a function has defined, which cannot be imported."""
    pending: list[type] = [object]
    while pending:
        kind = pending.pop()
        if kind.__qualname__ == name and kind.__module__ == module:
            return kind
        pending += type.__subclasses__(kind)
    raise LookupError(f"the class `{name}` does not exist")
