"""Reproduces the sample order of a resumed epoch.

An unseeded sampler uses the process's global RNGs. Their states are recorded at the start of each epoch and
restored before the loader is restarted. Every process stores the records of all ranks, because any of them may be
the only one left to save.
"""

from __future__ import annotations

import importlib
import random
import zlib
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from .hooks import rank, tell
from .peers import all_gather

# The state of each source of randomness, by name, in JSON-serializable form.
RngStates = dict[str, Any]

# Samplers whose order depends only on the recorded states and the epoch.
REPRODUCIBLE_SAMPLERS = {
    "BatchSampler",
    "BatchSamplerShard",
    "DistributedSampler",
    "DistributedSamplerWrapper",
    "LengthGroupedSampler",
    "RandomSampler",
    "SeedableRandomSampler",
    "SequentialSampler",
    "Strided",
    "SubsetRandomSampler",
    "WeightedRandomSampler",
}
SAMPLER_ATTRIBUTES = ("batch_sampler", "sampler", "_sampler")


def parts(loaders: Iterable[Any]) -> list[Any]:
    """Returns the loaders and, recursively, their samplers and datasets."""
    components = {}
    queue = list(loaders)
    while queue:
        component = queue.pop(0)
        if component is not None and id(component) not in components:
            components[id(component)] = component
            queue += [
                _instance_attribute(component, name)
                for name in ("base_dataloader", "dataset", *SAMPLER_ATTRIBUTES)
            ]
    return list(components.values())


def _instance_attribute(component: object, name: str) -> Any:
    return getattr(component, "__dict__", {}).get(name)


def find_unreproducible_source(loaders: list[Any]) -> str | None:
    """Returns the class name of a stream or sampler whose order may depend on unrecorded state."""
    for loader in loaders:
        if not isinstance(loader, DataLoader) or not getattr(loader, "in_order", True):
            return type(loader).__name__
        if isinstance(loader.dataset, IterableDataset):
            return type(loader.dataset).__name__

    samplers = (
        _instance_attribute(component, name)
        for component in parts(loaders)
        for name in SAMPLER_ATTRIBUTES
    )
    names = (type(sampler).__name__ for sampler in samplers if sampler is not None)
    return next((name for name in names if name not in REPRODUCIBLE_SAMPLERS), None)


def warn_if_order_unverified(loaders: list[Any], batches: int) -> None:
    if name := find_unreproducible_source(loaders):
        tell(
            f"warning: --recover skips the first {batches} batches of `{name}`, but cannot check their order; samples "
            "are repeated or skipped unless the order depends only on the epoch and on the seeds of Python, NumPy and PyTorch"
        )


class RngTracker:
    """Tracks a process's sources of randomness and their states at the start of the epoch."""

    def __init__(self) -> None:
        # The states recorded at the start of the epoch, indexed by rank and then by recording point.
        self.records: list[list[RngStates]] = []
        self._own: list[RngStates] = []
        self._sources: dict[str, _RngAccessors] = {}
        self.follow([])

    def follow(self, loaders: list[Any]) -> None:
        """Tracks the generators and seeds of these loaders, in addition to the global RNGs."""
        numpy: Any = importlib.import_module("numpy")

        def set_python(state: list[Any]) -> None:
            random.setstate((state[0], tuple(state[1]), state[2]))

        def get_numpy() -> Any:
            name, keys, *rest = numpy.random.get_state()
            return [name, keys.tobytes().hex(), *rest]

        def set_numpy(state: list[Any]) -> None:
            keys = numpy.frombuffer(bytes.fromhex(state[1]), numpy.uint32)
            numpy.random.set_state((state[0], keys, *state[2:]))

        self._sources = {
            "python": (random.getstate, set_python, random.seed),
            "numpy": (get_numpy, set_numpy, numpy.random.seed),
            "torch": _generator_accessors(torch.default_generator),
        }
        if torch.cuda.is_initialized():
            self._sources["cuda"] = _generator_accessors(
                torch.cuda.default_generators[torch.cuda.current_device()]
            )

        components = parts(loaders)
        generators = {
            id(it): it
            for it in (_instance_attribute(component, "generator") for component in components)
        }
        for index, source in enumerate(
            g for g in generators.values() if isinstance(g, torch.Generator)
        ):
            self._sources[f"generator {index}"] = _generator_accessors(source)

        for name in ("seed", "initial_seed", "epoch"):
            seeded_samplers = (
                it
                for it in components
                if type(it).__name__ in REPRODUCIBLE_SAMPLERS and name in vars(it)
            )
            for index, source in enumerate(seeded_samplers):
                accessors = partial(getattr, source, name), partial(setattr, source, name)
                self._sources[f"{name} {index}"] = (*accessors, None)

    def states(self) -> RngStates:
        """Returns the current states, except for the sampler epochs, which the training loop sets."""
        sources = self._sources.items()
        return {
            name: get_state() for name, (get_state, _, _) in sources if not name.startswith("epoch")
        }

    def record(self, moment: int, is_last: bool) -> None:
        """Records the states at one point in an epoch's startup. The last point runs a collective."""
        self._own[moment:] = [
            {name: get_state() for name, (get_state, _, _) in self._sources.items()}
        ]
        if is_last:
            self.records = all_gather(self._own)

    def replay(self, moment: int) -> None:
        """Restores the states that this rank recorded at `moment`."""
        self.put(self.records[rank() % len(self.records)][moment])

    def put(self, states: RngStates) -> None:
        for name, state in states.items():
            if name in self._sources:
                self._sources[name][1](state)

    def restore(self, states: RngStates, saving_rank: int) -> None:
        """Restores the states of the rank that saved, reseeding those that differed between ranks."""
        for name, state in states.items():
            if name in self._sources:
                _, set_state, seed = self._sources[name]
                epoch_start_states = [record[-1].get(name) for record in self.records]
                if rank() == saving_rank or all(
                    it == epoch_start_states[0] for it in epoch_start_states
                ):
                    set_state(state)
                elif seed:
                    seed(zlib.crc32(f"{rank()} {state}".encode()))


# The functions that get, set and reseed one source of randomness.
_RngAccessors = tuple[Callable[[], Any], Callable[[Any], Any], Callable[[int], Any] | None]


def _generator_accessors(generator: torch.Generator) -> _RngAccessors:
    return (
        lambda: generator.get_state().numpy().tobytes().hex(),
        lambda state: generator.set_state(
            torch.frombuffer(bytearray.fromhex(state), dtype=torch.uint8)
        ),
        generator.manual_seed,
    )
