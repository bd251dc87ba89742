"""Finds where a PyTorch model's Python code depends on the values of its inputs."""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

# These turn a tensor into a Python value, which a trace records as a constant.
VALUE_READERS = ("__bool__", "__int__", "__float__", "__index__", "item", "tolist", "numpy")


class _ValueReads(TorchFunctionMode):  # type: ignore[misc, unused-ignore]
    def __init__(self, inputs: Sequence[Any]) -> None:
        super().__init__()
        self.locations: set[str] = set()
        # Holds the tensors, so that their ids are not reused.
        self._derived = {id(it): it for it in inputs}

    def __torch_function__(
        self, function: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        result = function(*args, **(kwargs or {}))
        if any(id(it) in self._derived for it in tree_leaves((args, kwargs))):
            tensors = (it for it in tree_leaves(result) if isinstance(it, torch.Tensor))
            self._derived.update({id(it): it for it in tensors})
            if getattr(function, "__name__", "") in VALUE_READERS:
                caller = sys._getframe(1)
                self.locations.add(f"{caller.f_code.co_filename}:{caller.f_lineno}")
        return result


def find_value_reads(model: Callable[..., Any], inputs: Sequence[Any]) -> set[str]:
    """Returns each `FILE:LINE` that reads a value computed from `inputs`. Reading a shape does not count."""
    with torch.no_grad(), _ValueReads(inputs) as reads:
        model(*inputs)
    return set(reads.locations)
