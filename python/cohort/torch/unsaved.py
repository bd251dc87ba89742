"""Finds attributes of the model and the optimizers that change during training, but are in no `state_dict`.

A new rank would start with their initial values. That is harmless for a cache and wrong for a counter, and only the
script's author can tell which it is.
"""

import collections
import contextlib
import itertools
import json
import random
from collections.abc import Iterator
from typing import Any

import torch

from .dtensors import local_shard
from .state import TrainingState, with_numbered_names
from .tree import checksum, is_dense

MAX_DEPTH = 4
MAX_ITEMS = 64
MODULE_INTERNALS = frozenset(vars(torch.nn.Module()))
OPTIMIZER_INTERNALS = frozenset({"param_groups", "defaults", "_opt_called", "_step_count"})


class UnsavedState:
    def __init__(self, state: TrainingState) -> None:
        self._state = state
        self._saved_memory: set[int] = set()
        self._saved_objects: set[int] = set()
        self._initial = self._read()

    def changed_names(self) -> list[str]:
        return [name for name, value in self._read().items() if value != self._initial.get(name)]

    def _read(self) -> dict[str, str]:
        state = self._state
        packed = state.pack()
        self._saved_memory = {_memory_of(it) for it in packed.tensors.values() if is_dense(it)}
        self._saved_objects = {id(value) for value in state.extra_state.values()}

        attributes = {}
        for path, module in state.model.named_modules(prefix="model"):
            if type(module).get_extra_state is torch.nn.Module.get_extra_state:
                for name, value in {**vars(module), **module._buffers}.items():
                    if name not in MODULE_INTERNALS:
                        attributes[f"{path}.{name}"] = value

        for path, optimizer in with_numbered_names("optimizer", state.optimizers).items():
            if not type(optimizer).__module__.startswith("torch."):
                saved_text = json.dumps(packed.trees[path])
                for name, value in vars(optimizer).items():
                    if name not in OPTIMIZER_INTERNALS and f'"{name}"' not in saved_text:
                        attributes[f"{path}.{name}"] = value

        contents = {}
        for name, value in attributes.items():
            # An attribute that cannot be inspected, such as a tensor left over from `vmap`, must not end the run.
            with contextlib.suppress(Exception):
                if values := list(self._contents(value, MAX_DEPTH)):
                    contents[name] = repr(values)
        return contents

    def _contents(self, value: Any, depth: int) -> Iterator[object]:
        """Yields the unsaved numbers, strings and checksums in `value`."""
        if depth == 0 or id(value) in self._saved_objects:
            return

        if isinstance(value, int | float | str):
            yield value
        elif isinstance(value, torch.Tensor):
            # A tensor in the autograd graph is computed anew in each forward pass.
            is_stored = (
                is_dense(value)
                and not value.requires_grad
                and not isinstance(value, torch.nn.Parameter)
            )
            if is_stored and _memory_of(value) not in self._saved_memory:
                yield checksum(value)
        elif isinstance(value, torch.Generator):
            yield checksum(value.get_state())
        elif type(value) is random.Random:
            yield hash(value.getstate())
        elif type(value).__module__.startswith("numpy"):
            yield from _numpy_contents(value)
        elif isinstance(value, torch.optim.Optimizer):
            # A wrapper may forget the moments of the optimizer inside it.
            moments = (it for entry in value.state.values() for it in entry.values())
            yield from self._contents([it for it in moments if torch.is_tensor(it)], depth)
        elif isinstance(value, dict | list | tuple | collections.deque):
            items = reversed(dict.values(value) if isinstance(value, dict) else value)
            for item in itertools.islice(items, MAX_ITEMS):
                yield from self._contents(item, depth - 1)


def _memory_of(tensor: torch.Tensor) -> int:
    return int(local_shard(tensor).untyped_storage().data_ptr())


def _numpy_contents(value: Any) -> Iterator[object]:
    if hasattr(value, "bit_generator"):
        yield value.bit_generator.state
    elif hasattr(value, "get_state"):
        yield value.get_state()
    elif hasattr(value, "flat"):
        yield value.flat[:: max(1, value.size // MAX_ITEMS)].tolist()
