"""Main memory for the state of a peer. Most of a transfer's time would go into the first use of small pages."""

import contextlib
import math
import mmap
from collections.abc import Sequence

import torch

Kind = tuple[torch.dtype, torch.Size]
ALIGNMENT = 64


def blank(kinds: Sequence[Kind]) -> list[torch.Tensor]:
    """Tensors in huge pages, if the system has them. Each has its own storage, but they are only freed together."""
    counts = [math.prod(shape) for _, shape in kinds]
    sizes = [
        -(-count * dtype.itemsize // ALIGNMENT) * ALIGNMENT
        for count, (dtype, _) in zip(counts, kinds, strict=True)
    ]
    memory = mmap.mmap(-1, max(sum(sizes), 1), mmap.MAP_PRIVATE)
    with contextlib.suppress(AttributeError, OSError):
        memory.madvise(mmap.MADV_HUGEPAGE)
    tensors, at = [], 0
    for (dtype, shape), count, size in zip(kinds, counts, sizes, strict=True):
        flat = (
            torch.frombuffer(memory, dtype=dtype, count=count, offset=at)
            if count
            else torch.empty(0, dtype=dtype, device="cpu")
        )
        # Some optimizers refuse views.
        tensors.append(flat.new_empty(0).set_(flat.untyped_storage()).resize_(shape))
        at += size
    return tensors


class Room:
    def __init__(self) -> None:
        self._ready: dict[tuple[str, Kind], list[torch.Tensor]] = {}

    def prepare(self, part: str, kinds: Sequence[Kind]) -> None:
        """For a spare, which has time."""
        for kind, tensor in zip(kinds, blank(kinds), strict=True):
            self._ready.setdefault((part, kind), []).append(tensor.zero_())

    def take(self, layout: dict[str, Kind]) -> dict[str, torch.Tensor]:
        """The parts of the state stay apart, because a model copies its tensors, and an optimizer keeps them."""
        found: dict[str, torch.Tensor] = {}
        lacking: dict[str, list[str]] = {}
        for name, kind in layout.items():
            part = name.partition(".")[0]
            if ready := self._ready.get((part.rstrip("0123456789"), kind)):
                found[name] = ready.pop()
            else:
                lacking.setdefault(part, []).append(name)
        for names in lacking.values():
            found.update(zip(names, blank([layout[name] for name in names]), strict=True))
        return {name: found[name] for name in layout}

    def clear(self) -> None:
        self._ready.clear()
