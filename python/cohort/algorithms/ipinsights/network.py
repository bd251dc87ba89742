"""An address is the sum of the vectors of its prefixes, after some layers."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

LENGTHS = (8, 12, 16, 20, 24, 32)


def prefixes_of(addresses: Any) -> Any:
    """A 1 above the bits of a prefix keeps the lengths apart."""
    return torch.stack([(addresses | 1 << 32) >> (32 - it) for it in LENGTHS], dim=-1)


def find(known: Any, keys: Any) -> Any:
    """Places in the sorted `known`, from 1. Unknown keys get 0."""
    places = torch.searchsorted(known, keys.contiguous()).clamp(max=len(known) - 1)
    return (places + 1) * (known[places] == keys)


class Network(nn.Module):  # type: ignore[misc, unused-ignore]
    """What training has not seen has the vector 0, not that of something else."""

    def __init__(self, entities: Any, prefixes: Any, vectors: int, size: int, depth: int) -> None:
        """`entities` and `prefixes`: the sorted keys of those that it knows."""
        super().__init__()
        self.register_buffer("entities", entities, persistent=False)
        self.register_buffer("prefixes", prefixes, persistent=False)
        self.owners = nn.Embedding(vectors + 1, size, padding_idx=0)
        self.parts = nn.Embedding(len(prefixes) + 1, size, padding_idx=0)
        self.layers = nn.ModuleList(nn.Linear(size, size) for _ in range(depth))
        for table in (self.owners, self.parts):
            table.weight.data *= 0.1 * size**-0.25

    def rows_of(self, keys: Any) -> Any:
        places = find(self.entities, keys)
        return ((places - 1) % (len(self.owners.weight) - 1) + 1) * (places > 0)

    def parts_of(self, addresses: Any) -> Any:
        return find(self.prefixes, prefixes_of(addresses))

    def encode(self, parts: Any, table: Any) -> Any:
        found = nn.functional.embedding_bag(parts, table, mode="sum")
        for layer in self.layers:
            found = found + layer(found.relu()) / len(self.layers)
        return found

    def vectors(self, pairs: Any) -> tuple[Any, Any]:
        addresses = self.encode(self.parts_of(pairs[:, 1]), self.parts.weight)
        return self.owners(self.rows_of(pairs[:, 0])), addresses

    def scores(self, pairs: Any) -> Any:
        with torch.no_grad():
            parts = torch.as_tensor(pairs, device=self.entities.device).split(4096)
            return torch.cat([torch.linalg.vecdot(*self.vectors(it)) for it in parts]).cpu().numpy()
