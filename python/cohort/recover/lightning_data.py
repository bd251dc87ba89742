"""Samplers that let Lightning resume mid-epoch and reshard its data for a different world size."""

from __future__ import annotations

import itertools
import math
from collections.abc import Iterator
from typing import Any

from torch.utils.data import DataLoader, IterableDataset

from . import peers
from .hooks import rank


def batch_size(loader: object) -> int | None:
    size = getattr(getattr(loader, "batch_sampler", None), "batch_size", None)
    return size if isinstance(size, int) else None


def can_skip_without_loading(loader: Any) -> bool:
    """Returns whether batches can be skipped by index, without loading them."""
    is_standard_loader = (
        isinstance(loader, DataLoader) and type(loader).__iter__ is DataLoader.__iter__
    )
    return is_standard_loader and not isinstance(loader.dataset, IterableDataset)


class SkippingSampler:
    """Wraps a loader's sampler to skip its first `count` batches.

    Only the first iteration skips, because persistent workers keep this sampler for later epochs.
    """

    def __init__(self, loader: Any) -> None:
        self.count = 0
        self._loader = loader
        self._name = "sampler" if loader.batch_sampler is None else "batch_sampler"
        self._inner = getattr(loader, self._name)

    def __enter__(self) -> None:
        # DataLoader rejects `setattr` for its samplers.
        vars(self._loader)[self._name] = self

    def __exit__(self, *error: object) -> None:
        vars(self._loader)[self._name] = self._inner

    def __len__(self) -> int:
        return len(self._inner)

    def __iter__(self) -> Iterator[Any]:
        count = self.count
        self.count = 0
        yield from itertools.islice(self._inner, count, None)


class Strided:
    """Shards a sampler's indices across ranks, for a run that started without a DistributedSampler."""

    def __init__(self, sampler: Any) -> None:
        self.sampler = sampler

    def set_epoch(self, epoch: int) -> None:
        if hasattr(self.sampler, "set_epoch"):
            self.sampler.set_epoch(epoch)

    def __len__(self) -> int:
        return math.ceil(len(self.sampler) / peers.size())

    def __iter__(self) -> Iterator[Any]:
        order = peers.broadcast(list(self.sampler))
        # Like DistributedSampler, pad the last round with the first samples.
        world_size = peers.size()
        yield from itertools.islice(
            itertools.cycle(order), rank(), len(self) * world_size, world_size
        )
