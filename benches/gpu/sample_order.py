"""Repeats the sample order of training/trainer/src/train/order.rs, so that PyTorch gets equal batches.

The order comes from BLAKE3, which a host without a network cannot install. This version hashes at most
one block of 64 bytes.
"""

import itertools
import struct
from collections.abc import Iterator, Sequence

CONTEXT = b"cohort 2026 sample order"

# The constants of https://github.com/BLAKE3-team/BLAKE3-specs.
IV = struct.unpack(
    ">8I", bytes.fromhex("6a09e667 bb67ae85 3c6ef372 a54ff53a 510e527f 9b05688c 1f83d9ab 5be0cd19")
)
MESSAGE_PERMUTATION = (2, 6, 3, 10, 7, 0, 4, 13, 1, 11, 12, 5, 9, 14, 15, 8)
COLUMNS = ((0, 4, 8, 12), (1, 5, 9, 13), (2, 6, 10, 14), (3, 7, 11, 15))
DIAGONALS = ((0, 5, 10, 15), (1, 6, 11, 12), (2, 7, 8, 13), (3, 4, 9, 14))
CHUNK_START, CHUNK_END, ROOT, DERIVE_KEY_CONTEXT, DERIVE_KEY_MATERIAL = 1, 2, 8, 32, 64
WORD_MASK = 2**32 - 1


def rotate_right(word: int, bits: int) -> int:
    return (word >> bits | word << (32 - bits)) & WORD_MASK


def output_block(key: Sequence[int], message: bytes, index: int, mode: int) -> list[int]:
    """Returns 16 words of the extendable output."""
    state = [*key, *IV[:4], index, 0, len(message), mode | CHUNK_START | CHUNK_END | ROOT]
    words = list(struct.unpack("<16I", message.ljust(64, b"\0")))
    for _ in range(7):
        unused_words = iter(words)
        for a, b, c, d in COLUMNS + DIAGONALS:
            for first_rotation, second_rotation in ((16, 12), (8, 7)):
                state[a] = (state[a] + state[b] + next(unused_words)) & WORD_MASK
                state[d] = rotate_right(state[d] ^ state[a], first_rotation)
                state[c] = (state[c] + state[d]) & WORD_MASK
                state[b] = rotate_right(state[b] ^ state[c], second_rotation)
        words = [words[position] for position in MESSAGE_PERMUTATION]
    return [left ^ right for left, right in zip(state, [*state[8:], *key], strict=True)]


def random_numbers(seed: int, epoch: int) -> Iterator[int]:
    key = output_block(IV, CONTEXT, 0, DERIVE_KEY_CONTEXT)[:8]
    for index in itertools.count():
        words = output_block(key, struct.pack("<QQ", seed, epoch), index, DERIVE_KEY_MATERIAL)
        yield from struct.unpack("<8Q", struct.pack("<16I", *words))


def sample_order(seed: int, sample_count: int) -> Iterator[int]:
    """Yields the samples of one epoch after another."""
    largest = 2**64 - 1
    for epoch in itertools.count():
        numbers = random_numbers(seed, epoch)
        order = list(range(sample_count))
        for last in range(sample_count - 1, 0, -1):
            limit = largest - largest % (last + 1)
            other = next(filter(limit.__gt__, numbers)) % (last + 1)
            order[last], order[other] = order[other], order[last]
        yield from order
