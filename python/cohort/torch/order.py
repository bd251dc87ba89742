"""Which samples a step trains on: a pure function of seed and step, the same for any number of ranks.

It needs no PyTorch, and no memory that grows with the data.
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

MASK = (1 << 64) - 1
ROUNDS = 6
# Narrower halves give too few different permutations.
HALF_BITS_MIN = 3


def derive(*parts: int | str) -> int:
    """64 bits that depend on all parts."""
    return int.from_bytes(hashlib.blake2b(repr(parts).encode(), digest_size=8).digest(), "little")


def permuted(positions: Iterable[int], length: int, key: int) -> list[int]:
    """The values at `positions` of a permutation of range(length).

    A Feistel network permutes a power of two, and is applied again until the value is in range (Black and Rogaway, 2002).
    """
    bits = max(HALF_BITS_MIN, ((length - 1).bit_length() + 1) // 2)
    low, keys = (1 << bits) - 1, [derive(key, number) for number in range(ROUNDS)]
    values = []
    for value in positions:
        while True:
            left, right = value >> bits, value & low
            for round_key in keys:
                mixed = (right + round_key) * 0x9E3779B97F4A7C15 & MASK
                mixed = (mixed ^ mixed >> 32) * 0xBF58476D1CE4E5B9 & MASK
                left, right = right, left ^ mixed >> (64 - bits)
            value = left << bits | right
            if value < length:
                break
        values.append(value)
    return values


def part(length: int, parts: int, index: int) -> range:
    """One of `parts` pieces of range(length). The first ones are longer by one if they cannot be equal."""
    size, longer = divmod(length, parts)
    start = index * size + min(index, longer)
    return range(start, start + size + (index < longer))


def tally(samples: Sequence[int]) -> list[int]:
    """The sums of the powers 0 to 3. They change if a sample is missing or comes twice."""
    return [sum(sample**power for sample in samples) for power in range(4)]


def added(tallies: Iterable[Sequence[int]]) -> list[int]:
    return [sum(column) for column in zip(*tallies, strict=True)]


@dataclass(frozen=True)
class Microbatch:
    step: int
    # Its place among those of all ranks.
    number: int
    samples: list[int]


@dataclass(frozen=True)
class Order:
    """Steps count from 1, epochs from 0. A batch never has samples of two epochs."""

    length: int
    global_batch: int
    seed: int = 0
    shuffle: bool = True
    drop_last: bool = False

    @property
    def steps_per_epoch(self) -> int:
        whole, rest = divmod(self.length, self.global_batch)
        return whole + (rest > 0 and not self.drop_last)

    def epoch(self, step: int) -> int:
        return (step - 1) // self.steps_per_epoch

    def ends_epoch(self, step: int) -> bool:
        return step % self.steps_per_epoch == 0

    def positions(self, step: int) -> range:
        """The places of the step's samples in its epoch."""
        start = (step - 1) % self.steps_per_epoch * self.global_batch
        return range(start, min(start + self.global_batch, self.length))

    def share(self, step: int, pieces: int, rank: int, ranks: int) -> list[Microbatch]:
        """A rank's microbatches. A full batch has `pieces` of them, and a short one fewer. Rank 0 has the first."""
        positions = self.positions(step)
        count = -(-len(positions) * min(pieces, self.global_batch) // self.global_batch)
        share = []
        for number in part(count, ranks, rank):
            piece = part(len(positions), count, number)
            share.append(
                Microbatch(
                    step, number, self._at(self.epoch(step), positions[piece.start : piece.stop])
                )
            )
        return share

    def is_complete(self, epoch: int, used: Sequence[int]) -> bool:
        """Whether `used` is the tally of every sample of the epoch, once."""
        n = self.length
        dropped = self._at(epoch, range(self.steps_per_epoch * self.global_batch, n))
        total = n * (n - 1) // 2
        return added([used, tally(dropped)]) == [n, total, total * (2 * n - 1) // 3, total**2]

    def _at(self, epoch: int, positions: range) -> list[int]:
        if not self.shuffle:
            return list(positions)
        return permuted(positions, self.length, derive(self.seed, "epoch", epoch))
