"""Warns if a training loader's worker processes draw random numbers, because no checkpoint has their generators.

A restart skips finished batches without loading them, so the workers' generators fall behind. Forked workers inherit
a hook that compares their generators around the first batches, and report a change through shared memory.
"""

from __future__ import annotations

import itertools
import mmap
import multiprocessing
import pickle
import random
from collections.abc import Callable
from contextlib import ExitStack
from types import ModuleType
from typing import Any

import numpy
import torch
from torch.utils.data import DataLoader, IterableDataset, get_worker_info
from torch.utils.data._utils.fetch import _IterableDatasetFetcher, _MapDatasetFetcher

from .hooks import tell, wrap_function
from .order import parts

# An augmentation draws a number even when it leaves a sample unchanged, so few batches are enough.
CHECKED_BATCHES = 2
# These bound the search for generators among the attributes of a dataset and a collator.
MAX_SEARCHED_OBJECTS = 2000
MAX_SEARCHED_ITEMS = 50


class LoaderWorkerWatch:
    def __init__(self) -> None:
        self._datasets: list[Any] = []
        self._is_installed = False
        self._has_uncheckable_workers = False
        self._has_warned = False
        # One byte that forked workers share with this process.
        self._has_drawn = mmap.mmap(-1, 1)
        # Each worker counts in its own copy.
        self._checked_batches = 0

    def follow(self, loaders: list[Any], undo: ExitStack) -> None:
        """Watches these loaders. Must be called before they start their workers."""
        affected = [it for it in parts(loaders) if _loses_worker_generators(it)]
        self._datasets = [loader.dataset for loader in affected]
        self._has_uncheckable_workers = any(_start_method(it) != "fork" for it in affected)

        if affected and not self._is_installed:
            self._is_installed = True
            wrap_function(_MapDatasetFetcher, "fetch", self._fetch, undo)
            wrap_function(_IterableDatasetFetcher, "fetch", self._fetch, undo)

    def _fetch(self, fetch: Callable[..., Any], fetcher: Any, indices: Any) -> Any:
        is_watched = get_worker_info() and any(fetcher.dataset is it for it in self._datasets)
        if not is_watched or self._checked_batches == CHECKED_BATCHES:
            return fetch(fetcher, indices)

        self._checked_batches += 1
        states_before = generator_states(fetcher)
        samples = fetch(fetcher, indices)
        if generator_states(fetcher) != states_before:
            self._has_drawn[0] = 1
        return samples

    def warn_once(self) -> None:
        if self._has_warned or not (self._has_drawn[0] or self._has_uncheckable_workers):
            return

        self._has_warned = True
        draws = "draw" if self._has_drawn[0] else "may draw"
        tell(
            f"warning: --recover does not keep the random numbers that the DataLoader's workers {draws}, so random "
            "augmentation or masking differs after a restart, while the order of the samples stays the same; for an "
            "identical result, use no workers, or seed a new generator from the epoch and the sample's index"
        )


def _loses_worker_generators(loader: object) -> bool:
    if not isinstance(loader, DataLoader) or not loader.num_workers:
        return False
    # A stream's epoch is read again, which repeats the draws of workers that have started with that epoch.
    return loader.persistent_workers or not isinstance(loader.dataset, IterableDataset)


def _start_method(loader: Any) -> str:
    if loader.multiprocessing_context is not None:
        return str(loader.multiprocessing_context.get_start_method())
    # Without `allow_none`, the script could no longer choose a method. The first in the list is the default.
    chosen_method = multiprocessing.get_start_method(allow_none=True)
    return chosen_method or multiprocessing.get_all_start_methods()[0]


def generator_states(root: object) -> list[bytes]:
    """Returns the states of the global generators, and of those among the nested attributes of `root`."""
    states = [
        pickle.dumps(random.getstate()),
        pickle.dumps(numpy.random.get_state()),
        torch.get_rng_state().numpy().tobytes(),
    ]

    found = [root]
    found_ids = {id(root)}
    for value in itertools.islice(found, MAX_SEARCHED_OBJECTS):
        if isinstance(value, torch.Generator):
            states.append(value.get_state().numpy().tobytes())
        elif isinstance(value, random.SystemRandom):
            continue
        elif isinstance(value, random.Random):
            states.append(pickle.dumps(value.getstate()))
        elif isinstance(value, numpy.random.Generator | numpy.random.RandomState):
            states.append(pickle.dumps(value))
        else:
            new_children = [it for it in _children(value) if id(it) not in found_ids]
            found_ids.update(map(id, new_children))
            found += new_children
    return states


def _children(value: Any) -> list[object]:
    # Subclasses of containers are not iterated, because that might load samples.
    if type(value) in (list, tuple):
        return list(value[:MAX_SEARCHED_ITEMS])
    if isinstance(value, type | ModuleType):
        return []

    attributes = value if type(value) is dict else getattr(value, "__dict__", None)
    if type(attributes) is not dict:
        return []
    return list(itertools.islice(attributes.values(), MAX_SEARCHED_ITEMS))
