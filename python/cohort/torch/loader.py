"""Reads a rank's microbatches, in the training process or ahead of it in others."""

import random
import sys
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch
from torch.utils.data import DataLoader, default_collate

from .order import Microbatch, derive


def reseed(*parts: int | str, device: torch.device | None = None) -> None:
    """Seeds the global generators of PyTorch, Python and NumPy."""
    seed = derive(*parts)
    # `torch.manual_seed` also visits every kind of accelerator, which takes far longer.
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


class Reader:
    """The data set as one whose items are microbatches."""

    def __init__(self, dataset: Any, collate: Callable[[list[Any]], Any] | None, seed: int) -> None:
        self.dataset, self.collate, self.seed = dataset, collate or default_collate, seed

    def __getitem__(self, wanted: Microbatch) -> tuple[Microbatch, Any]:
        reseed(self.seed, "data", wanted.step, wanted.number)
        if isinstance(self.dataset, int):
            samples = wanted.samples
        elif getattr(self.dataset, "__getitems__", None):
            samples = self.dataset.__getitems__(wanted.samples)
        else:
            samples = [self.dataset[index] for index in wanted.samples]
        return wanted, self.collate(samples)


def unchanged(item: Any) -> Any:
    return item


class Schedule:
    """A sampler whose content can be replaced."""

    def __init__(self) -> None:
        self.microbatches: Iterator[Microbatch] = iter(())

    def __iter__(self) -> Iterator[Microbatch]:
        return self.microbatches


class Loader:
    def __init__(self, reader: Reader, workers: int, device: torch.device) -> None:
        self._reader, self._device, self._schedule = reader, device, Schedule()
        self._loader: Any = None
        self._ahead: Any = None
        if workers:
            self._loader = DataLoader(
                reader,  # type: ignore[arg-type, unused-ignore]
                batch_size=None,
                sampler=self._schedule,
                collate_fn=unchanged,
                num_workers=workers,
                persistent_workers=True,
                pin_memory=device.type == "cuda",
            )
            # Forks them now: they must not inherit the connections to other ranks, and a spare has time.
            self._ahead = iter(self._loader)

    def expect(self, microbatches: Iterator[Microbatch]) -> None:
        """Drops what was read ahead. These will be asked for next."""
        if self._loader is not None:
            self._schedule.microbatches = microbatches
            self._ahead = iter(self._loader)

    def read(self, wanted: Microbatch) -> tuple[Microbatch, Any]:
        """What was really read, and its batch on the device."""
        found, batch = self._reader[wanted] if self._loader is None else next(self._ahead)
        return found, batch if self._device.type == "cpu" else moved(batch, self._device)

    def close(self) -> None:
        self._loader = self._ahead = None
