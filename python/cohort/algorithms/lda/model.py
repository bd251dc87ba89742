"""The model of Blei, Ng and Jordan (2003): its inference, and its file."""

from __future__ import annotations

import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy
from scipy import sparse
from scipy.special import digamma, gammaln

FILE = "model_algo-1"
# The numbers of a block, which should fit into the processor's cache.
CELLS = 1 << 18
# The rounds of inference in a document: while training, and for answers and metrics.
ROUGH, EXACT = 20, 100
TINY = 1e-30


class Inferred(NamedTuple):
    # For each document, the share of each topic.
    mixtures: Any
    # A lower bound of the log-likelihood, for each word.
    bound: float
    # For each topic, how often it is expected to have given each word.
    expected: Any


class Model(NamedTuple):
    # The prior of a document's mixture, and for each topic the probability of each word.
    alpha: Any
    beta: Any

    def infer(self, counts: Any, rounds: int = EXACT, each: Callable[..., Any] = map) -> Inferred:
        """Documents of similar lengths are padded to one block. `each` can use threads."""
        alpha, by_word = self.alpha, numpy.ascontiguousarray(self.beta.T)
        lengths = counts.getnnz(axis=1)
        gamma = numpy.tile(alpha, (len(lengths), 1))
        weights, ratios = numpy.zeros_like(gamma), numpy.zeros(counts.nnz, "float32")

        def solve(rows: Any) -> float:
            offsets = numpy.arange(lengths[rows[0]])
            is_word = offsets < lengths[rows, None]
            places = (counts.indptr[rows, None] + offsets) * is_word
            times, words = counts.data[places] * is_word, by_word[counts.indices[places]]
            weight = numpy.ones((len(rows), len(alpha)), "float32")
            ratio = times / (words.sum(axis=2) + TINY)
            for _ in range(rounds):
                own = alpha + weight * (ratio[:, None] @ words)[:, 0]
                logs = digamma(own) - digamma(own.sum(axis=1, keepdims=True))
                # The floor avoids subnormal numbers, which are slow.
                weight = numpy.exp(numpy.maximum(logs, -40))
                chances = (words @ weight[..., None])[..., 0] + TINY
                ratio = times / chances
            gamma[rows], weights[rows], ratios[places[is_word]] = own, weight, ratio[is_word]
            own, prior = own.astype(float), alpha.astype(float)
            found = ((prior - own) * logs + gammaln(own) - gammaln(prior)).sum()
            found += (gammaln(prior.sum()) - gammaln(own.sum(axis=1))).sum()
            return float(found + (times * numpy.log(chances)).sum(dtype=float))

        order, blocks = (-lengths).argsort(kind="stable")[: numpy.count_nonzero(lengths)], []
        while len(order):
            size = max(1, CELLS // (int(lengths[order[0]]) * len(alpha)))
            blocks.append(order[:size])
            order = order[size:]
        bound = sum(each(solve, blocks)) / (counts.data.sum(dtype=float) or 1)
        scaled = sparse.csr_matrix((ratios, counts.indices, counts.indptr), counts.shape)
        mixtures = gamma / gamma.sum(axis=1, keepdims=True)
        return Inferred(mixtures, bound, (scaled.T @ weights).T * self.beta)

    def save(self, folder: Path) -> None:
        """As on SageMaker: a list of MXNet's arrays, each dense, on the processor and of float32."""
        parts = [struct.pack("<3Q", 0x112, 0, 2)]
        for it in self:
            parts.append(
                struct.pack(f"<IiI{it.ndim}q3i", 0xF993FAC9, 0, it.ndim, *it.shape, 1, 0, 0)
            )
            parts.append(it.astype("<f4").tobytes())
        (folder / FILE).write_bytes(b"".join(parts) + bytes(8))

    @staticmethod
    def load(folder: Path) -> Model:
        data = (folder / FILE).read_bytes()
        (count,) = struct.unpack_from("<q", data, 36)
        beta = numpy.frombuffer(data[96 + 4 * count : -8], "<f4")
        return Model(numpy.frombuffer(data, "<f4", count, 56), beta.reshape(count, -1))
