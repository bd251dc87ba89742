"""The IP Insights network. An address embedding is the sum of its prefix embeddings, passed through residual
layers.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

if TYPE_CHECKING:
    import numpy

PREFIX_LENGTHS = (8, 12, 16, 20, 24, 32)


def prefix_keys(addresses: torch.Tensor) -> Any:
    """Returns a key for each prefix length. A leading 1 bit keeps keys of different lengths distinct."""
    return torch.stack([(addresses | 1 << 32) >> (32 - it) for it in PREFIX_LENGTHS], dim=-1)


def lookup_indices(sorted_keys: torch.Tensor, keys: torch.Tensor) -> Any:
    """Returns each key's 1-based position in `sorted_keys`, or 0 for an unknown key."""
    positions = torch.searchsorted(sorted_keys, keys.contiguous()).clamp(max=len(sorted_keys) - 1)
    return (positions + 1) * (sorted_keys[positions] == keys)


class IpInsightsNetwork(nn.Module):  # type: ignore[misc, unused-ignore]
    """Unseen entities and prefixes map to the zero vector instead of colliding with known ones."""

    def __init__(
        self,
        entities: torch.Tensor,
        prefixes: torch.Tensor,
        entity_vector_count: int,
        dim: int,
        depth: int,
    ) -> None:
        """Creates the network. `entities` and `prefixes` are the sorted keys seen in training."""
        super().__init__()
        self.register_buffer("entities", entities, persistent=False)
        self.register_buffer("prefixes", prefixes, persistent=False)
        # `owners` holds the entity embeddings, and `parts` the address prefix embeddings.
        self.owners = nn.Embedding(entity_vector_count + 1, dim, padding_idx=0)
        self.parts = nn.Embedding(len(prefixes) + 1, dim, padding_idx=0)
        self.layers = nn.ModuleList(nn.Linear(dim, dim) for _ in range(depth))
        for table in (self.owners, self.parts):
            table.weight.data *= 0.1 * dim**-0.25

    def rows_of(self, keys: torch.Tensor) -> Any:
        # Row 0 is for unknown entities. Known entities share rows if they outnumber the vectors.
        positions = lookup_indices(self.entities, keys)
        return ((positions - 1) % (len(self.owners.weight) - 1) + 1) * (positions > 0)

    def parts_of(self, addresses: torch.Tensor) -> Any:
        return lookup_indices(self.prefixes, prefix_keys(addresses))

    def encode(self, parts: torch.Tensor, table: torch.Tensor) -> Any:
        hidden = nn.functional.embedding_bag(parts, table, mode="sum")
        for layer in self.layers:
            hidden = hidden + layer(hidden.relu()) / len(self.layers)
        return hidden

    def vectors(self, pairs: torch.Tensor) -> tuple[Any, Any]:
        addresses = self.encode(self.parts_of(pairs[:, 1]), self.parts.weight)
        return self.owners(self.rows_of(pairs[:, 0])), addresses

    def scores(self, pairs: numpy.ndarray | Sequence[Sequence[int]]) -> Any:
        with torch.no_grad():
            batches = torch.as_tensor(pairs, device=self.entities.device).split(4096)
            return (
                torch.cat([torch.linalg.vecdot(*self.vectors(it)) for it in batches]).cpu().numpy()
            )
