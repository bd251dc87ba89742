"""Allocates CPU memory for receiving a peer's training state. It uses huge pages or memory touched in advance,
because page faults would otherwise dominate the transfer time.
"""

import contextlib
import math
import mmap
from collections.abc import Sequence

import torch

TensorSpec = tuple[torch.dtype, torch.Size]
ALIGNMENT = 64


def allocate_tensors(specs: Sequence[TensorSpec]) -> list[torch.Tensor]:
    """Allocates tensors in huge pages, if available. Each has its own storage, but they are only freed together."""
    counts = [math.prod(shape) for _, shape in specs]
    sizes = [
        -(-count * dtype.itemsize // ALIGNMENT) * ALIGNMENT
        for count, (dtype, _) in zip(counts, specs, strict=True)
    ]

    memory = mmap.mmap(-1, max(sum(sizes), 1), mmap.MAP_PRIVATE)
    with contextlib.suppress(AttributeError, OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)

    tensors = []
    offset = 0
    for (dtype, shape), count, size in zip(specs, counts, sizes, strict=True):
        flat = (
            torch.frombuffer(memory, dtype=dtype, count=count, offset=offset)
            if count
            else torch.empty(0, dtype=dtype, device="cpu")
        )
        # Some optimizers reject views.
        tensors.append(flat.new_empty(0).set_(flat.untyped_storage()).resize_(shape))
        offset += size
    return tensors


class TensorPool:
    def __init__(self) -> None:
        self._preallocated: dict[tuple[str, TensorSpec], list[torch.Tensor]] = {}

    def prepare(self, part: str, specs: Sequence[TensorSpec]) -> None:
        """Allocates and touches tensors in advance, while a standby process waits to replace a rank."""
        for spec, tensor in zip(specs, allocate_tensors(specs), strict=True):
            self._preallocated.setdefault((part, spec), []).append(tensor.zero_())

    def take(self, layout: dict[str, TensorSpec]) -> dict[str, torch.Tensor]:
        """Returns a tensor for each entry in `layout`.

        Each part of the state gets a separate allocation, because a model copies the tensors that it loads, while
        an optimizer holds on to them.
        """
        tensors: dict[str, torch.Tensor] = {}
        missing: dict[str, list[str]] = {}
        for name, spec in layout.items():
            part = name.partition(".")[0]
            # Numbered parts such as `optimizer2` use the pool of `optimizer`.
            if available := self._preallocated.get((part.rstrip("0123456789"), spec)):
                tensors[name] = available.pop()
            else:
                missing.setdefault(part, []).append(name)

        for names in missing.values():
            tensors.update(
                zip(names, allocate_tensors([layout[name] for name in names]), strict=True)
            )
        return {name: tensors[name] for name in layout}

    def clear(self) -> None:
        self._preallocated.clear()
