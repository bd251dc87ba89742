"""Variational inference and serialization for LDA (Blei, Ng and Jordan, 2003)."""

from __future__ import annotations

import struct
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import numpy
from scipy import sparse
from scipy.special import digamma, gammaln

MODEL_FILE = "model_algo-1"
# Number of values per block, chosen to fit in the CPU cache.
BLOCK_CELLS = 1 << 18
# Variational iterations per document: few while training, and more for predictions and metrics.
TRAINING_ITERATIONS = 20
INFERENCE_ITERATIONS = 100
EPSILON = 1e-30


class InferenceResult(NamedTuple):
    # The topic proportions of each document.
    mixtures: Any
    # A lower bound on the per-word log-likelihood.
    bound: float
    # The expected count of each word in each topic.
    expected: Any


class Model(NamedTuple):
    # The Dirichlet prior on topic proportions, and each topic's word distribution.
    alpha: Any
    beta: Any

    def infer(
        self,
        counts: sparse.csr_matrix,
        rounds: int = INFERENCE_ITERATIONS,
        each: Callable[..., Any] = map,
    ) -> InferenceResult:
        """Runs the E-step on padded blocks of similar-length documents. `each` may be a parallel `map`."""
        alpha = self.alpha
        beta_by_word = numpy.ascontiguousarray(self.beta.T)
        lengths = counts.getnnz(axis=1)
        gamma = numpy.tile(alpha, (len(lengths), 1))
        weights = numpy.zeros_like(gamma)
        ratios = numpy.zeros(counts.nnz, "float32")

        def infer_block(rows: numpy.ndarray) -> float:
            offsets = numpy.arange(lengths[rows[0]])
            is_word = offsets < lengths[rows, None]
            positions = (counts.indptr[rows, None] + offsets) * is_word
            word_counts = counts.data[positions] * is_word
            word_betas = beta_by_word[counts.indices[positions]]

            weight = numpy.ones((len(rows), len(alpha)), "float32")
            ratio = word_counts / (word_betas.sum(axis=2) + EPSILON)
            for _ in range(rounds):
                block_gamma = alpha + weight * (ratio[:, None] @ word_betas)[:, 0]
                expected_log_theta = digamma(block_gamma) - digamma(
                    block_gamma.sum(axis=1, keepdims=True)
                )
                # The floor avoids subnormal numbers, which are slow.
                weight = numpy.exp(numpy.maximum(expected_log_theta, -40))
                word_probabilities = (word_betas @ weight[..., None])[..., 0] + EPSILON
                ratio = word_counts / word_probabilities
            gamma[rows], weights[rows], ratios[positions[is_word]] = (
                block_gamma,
                weight,
                ratio[is_word],
            )

            block_gamma = block_gamma.astype(float)
            prior = alpha.astype(float)
            block_bound = (
                (prior - block_gamma) * expected_log_theta + gammaln(block_gamma) - gammaln(prior)
            ).sum()
            block_bound += (gammaln(prior.sum()) - gammaln(block_gamma.sum(axis=1))).sum()
            return float(
                block_bound + (word_counts * numpy.log(word_probabilities)).sum(dtype=float)
            )

        order = (-lengths).argsort(kind="stable")[: numpy.count_nonzero(lengths)]
        blocks = []
        while len(order):
            block_size = max(1, BLOCK_CELLS // (int(lengths[order[0]]) * len(alpha)))
            blocks.append(order[:block_size])
            order = order[block_size:]

        bound = sum(each(infer_block, blocks)) / (counts.data.sum(dtype=float) or 1)
        ratio_matrix = sparse.csr_matrix((ratios, counts.indices, counts.indptr), counts.shape)
        mixtures = gamma / gamma.sum(axis=1, keepdims=True)
        return InferenceResult(mixtures, bound, (ratio_matrix.T @ weights).T * self.beta)

    def save(self, folder: Path) -> None:
        """Saves in SageMaker's format: a list of dense float32 MXNet CPU arrays."""
        # The file header: MXNet's magic number, a reserved field and the array count.
        parts = [struct.pack("<3Q", 0x112, 0, 2)]
        for array in self:
            # The array header: magic number, storage type, rank, shape, device type, device id and dtype.
            parts.append(
                struct.pack(
                    f"<IiI{array.ndim}q3i", 0xF993FAC9, 0, array.ndim, *array.shape, 1, 0, 0
                )
            )
            parts.append(array.astype("<f4").tobytes())
        (folder / MODEL_FILE).write_bytes(b"".join(parts) + bytes(8))

    @staticmethod
    def load(folder: Path) -> Model:
        data = (folder / MODEL_FILE).read_bytes()
        # The offsets follow from `save`: alpha's length is at byte 36 and its values start at 56. Beta's values
        # follow after a 40-byte header.
        (topic_count,) = struct.unpack_from("<q", data, 36)
        beta = numpy.frombuffer(data[96 + 4 * topic_count : -8], "<f4")
        return Model(numpy.frombuffer(data, "<f4", topic_count, 56), beta.reshape(topic_count, -1))
