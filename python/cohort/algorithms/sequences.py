"""Token sequence helpers for Object2Vec and Seq2Seq: validation, batching and a bidirectional RNN layer."""

from __future__ import annotations

import itertools
import random
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy
import torch

from ..files import InputError
from .images.sources import parse_json, read_text
from .loop import device


def validate_tokens(tokens: object, size: int, location: str) -> list[int]:
    if type(tokens) is not list:
        raise InputError(
            f"{location} is {tokens!r:.40}, expected a list of numbers such as [3, 17]"
        )
    for token in tokens:
        if type(token) is not int or not 0 <= token < size:
            expected = f"a whole number from 0 to {size - 1}, as the vocabulary has {size} tokens"
            raise InputError(f"{location} has the token {token!r:.40}, expected {expected}")
    return tokens


def read_vocabulary(path: Path) -> dict[str, int]:
    id_by_word = parse_json(read_text(path), path.name)
    if not isinstance(id_by_word, dict) or not all(
        type(it) is int and it >= 0 for it in id_by_word.values()
    ):
        raise InputError(f'{path.name}: expected a mapping of words to ids, such as {{"the": 4}}')
    return id_by_word


class TokenSequences:
    def __init__(self, rows: Sequence[Sequence[int]]) -> None:
        self.lengths = numpy.array([len(row) for row in rows], numpy.int64)
        self.starts = self.lengths.cumsum() - self.lengths
        # The extra 0 at the end serves as the padding token.
        self.tokens = numpy.fromiter(itertools.chain(*rows, [0]), numpy.int64)

    def take(self, rows: numpy.ndarray) -> tuple[Any, Any]:
        """Returns the selected sequences padded with 0, and a mask of the real tokens."""
        positions = numpy.arange(max(1, self.lengths[rows].max()))
        mask = positions < self.lengths[rows, None]
        tokens = self.tokens[numpy.where(mask, self.starts[rows, None] + positions, -1)]
        return torch.from_numpy(tokens).to(device()), torch.from_numpy(mask).to(device())


def groups(
    lengths: numpy.ndarray, size: int, bucket_width: int = 1, rng: random.Random | None = None
) -> list[Any]:
    """Splits the row indices into batches. A nonzero `bucket_width` groups rows of similar length."""
    order = numpy.arange(len(lengths))
    if rng:
        numpy.random.default_rng(rng.getrandbits(64)).shuffle(order)
    if bucket_width:
        order = order[numpy.argsort(lengths[order] // bucket_width, kind="stable")]

    batches = [order[start : start + size] for start in range(0, len(order), size)]
    return rng.sample(batches, len(batches)) if rng else batches


class BidirectionalRnn(torch.nn.Module):  # type: ignore[misc]
    """A bidirectional RNN that ignores padding without using packed sequences, which are slow on a CPU."""

    def __init__(self, cell: type[torch.nn.RNNBase], inputs: int, output_size: int) -> None:
        super().__init__()
        self.ahead = cell(inputs, output_size - output_size // 2, batch_first=True)
        self.back = cell(inputs, output_size // 2, batch_first=True)

    def forward(self, inputs: torch.Tensor, mask: torch.Tensor) -> Any:
        positions = torch.arange(mask.shape[1], device=mask.device)
        reversed_positions = torch.where(
            mask, mask.sum(1, keepdim=True) - 1 - positions, positions
        )[..., None]
        backward_outputs = self.back(inputs.gather(1, reversed_positions.expand_as(inputs)))[0]
        return torch.cat(
            [
                self.ahead(inputs)[0],
                backward_outputs.gather(1, reversed_positions.expand_as(backward_outputs)),
            ],
            2,
        )
