"""Returns a loader that Accelerate has prepared to a position in an epoch, by reading the epoch again."""

import collections
import random
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import numpy as np
import torch

from .errors import raise_usage_error
from .tree import checksum

# Accelerate reads one batch ahead, so the last two fetches have read the batches that are not trained yet.
PENDING_FETCHES = 2


class LoaderPass:
    """One pass over a loader, which records what is needed to repeat it."""

    def __init__(self, loader: Any, batches: Iterator[Any]) -> None:
        self.batch: Any = None
        self.batch_index = -1
        self._loader = loader
        self._batches = batches
        self._start = {"random": random_state(), "loader": loader_state(loader)}
        self._fetch_states: collections.deque[Any] = collections.deque(maxlen=PENDING_FETCHES)

    def advance(self) -> bool:
        """Fetches the next `batch`. Returns false at the end."""
        self._fetch_states.append((self.batch_index + 1, random_state()))
        try:
            self.batch = next(self._batches)
        except StopIteration:
            return False
        self.batch_index += 1
        return True

    def position(self) -> dict[str, Any]:
        return {
            "start": self._start,
            "batch_index": self.batch_index,
            "fetch_states": dict(self._fetch_states),
            "random": random_state(),
            "checksums": _checksums(self.batch),
        }

    def seek(self, position: Mapping[str, Any]) -> bool:
        """Advances a new pass to a saved position. Returns whether it has found the same batch there."""
        self._start = position["start"]
        restore_loader(self._loader, self._start["loader"])
        restore_random_state(self._start["random"])

        for index in range(position["batch_index"] + 1):
            # Augmentation shares its generators with the training steps, which are not repeated.
            if index in position["fetch_states"]:
                restore_random_state(position["fetch_states"][index])
            if not self.advance():
                raise_usage_error(
                    f"the loader has {index} batches, but the checkpoint continues with batch "
                    f"{position['batch_index'] + 1}; restore the data, or start a new run"
                )

        restore_random_state(position["random"])
        return bool(_checksums(self.batch) == position["checksums"])


def intercept_iteration(loader: Any, wrap: Callable[[Iterator[Any]], Iterator[Any]]) -> None:
    """Passes each new iterator of this loader through `wrap`."""
    base = type(loader)
    subclass = type(base.__name__, (base,), {"__iter__": lambda self: wrap(base.__iter__(self))})
    # Accelerate hides `__class__` behind a read-only property.
    vars(object)["__class__"].__set__(loader, subclass)


def loader_state(loader: Any) -> dict[str, Any]:
    """Returns what decides the order of the loader's next pass, apart from the global generators."""
    return {
        "iteration": loader.iteration,
        "has_started": _has_started(loader),
        "seeds": [sampler.initial_seed for sampler in _seeded_samplers(loader)],
        "generators": [generator.get_state() for generator in _generators(loader)],
    }


def restore_loader(loader: Any, state: Mapping[str, Any]) -> None:
    loader.set_epoch(state["iteration"])
    if state["has_started"] and not _has_started(loader):
        iter(loader.base_dataloader)

    for sampler, seed in zip(_seeded_samplers(loader), state["seeds"], strict=False):
        sampler.initial_seed = seed
    for generator, saved in zip(_generators(loader), state["generators"], strict=False):
        generator.set_state(saved)


def _has_started(loader: Any) -> bool:
    """Returns whether a loader that keeps its iterator has had its first pass, which draws other random numbers."""
    is_only_prepared = getattr(loader, "_initial_iter_for_state_dict", False)
    return loader._iterator is not None and not is_only_prepared


def _parts(source: Any) -> list[Any]:
    """Lists a loader and the samplers and datasets inside it."""
    parts = [source]
    for part in parts:
        for name in ("batch_sampler", "sampler", "dataset"):
            inner = getattr(part, "__dict__", {}).get(name)
            if inner is not None and all(inner is not known for known in parts):
                parts.append(inner)
    return parts


def _seeded_samplers(loader: Any) -> list[Any]:
    return [part for part in _parts(loader.base_dataloader) if hasattr(part, "initial_seed")]


def _generators(loader: Any) -> list[torch.Generator]:
    # A seeded sampler creates its generator late, and seeds it for each pass.
    parts = [part for part in _parts(loader.base_dataloader) if not hasattr(part, "initial_seed")]
    generators = [getattr(part, "generator", None) for part in parts]
    return [generator for generator in generators if isinstance(generator, torch.Generator)]


def random_state() -> dict[str, Any]:
    return {
        "python": random.getstate(),
        "numpy": np.random.get_state(),
        "torch": torch.get_rng_state(),
        "cuda": torch.cuda.get_rng_state() if torch.cuda.is_initialized() else None,
    }


def restore_random_state(state: Mapping[str, Any]) -> None:
    random.setstate(state["python"])
    np.random.set_state(state["numpy"])
    torch.set_rng_state(state["torch"])
    if state["cuda"] is not None and torch.cuda.is_available():
        torch.cuda.set_rng_state(state["cuda"])


def _checksums(batch: Any) -> list[int]:
    if isinstance(batch, Mapping):
        batch = list(batch.values())
    if isinstance(batch, list | tuple):
        return sorted(value for item in batch for value in _checksums(item))
    if isinstance(batch, torch.Tensor) and batch.layout == torch.strided and not batch.is_nested:
        return [checksum(batch.detach())]
    return []
