"""Chooses the samples of each step as a pure function of seed and step, independent of the number of ranks.

This module does not import PyTorch, and its memory use does not grow with the dataset.
"""

import hashlib
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

UINT64_MASK = (1 << 64) - 1
ROUNDS = 6
# Narrower Feistel halves give too few distinct permutations.
MIN_HALF_BITS = 3


def derive_seed(*parts: int | str) -> int:
    """Hashes `parts` to a 64-bit seed."""
    return int.from_bytes(hashlib.blake2b(repr(parts).encode(), digest_size=8).digest(), "little")


def permute(positions: Iterable[int], length: int, key: int) -> list[int]:
    """Returns the values at `positions` in a pseudorandom permutation of range(length).

    A Feistel network permutes a power-of-two range, and is reapplied until the value is below `length` (cycle
    walking; Black and Rogaway, 2002).
    """
    half_bits = max(MIN_HALF_BITS, ((length - 1).bit_length() + 1) // 2)
    half_mask = (1 << half_bits) - 1
    round_keys = [derive_seed(key, number) for number in range(ROUNDS)]

    values = []
    for value in positions:
        while True:
            left = value >> half_bits
            right = value & half_mask
            for round_key in round_keys:
                mixed = (right + round_key) * 0x9E3779B97F4A7C15 & UINT64_MASK
                mixed = (mixed ^ mixed >> 32) * 0xBF58476D1CE4E5B9 & UINT64_MASK
                left, right = right, left ^ mixed >> (64 - half_bits)
            value = left << half_bits | right
            if value < length:
                break
        values.append(value)
    return values


def part(length: int, parts: int, index: int) -> range:
    """Splits range(length) into `parts` ranges and returns the one at `index`. The first ranges absorb any
    remainder.
    """
    size, remainder = divmod(length, parts)
    start = index * size + min(index, remainder)
    return range(start, start + size + (index < remainder))


def sample_checksum(samples: Sequence[int]) -> list[int]:
    """Returns the sums of the indices' powers 0 to 3, which change if a sample is missing or repeated."""
    return [sum(sample**power for sample in samples) for power in range(4)]


def added(checksums: Iterable[Sequence[int]]) -> list[int]:
    return [sum(column) for column in zip(*checksums, strict=True)]


@dataclass(frozen=True)
class Microbatch:
    step: int
    # The microbatch's index within the step, across all ranks.
    number: int
    samples: list[int]
    # Padding has no weight. It keeps a rank in step with the other ranks of its FSDP group.
    is_padding: bool = False


@dataclass(frozen=True)
class DataShare:
    """A rank's place among those that divide a global batch. Without replica groups, each rank is one replica."""

    replica: int = 0
    replica_count: int = 1
    # The rank's place among the members of its group that get different microbatches.
    data_rank: int = 0
    data_size: int = 1
    # False if an earlier tensor-parallel rank has the same microbatches.
    counts_samples: bool = True

    @property
    def is_first(self) -> bool:
        return self.replica == 0 and self.data_rank == 0 and self.counts_samples

    def numbers(self, count: int) -> list[int]:
        """Returns this rank's microbatches out of `count`. All members of a group get equally many, so the last
        may be beyond `count`.
        """
        rounds = part(-(-count // self.data_size), self.replica_count, self.replica)
        return [number * self.data_size + self.data_rank for number in rounds]


@dataclass(frozen=True)
class SampleOrder:
    """Maps steps to samples. Steps count from 1 and epochs from 0. A batch never spans two epochs."""

    length: int
    global_batch: int
    seed: int = 0
    shuffle: bool = True
    drop_last: bool = False

    @property
    def steps_per_epoch(self) -> int:
        full_batches, remainder = divmod(self.length, self.global_batch)
        return full_batches + (remainder > 0 and not self.drop_last)

    def epoch(self, step: int) -> int:
        return (step - 1) // self.steps_per_epoch

    def ends_epoch(self, step: int) -> bool:
        return step % self.steps_per_epoch == 0

    def positions(self, step: int) -> range:
        """Returns the positions of the step's samples within its epoch."""
        start = (step - 1) % self.steps_per_epoch * self.global_batch
        return range(start, min(start + self.global_batch, self.length))

    def share(self, step: int, pieces: int, rank: int, ranks: int) -> list[Microbatch]:
        """Like `microbatches`, for ranks that each hold the whole model."""
        return self.microbatches(step, pieces, DataShare(rank, ranks))

    def microbatches(self, step: int, pieces: int, share: DataShare) -> list[Microbatch]:
        """Returns one rank's microbatches of a step. A full global batch is split into `pieces` microbatches, and a
        short batch into fewer. Rank 0 gets the first microbatch.
        """
        positions = self.positions(step)
        count = -(-len(positions) * min(pieces, self.global_batch) // self.global_batch)

        microbatches = []
        for number in share.numbers(count):
            span = part(len(positions), count, number % count)
            samples = self._samples_at(self.epoch(step), positions[span.start : span.stop])
            microbatches.append(Microbatch(step, number, samples, is_padding=number >= count))
        return microbatches

    def is_complete(self, epoch: int, checksum: Sequence[int]) -> bool:
        """Returns whether `checksum` shows that every sample of the epoch was used exactly once."""
        n = self.length
        dropped = self._samples_at(epoch, range(self.steps_per_epoch * self.global_batch, n))
        # Compare with the closed-form sums of i**0, i**1, i**2 and i**3 over range(n).
        total = n * (n - 1) // 2
        return added([checksum, sample_checksum(dropped)]) == [
            n,
            total,
            total * (2 * n - 1) // 3,
            total**2,
        ]

    def _samples_at(self, epoch: int, positions: range) -> list[int]:
        if not self.shuffle:
            return list(positions)
        return permute(positions, self.length, derive_seed(self.seed, "epoch", epoch))
