"""Freezes a value into an immutable copy that is cheap to compare and to send, and thaws it again.

A frozen value is None, a number, a string, bytes, or a tuple that starts with one of the tags below. Checkpoints
store these tuples, so their layout must stay readable.
"""

from __future__ import annotations

import datetime
import decimal
import enum
import fractions
import functools
import math
import operator
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Mapping
from itertools import chain
from pathlib import PurePath
from typing import Any

import numpy
import torch

from . import blueprints
from .tensors import is_readable, is_shard, local_part, to_bytes

Frozen = Any

# (tag, the blueprint of the type and its arguments or None, items)
LIST, TUPLE, SET, DICT = "list", "tuple", "set", "dict"
# (tag, kind, requires_grad, device type, content). The content is (type, shape, bytes) if the tensor was copied, and
# otherwise its index among the referenced tensors.
TENSOR = "tensor"
# (tag, name, requires_grad): a parameter of the model, whose content the library saves.
WEIGHT = "weight"
# (tag, path, class name, blueprint or None): an object that is tracked under its own path, or not at all.
LINK = "link"
# (tag, blueprint)
CONSTANT = "constant"
# The attribute or variable does not exist.
ABSENT = ("absent",)

SCALAR_TYPES = {type(None), bool, int, float, complex, str, bytes}
CONSTANT_TYPES = (
    float,
    datetime.date,
    datetime.timedelta,
    enum.Enum,
    PurePath,
    range,
    slice,
    numpy.generic,
    torch.device,
    torch.dtype,
    decimal.Decimal,
    fractions.Fraction,
)
# Larger or further tensors of a value are referenced, and read only when a checkpoint is written.
MAX_COPIED_ELEMENTS = 4096
MAX_COPIED_TENSORS = 16


class TooLargeError(Exception):
    """A value has too many items to be compared after each step."""


def tag_of(frozen: Frozen) -> str | None:
    return frozen[0] if type(frozen) is tuple and frozen else None


def appended_items(before: Frozen, now: Frozen) -> tuple[Frozen, ...] | None:
    """Returns the new items if a list has only grown."""
    if tag_of(before) != LIST or tag_of(now) != LIST:
        return None
    count = len(before[2])
    return now[2][count:] if len(now[2]) > count and now[2][:count] == before[2] else None


class IdentityWatch:
    """Tells whether live collections still contain the very same objects, without a loop in Python."""

    def __init__(self, views: list[Collection[Any]]) -> None:
        self.views = views
        self._lengths = list(map(len, views))
        self._items = list(chain.from_iterable(views))

    def has_changed(self) -> bool:
        if list(map(len, self.views)) != self._lengths:
            return True
        return any(map(operator.is_not, chain.from_iterable(self.views), self._items))


@functools.lru_cache(256)
def _describe_type(kind: type, *arguments: object) -> bytes | None:
    if kind in (list, tuple, set, dict):
        return None
    # An empty blueprint fails only if the container has to be created.
    return blueprints.describe((kind, arguments), lambda item: None) or b""


def _describe_container(value: Any) -> bytes | None:
    kind: type = type(value)
    if isinstance(value, defaultdict):
        return _describe_type(kind, value.default_factory)
    if isinstance(value, deque):
        return _describe_type(kind, (), value.maxlen)
    return _describe_type(kind)


class Freezer:
    """Freezes one value, and records what it contains."""

    def __init__(
        self,
        link: Callable[[Any, str], Frozen],
        weight_name: Callable[[torch.Tensor], str | None],
        max_items: int,
        max_copies: int,
    ) -> None:
        self._link = link
        self._weight_name = weight_name
        self.items_left = max_items
        self.copies_left = max_copies
        self.views: list[Collection[Any]] = []
        self.containers: list[Any] = []
        self.copied: list[torch.Tensor] = []
        self.referenced: list[torch.Tensor] = []
        self.parameters: list[torch.Tensor] = []
        self.linked: list[Any] = []

    def freeze(self, value: Any, path: str) -> Frozen:
        kind = type(value)
        # NaN is kept as a constant, because it does not equal itself.
        if kind in SCALAR_TYPES and not (kind is float and math.isnan(value)):
            return value
        if isinstance(value, torch.Tensor):
            return self._freeze_tensor(value, path)
        if kind is numpy.ndarray and _is_viewable(value):
            return TENSOR, "array", False, "cpu", self._content(torch.from_numpy(value))
        if kind is torch.device:
            # The restarted process may have another GPU.
            value = torch.device(value.type)
        if isinstance(value, CONSTANT_TYPES):
            return CONSTANT, blueprints.describe(value, lambda item: None)
        if isinstance(value, (dict, list, deque, tuple, set, frozenset)):
            return self._freeze_container(value, path)
        return self._freeze_object(value, path)

    def _freeze_object(self, value: Any, path: str) -> Frozen:
        self.linked.append(value)
        return self._link(value, path)

    def _freeze_tensor(self, tensor: torch.Tensor, path: str) -> Frozen:
        is_parameter = isinstance(tensor, torch.nn.Parameter)
        if is_parameter:
            self.parameters.append(tensor)
        if (name := self._weight_name(tensor)) is not None:
            return WEIGHT, name, tensor.requires_grad
        if not is_readable(tensor):
            return self._freeze_object(tensor, path)

        kind = "parameter" if is_parameter else "tensor"
        requires_grad = tensor.requires_grad and tensor.is_leaf
        return TENSOR, kind, requires_grad, tensor.device.type, self._content(tensor)

    def _content(self, tensor: torch.Tensor) -> object:
        if self.copies_left and tensor.numel() <= MAX_COPIED_ELEMENTS and not is_shard(tensor):
            self.copies_left -= 1
            self.copied.append(tensor)
            return tensor.dtype, tuple(tensor.shape), to_bytes(tensor)

        self.referenced.append(tensor)
        return len(self.referenced) - 1

    def _freeze_container(self, value: Any, path: str) -> Frozen:
        self.items_left -= len(value)
        if self.items_left < 0:
            raise TooLargeError

        blueprint = _describe_container(value)
        self.containers.append(value)
        if isinstance(value, dict):
            self.views += [value.keys(), value.values()] if value else [value]
            pairs = []
            for index, (key, item) in enumerate(value.items()):
                item_path = f"{path}[{key if type(key) in SCALAR_TYPES else index!r}]"
                pairs.append((self.freeze(key, f"{item_path}.key"), self.freeze(item, item_path)))
            return DICT, blueprint, tuple(pairs)

        items = self.freeze_items(value, path)
        if isinstance(value, tuple):
            return TUPLE, blueprint, items
        self.views.append(value)
        if isinstance(value, (set, frozenset)):
            return SET, blueprint, frozenset(items)
        return LIST, blueprint, items

    def freeze_items(self, items: Any, path: str, start: int = 0) -> tuple[Frozen, ...]:
        return tuple(self.freeze(it, f"{path}[{index}]") for index, it in enumerate(items, start))


def _is_viewable(array: Any) -> bool:
    is_numeric = array.dtype.kind in "biufc" and array.dtype.isnative
    return bool(is_numeric and array.flags.writeable and min(array.strides, default=0) >= 0)


class Thawer:
    """Restores values. It changes tensors and containers in place, so that other references to them stay valid."""

    def __init__(
        self,
        resolve: Callable[[Frozen, Any], Any],
        weights: Mapping[str, torch.Tensor],
        relocate: Callable[[str], str],
    ) -> None:
        self._resolve = resolve
        self._weights = weights
        self._relocate = relocate
        # The addresses of tensors and the IDs of containers that are already right. A value that shares one of
        # them at the start, but differs in the checkpoint, gets a new object.
        self.settled_tensors: set[int] = set()
        self.settled_containers: dict[int, Frozen] = {}

    def thaw(self, frozen: Frozen, current: Any, tensors: list[torch.Tensor]) -> Any:
        tag = tag_of(frozen)
        if tag is None:
            return self._relocate(frozen) if type(frozen) is str else frozen
        if tag == CONSTANT:
            value = blueprints.build(frozen[1], self._weights.__getitem__)
            return type(value)(self._relocate(str(value))) if isinstance(value, PurePath) else value
        if tag == LINK:
            return self._resolve(frozen, current)
        if tag == WEIGHT:
            return self._weights[frozen[1]].requires_grad_(frozen[2])
        if tag == TENSOR:
            return self._thaw_tensor(frozen, current, tensors)
        return self._thaw_container(frozen, current, tensors)

    def _thaw_tensor(self, frozen: Frozen, current: Any, tensors: list[torch.Tensor]) -> Any:
        _, kind, requires_grad, device_type, content = frozen
        saved = tensors[content] if isinstance(content, int) else _from_bytes(*content)
        if kind == "array":
            is_array = type(current) is numpy.ndarray and _is_viewable(current)
            is_restored = is_array and self._copy_into(torch.from_numpy(current), saved)
            return current if is_restored else saved.clone().numpy()

        is_tensor = isinstance(current, torch.Tensor) and current.is_leaf and is_readable(current)
        is_same_device = is_tensor and current.device.type == device_type
        if is_same_device and self._copy_into(current, saved):
            return current.requires_grad_(requires_grad)
        if is_shard(current):
            raise ValueError("its shard has another shape")

        tensor = saved.to(device_type, copy=True)
        if kind == "parameter":
            return torch.nn.Parameter(tensor, requires_grad)
        return tensor.requires_grad_(requires_grad)

    def _copy_into(self, tensor: torch.Tensor, saved: torch.Tensor) -> bool:
        target = local_part(tensor).detach()
        if target.shape != saved.shape or target.dtype != saved.dtype or target.is_inference():
            return False
        is_view = tensor._base is not None and not isinstance(tensor, torch.nn.Parameter)
        if is_view or target.data_ptr() in self.settled_tensors:
            return bool(torch.equal(target.cpu(), saved))

        target.copy_(saved)
        self.settled_tensors.add(target.data_ptr())
        return True

    def _thaw_container(self, frozen: Frozen, current: Any, tensors: list[torch.Tensor]) -> Any:
        tag, blueprint, frozen_items = frozen
        base: Any = {LIST: list, TUPLE: tuple, SET: set, DICT: dict}[tag]
        is_same_kind = isinstance(current, (list, deque) if tag == LIST else base)

        items: Any
        if tag == DICT:
            previous = dict(current) if is_same_kind else {}
            pairs = [(self.thaw(key, None, tensors), it) for key, it in frozen_items]
            items = {key: self.thaw(it, previous.get(key), tensors) for key, it in pairs}
        else:
            remaining = iter(current if is_same_kind else ())
            items = [self.thaw(it, next(remaining, None), tensors) for it in frozen_items]

        is_reusable = is_same_kind and _describe_container(current) == blueprint
        if is_reusable and tag == TUPLE and list(map(id, items)) == list(map(id, current)):
            return current
        is_mutable = is_reusable and tag != TUPLE
        if is_mutable and self.settled_containers.setdefault(id(current), frozen) == frozen:
            return _fill(current, items)
        if blueprint is None:
            return base(items)

        kind, arguments = blueprints.build(blueprint, self._weights.__getitem__)
        if issubclass(kind, (tuple, frozenset)):
            return getattr(kind, "_make", kind)(items)
        return _fill(kind(*arguments), items)


def _fill(container: Any, items: Any) -> Any:
    container.clear()
    if isinstance(container, dict):
        for key, item in items.items():
            container[key] = item
    elif isinstance(container, set):
        container.update(items)
    else:
        container.extend(items)
    return container


def _from_bytes(dtype: torch.dtype, shape: tuple[int, ...], content: bytes) -> torch.Tensor:
    if not content:
        return torch.empty(shape, dtype=dtype, device="cpu")
    return torch.frombuffer(bytearray(content), dtype=dtype).reshape(shape)
