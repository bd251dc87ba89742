"""An encoder finds a document's mixture of topics, and the topics give back its words."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import Any

import torch
from torch import nn

from ..loop import device

ACTIVATIONS = {"relu": nn.ReLU, "sigmoid": nn.Sigmoid, "tanh": nn.Tanh}
CELLS, TURNS = 1 << 22, 100


def dense(counts: Any) -> Any:
    return torch.from_numpy(counts.toarray()).to(device())


def blocks(counts: Any) -> Iterator[Any]:
    size = max(1, CELLS // counts.shape[1])
    return (dense(counts[at : at + size]) for at in range(0, counts.shape[0], size))


class Network(nn.Module):  # type: ignore[misc, unused-ignore]
    def __init__(self, sizes: list[int], topics: int, activation: str, has_norm: bool) -> None:
        """`sizes`: those of the vocabulary and the layers."""
        super().__init__()
        layers: list[Any] = []
        for before, after in pairwise(sizes):
            norm = [nn.BatchNorm1d(after)] * has_norm
            layers += [nn.Linear(before, after), *norm, ACTIVATIONS[activation]()]
        self.encoder = nn.Sequential(*layers, nn.Linear(sizes[-1], 2 * topics))
        self.decoder = nn.Linear(topics, sizes[0])
        self.register_buffer("axes", torch.eye(topics))

    def encode(self, counts: Any) -> Any:
        """The mean and the logarithm of the variance."""
        return self.encoder(counts.log1p()).chunk(2, dim=1)

    def loss(self, counts: Any, dice: Any = None) -> Any:
        """The sum over the documents."""
        mean, spread = self.encode(counts)
        noise = torch.randn(mean.shape, generator=dice).to(mean.device)
        logs = self.decoder(mean + noise * (spread / 2).exp()).log_softmax(1)
        divergence = (mean**2 + spread.exp() - spread - 1).sum() / 2
        return divergence - (counts * logs).sum()

    def mixtures(self, counts: Any) -> Any:
        with torch.no_grad():
            means = torch.cat([self.encode(it)[0] for it in blocks(counts)])
        return (means @ self.axes).softmax(1).cpu().numpy()

    def loads(self) -> Any:
        """How far each axis moves each word, as compared to its usual scatter."""
        weight, shares = self.decoder.weight.data, self.decoder.bias.data.softmax(0)
        return (weight - shares @ weight) * shares.sqrt()[:, None]

    def find_topics(self) -> None:
        """Sets `axes`, with the strongest topic first.

        The prior is the same in all directions, so training leaves each axis a blend of topics.
        As in factor analysis, the axes are turned until each has few words (quartimax).
        """
        turned = loads = self.loads()
        for _ in range(TURNS):
            left, _, right = torch.linalg.svd(loads.T @ turned**3)
            turned = loads @ left @ right
        axes = left @ right * torch.where((turned**3).sum(0) < 0, -1, 1)
        self.axes = axes[:, turned.norm(dim=0).argsort(descending=True)]
