"""A variational autoencoder: the encoder infers a document's topics, and the decoder reconstructs its words."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from ..loop import device

if TYPE_CHECKING:
    from scipy import sparse

ACTIVATIONS = {"relu": nn.ReLU, "sigmoid": nn.Sigmoid, "tanh": nn.Tanh}
BLOCK_CELLS = 1 << 22
ROTATION_ITERATIONS = 100


def to_dense_tensor(counts: sparse.csr_matrix) -> Any:
    return torch.from_numpy(counts.toarray()).to(device())


def dense_blocks(counts: sparse.csr_matrix) -> Iterator[Any]:
    rows_per_block = max(1, BLOCK_CELLS // counts.shape[1])
    return (
        to_dense_tensor(counts[start : start + rows_per_block])
        for start in range(0, counts.shape[0], rows_per_block)
    )


class NeuralTopicModel(nn.Module):  # type: ignore[misc, unused-ignore]
    def __init__(
        self, sizes: list[int], topic_count: int, activation: str, uses_batch_norm: bool
    ) -> None:
        """Creates the network. `sizes` lists the vocabulary size, followed by the hidden layer sizes."""
        super().__init__()
        layers: list[Any] = []
        for in_size, out_size in pairwise(sizes):
            norm = [nn.BatchNorm1d(out_size)] * uses_batch_norm
            layers += [nn.Linear(in_size, out_size), *norm, ACTIVATIONS[activation]()]

        self.encoder = nn.Sequential(*layers, nn.Linear(sizes[-1], 2 * topic_count))
        self.decoder = nn.Linear(topic_count, sizes[0])
        self.register_buffer("axes", torch.eye(topic_count))

    def encode(self, counts: torch.Tensor) -> Any:
        """Returns the posterior's mean and log variance."""
        return self.encoder(counts.log1p()).chunk(2, dim=1)

    def loss(self, counts: torch.Tensor, rng: torch.Generator | None = None) -> Any:
        """Returns the negative ELBO, summed over the documents."""
        mean, log_variance = self.encode(counts)
        noise = torch.randn(mean.shape, generator=rng).to(mean.device)
        log_probs = self.decoder(mean + noise * (log_variance / 2).exp()).log_softmax(1)
        kl_divergence = (mean**2 + log_variance.exp() - log_variance - 1).sum() / 2
        return kl_divergence - (counts * log_probs).sum()

    def mixtures(self, counts: sparse.csr_matrix) -> Any:
        with torch.no_grad():
            means = torch.cat([self.encode(it)[0] for it in dense_blocks(counts)])
        return (means @ self.axes).softmax(1).cpu().numpy()

    def loads(self) -> Any:
        """Returns the factor loadings: each latent axis's effect on each word, relative to the word's sampling
        noise.
        """
        weight = self.decoder.weight.data
        word_frequencies = self.decoder.bias.data.softmax(0)
        return (weight - word_frequencies @ weight) * word_frequencies.sqrt()[:, None]

    def find_topics(self) -> None:
        """Sets `axes` to the topic directions, strongest first.

        The prior is isotropic, so training leaves each axis a blend of topics. As in factor analysis, a quartimax
        rotation makes each axis load on few words.
        """
        rotated = loadings = self.loads()
        for _ in range(ROTATION_ITERATIONS):
            left, _, right = torch.linalg.svd(loadings.T @ rotated**3)
            rotated = loadings @ left @ right

        axes = left @ right * torch.where((rotated**3).sum(0) < 0, -1, 1)
        self.axes = axes[:, rotated.norm(dim=0).argsort(descending=True)]
