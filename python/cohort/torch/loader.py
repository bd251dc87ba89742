"""Loads a rank's microbatches, either in the training process or prefetched by worker processes."""

import random
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader, default_collate

from .order import Microbatch, derive_seed


def reseed(*parts: int | str, device: torch.device | None = None) -> None:
    """Seeds the global generators of PyTorch, Python and NumPy."""
    seed = derive_seed(*parts)
    # Avoid `torch.manual_seed`, which seeds every accelerator backend and is far slower.
    torch.default_generator.manual_seed(seed)
    if device is not None and device.type == "cuda":
        torch.cuda.manual_seed(seed)
    random.seed(seed)
    if "numpy" in sys.modules:
        sys.modules["numpy"].random.seed(seed >> 32)


def moved(batch: Any, device: torch.device) -> Any:
    if isinstance(batch, torch.Tensor):
        return batch.to(device, non_blocking=True)
    if hasattr(batch, "to"):
        return batch.to(device)
    if isinstance(batch, Mapping):
        return {key: moved(value, device) for key, value in batch.items()}
    if isinstance(batch, list | tuple):
        values = [moved(value, device) for value in batch]
        return type(batch)(*values) if hasattr(batch, "_fields") else type(batch)(values)
    return batch


class MicrobatchDataset:
    """Wraps a dataset so that each item is a collated microbatch."""

    def __init__(self, dataset: Any, collate: Callable[[list[Any]], Any] | None, seed: int) -> None:
        self.dataset = dataset
        self.collate = collate or default_collate
        self.seed = seed

    def __getitem__(self, microbatch: Microbatch) -> tuple[Microbatch, Any]:
        reseed(self.seed, "data", microbatch.step, microbatch.number)
        if isinstance(self.dataset, int):
            samples = microbatch.samples
        elif getattr(self.dataset, "__getitems__", None):
            samples = self.dataset.__getitems__(microbatch.samples)
        else:
            samples = [self.dataset[index] for index in microbatch.samples]
        return microbatch, self.collate(samples)


def identity(item: Any) -> Any:
    return item


class ReplaceableSampler:
    """A sampler whose content can be replaced."""

    def __init__(self) -> None:
        self.microbatches: Iterator[Microbatch] = iter(())

    def __iter__(self) -> Iterator[Microbatch]:
        return self.microbatches


class MicrobatchLoader:
    def __init__(self, dataset: MicrobatchDataset, workers: int, device: torch.device) -> None:
        self._reader = dataset
        self._device = device
        self._schedule = ReplaceableSampler()
        self._loader: Any = None
        self._ahead: Any = None
        if workers:
            self._loader = DataLoader(
                dataset,  # type: ignore[arg-type, unused-ignore]
                batch_size=None,
                sampler=self._schedule,
                collate_fn=identity,
                num_workers=workers,
                persistent_workers=True,
                pin_memory=device.type == "cuda",
            )
            # Fork the workers now, so that they inherit no connections to other ranks. A standby process also gets
            # this work done before it has to replace a rank.
            self._ahead = iter(self._loader)

    def expect(self, microbatches: Iterator[Microbatch]) -> None:
        """Discards prefetched batches and starts prefetching `microbatches`."""
        if self._loader is not None:
            self._schedule.microbatches = microbatches
            self._ahead = iter(self._loader)

    def read(self, requested: Microbatch) -> tuple[Microbatch, Any]:
        """Returns the microbatch that was actually read, and its data on the device."""
        loaded, batch = self._reader[requested] if self._loader is None else next(self._ahead)
        return loaded, batch if self._device.type == "cpu" else moved(batch, self._device)

    def close(self) -> None:
        self._loader = self._ahead = None
