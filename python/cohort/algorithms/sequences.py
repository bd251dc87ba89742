"""Sequences of tokens for Object2Vec and Seq2Seq: their checks, their batches, and a layer."""

from __future__ import annotations

import itertools
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy
import torch

from ..files import Refusal
from .images.sources import parse_json, read_text
from .loop import device


def checked(found: Any, size: int, place: str) -> list[int]:
    if type(found) is not list:
        raise Refusal(f"{place} is {found!r:.40}, expected a list of numbers such as [3, 17]")
    for token in found:
        if type(token) is not int or not 0 <= token < size:
            expected = f"a whole number from 0 to {size - 1}, as the vocabulary has {size} tokens"
            raise Refusal(f"{place} has the token {token!r:.40}, expected {expected}")
    return found


def vocabulary(path: Path) -> dict[str, int]:
    found = parse_json(read_text(path), path.name)
    if not isinstance(found, dict) or not all(type(it) is int and it >= 0 for it in found.values()):
        raise Refusal(f'{path.name}: expected words with their numbers, such as {{"the": 4}}')
    return found


class Sequences:
    def __init__(self, rows: Sequence[Sequence[int]]) -> None:
        self.lengths = numpy.array([len(row) for row in rows], numpy.int64)
        self.starts = self.lengths.cumsum() - self.lengths
        # The last token is the padding.
        self.tokens = numpy.fromiter(itertools.chain(*rows, [0]), numpy.int64)

    def take(self, rows: Any) -> tuple[Any, Any]:
        """The tokens, padded with 0, and which of them are real."""
        places = numpy.arange(max(1, self.lengths[rows].max()))
        mask = places < self.lengths[rows, None]
        tokens = self.tokens[numpy.where(mask, self.starts[rows, None] + places, -1)]
        return torch.from_numpy(tokens).to(device()), torch.from_numpy(mask).to(device())


def groups(lengths: Any, size: int, width: int = 1, dice: random.Random | None = None) -> list[Any]:
    """Batches of row numbers. With a `width`, rows whose lengths differ by less are together."""
    order = numpy.arange(len(lengths))
    if dice:
        numpy.random.default_rng(dice.getrandbits(64)).shuffle(order)
    if width:
        order = order[numpy.argsort(lengths[order] // width, kind="stable")]
    found = [order[at : at + size] for at in range(0, len(order), size)]
    return dice.sample(found, len(found)) if dice else found


class Bidirectional(torch.nn.Module):  # type: ignore[misc]
    """Skips the padding without packed sequences, which are slow on a processor."""

    def __init__(self, cell: Any, inputs: int, width: int) -> None:
        super().__init__()
        self.ahead = cell(inputs, width - width // 2, batch_first=True)
        self.back = cell(inputs, width // 2, batch_first=True)

    def forward(self, inputs: Any, mask: Any) -> Any:
        places = torch.arange(mask.shape[1], device=mask.device)
        turned = torch.where(mask, mask.sum(1, keepdim=True) - 1 - places, places)[..., None]
        back = self.back(inputs.gather(1, turned.expand_as(inputs)))[0]
        return torch.cat([self.ahead(inputs)[0], back.gather(1, turned.expand_as(back))], 2)
