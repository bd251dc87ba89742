"""Lightning's training data: its place in a resumed epoch, and its division among another number of processes."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from . import peers
from .hooks import rank


def batch_size(loader: Any) -> int | None:
    size = getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
    return size if isinstance(size, int) else None


def is_indexed(loader: Any) -> bool:
    """Whether batches can be skipped without loading them."""
    is_plain = isinstance(loader, DataLoader) and type(loader).__iter__ is DataLoader.__iter__
    return is_plain and not isinstance(loader.dataset, IterableDataset)


class Skipping:
    """A loader's sampler without its first `count` batches, once. Persistent workers keep it for later epochs."""

    def __init__(self, loader: Any) -> None:
        self.count = 0
        self._loader = loader
        self._name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        self._inner = getattr(loader, self._name)

    def __enter__(self) -> None:
        # A DataLoader refuses `setattr` for its samplers.
        vars(self._loader)[self._name] = self

    def __exit__(self, *error: object) -> None:
        vars(self._loader)[self._name] = self._inner

    def __len__(self) -> int:
        return len(self._inner)

    def __iter__(self) -> Iterator[Any]:
        count, self.count = self.count, 0
        yield from itertools.islice(self._inner, count, None)


class Strided:
    """Divides the order of a sampler among the ranks, for a training that began without a DistributedSampler."""

    def __init__(self, sampler: Any) -> None:
        self.sampler = sampler

    def set_epoch(self, epoch: int) -> None:
        if hasattr(self.sampler, "set_epoch"):
            self.sampler.set_epoch(epoch)

    def __len__(self) -> int:
        return math.ceil(len(self.sampler) / peers.size())

    def __iter__(self) -> Iterator[Any]:
        order = peers.from_first(list(self.sampler))
        # Like DistributedSampler, it fills the last round with the first samples.
        size = peers.size()
        yield from itertools.islice(itertools.cycle(order), rank(), len(self) * size, size)
