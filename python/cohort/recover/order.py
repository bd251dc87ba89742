"""Gives a resumed epoch the order that it had.

A sampler without a seed draws from the process's random numbers. So their states are recorded when an epoch begins, and
set again before its loader is started a second time. Each process has the records of all, because any may be the survivor.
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
from .peers import gather

#: The states of all sources, by their names. It is JSON.
States = dict[str, Any]

#: Samplers whose order follows from the recorded states, and the epoch.
KNOWN = {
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
SAMPLERS = ("batch_sampler", "sampler", "_sampler")


def parts(loaders: Iterable[Any]) -> list[Any]:
    """The loaders with their samplers and data sets."""
    found, waiting = {}, list(loaders)
    while waiting:
        part = waiting.pop(0)
        if part is not None and id(part) not in found:
            found[id(part)] = part
            waiting += [_field(part, name) for name in ("base_dataloader", "dataset", *SAMPLERS)]
    return list(found.values())


def _field(part: Any, name: str) -> Any:
    return getattr(part, "__dict__", {}).get(name)


def unknown_order(loaders: list[Any]) -> str | None:
    """The class of a stream or sampler whose order may depend on more than what is recorded."""
    for loader in loaders:
        if not isinstance(loader, DataLoader) or not getattr(loader, "in_order", True):
            return type(loader).__name__
        if isinstance(loader.dataset, IterableDataset):
            return type(loader.dataset).__name__
    samplers = (_field(part, name) for part in parts(loaders) for name in SAMPLERS)
    names = (type(sampler).__name__ for sampler in samplers if sampler is not None)
    return next((name for name in names if name not in KNOWN), None)


def warn_of_unknown_order(loaders: list[Any], batches: int) -> None:
    if name := unknown_order(loaders):
        tell(
            f"warning: --recover skips the first {batches} batches of `{name}`, but cannot check their order; samples "
            "are repeated or left out unless it depends only on the epoch and on the seeds of Python, NumPy and PyTorch"
        )


class Order:
    """The sources of randomness of a process, and their states at the start of the epoch."""

    def __init__(self) -> None:
        #: For each rank, the states at each moment of the epoch's start.
        self.records: list[list[States]] = []
        self._own: list[States] = []
        self._sources: dict[str, _Source] = {}
        self.follow([])

    def follow(self, loaders: list[Any]) -> None:
        """Adds the generators and seeds of these loaders to the global ones."""
        numpy: Any = importlib.import_module("numpy")

        def set_python(state: Any) -> None:
            random.setstate((state[0], tuple(state[1]), state[2]))

        def get_numpy() -> Any:
            name, keys, *rest = numpy.random.get_state()
            return [name, keys.tobytes().hex(), *rest]

        def set_numpy(state: Any) -> None:
            keys = numpy.frombuffer(bytes.fromhex(state[1]), numpy.uint32)
            numpy.random.set_state((state[0], keys, *state[2:]))

        self._sources = {
            "python": (random.getstate, set_python, random.seed),
            "numpy": (get_numpy, set_numpy, numpy.random.seed),
            "torch": _source_of(torch.default_generator),
        }
        if torch.cuda.is_initialized():
            self._sources["cuda"] = _source_of(
                torch.cuda.default_generators[torch.cuda.current_device()]
            )
        found = parts(loaders)
        generators = {id(it): it for it in (_field(part, "generator") for part in found)}
        for at, it in enumerate(g for g in generators.values() if isinstance(g, torch.Generator)):
            self._sources[f"generator {at}"] = _source_of(it)
        for name in ("seed", "initial_seed", "epoch"):
            seeded = (it for it in found if type(it).__name__ in KNOWN and name in vars(it))
            for at, it in enumerate(seeded):
                pair = partial(getattr, it, name), partial(setattr, it, name)
                self._sources[f"{name} {at}"] = (*pair, None)

    def states(self) -> States:
        """Without the samplers' epochs, which the loop sets."""
        sources = self._sources.items()
        return {name: get() for name, (get, _, _) in sources if not name.startswith("epoch")}

    def record(self, moment: int, is_last: bool) -> None:
        """Notes the states at one moment of an epoch's start. The last one is a collective."""
        self._own[moment:] = [{name: get() for name, (get, _, _) in self._sources.items()}]
        if is_last:
            self.records = gather(self._own)

    def replay(self, moment: int) -> None:
        """Sets the states that this rank had then."""
        self.put(self.records[rank() % len(self.records)][moment])

    def put(self, states: States) -> None:
        for name, state in states.items():
            if name in self._sources:
                self._sources[name][1](state)

    def restore(self, states: States, writer: int) -> None:
        """Continues with the states of the rank that has saved. Those that differed between ranks must differ again."""
        for name, state in states.items():
            if name in self._sources:
                _, put, seed = self._sources[name]
                first = [record[-1].get(name) for record in self.records]
                if rank() == writer or all(it == first[0] for it in first):
                    put(state)
                elif seed:
                    seed(zlib.crc32(f"{rank()} {state}".encode()))


#: Functions that get a state, set it, and seed it anew.
_Source = tuple[Callable[[], Any], Callable[[Any], Any], Callable[[int], Any] | None]


def _source_of(generator: Any) -> _Source:
    return (
        lambda: generator.get_state().numpy().tobytes().hex(),
        lambda state: generator.set_state(
            torch.frombuffer(bytearray.fromhex(state), dtype=torch.uint8)
        ),
        generator.manual_seed,
    )
