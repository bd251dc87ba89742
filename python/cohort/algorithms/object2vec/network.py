"""The encoders are those of InferSent (Conneau et al. 2017)."""

from __future__ import annotations

from typing import Any

import numpy
import torch
from torch import nn

from ...files import Refusal
from ..sequences import Bidirectional, Sequences, groups

COMPARATORS = {
    "hadamard": lambda left, right: left * right,
    "concat": lambda left, right: torch.cat([left, right], 1),
    "abs_diff": lambda left, right: (left - right).abs(),
}
ACTIVATIONS = {"linear": nn.Identity, "relu": nn.ReLU, "tanh": nn.Tanh}
BATCH = 256


class Encoder(nn.Module):  # type: ignore[misc]
    def __init__(self, given: dict[str, Any], name: str) -> None:
        super().__init__()
        self.kind, count = given[f"{name}_network"], given[f"{name}_layers"]
        width, inputs = given["enc_dim"], given[f"{name}_token_embedding_dim"]
        self.embedding = nn.Embedding(given[f"{name}_vocab_size"], inputs)
        # Rare tokens keep much of their first vector, which is only noise.
        nn.init.normal_(self.embedding.weight, std=0.1)
        self.layers = nn.ModuleList()
        if self.kind == "pooled_embedding":
            self.layers.append(nn.Linear(inputs, width))
        elif self.kind == "bilstm":
            for at in range(count or 1):
                self.layers.append(Bidirectional(nn.LSTM, width if at else inputs, width))
        else:
            # Each layer gives a part of the vector.
            for at in range(count := count or 4):
                part, kernel = (width + at) // count, given[f"{name}_cnn_filter_width"]
                self.layers.append(nn.Conv1d(inputs, part, kernel, padding=kernel // 2))
                inputs = part

    def forward(self, tokens: Any, mask: Any) -> Any:
        found, real, parts = self.embedding(tokens), mask[..., None], []
        if self.kind == "pooled_embedding":
            return self.layers[0]((found * real).sum(1) / real.sum(1).clamp(min=1))
        for layer in self.layers:
            if self.kind == "hcnn":
                found = layer((found * real).mT).mT[:, : mask.shape[1]].relu()
                parts.append((found * real).amax(1))
            else:
                found = layer(found, mask)
        # The values of an LSTM are above -1.
        return torch.cat(parts, 1) if parts else found.masked_fill(~real, -1).amax(1)


class Network(nn.Module):  # type: ignore[misc]
    def __init__(self, given: dict[str, Any]) -> None:
        super().__init__()
        self.given, self.is_regression = given, given["output_layer"] != "softmax"
        self.comparators = given["comparator_list"].replace(",", " ").split()
        if not self.comparators or {*self.comparators} - COMPARATORS.keys():
            found, known = given["comparator_list"], ", ".join(COMPARATORS)
            raise Refusal(f"comparator_list is {found!r:.80}, expected some of {known}")
        self.encoders = nn.ModuleList(Encoder(given, name) for name in ("enc0", "enc1"))
        if given["tied_token_embedding_weight"]:
            left, right = (tuple(it.embedding.weight.shape) for it in self.encoders)
            if left != right:
                raise Refusal(
                    f"the token embeddings have the sizes {left} and {right}, but "
                    "tied_token_embedding_weight needs equal vocab_size and token_embedding_dim"
                )
            self.encoders[1].embedding = self.encoders[0].embedding
        width = given["enc_dim"] * (len(self.comparators) + self.comparators.count("concat"))
        self.head = nn.Sequential()
        for _ in range(given["mlp_layers"]):
            layer, width = nn.Linear(width, given["mlp_dim"]), given["mlp_dim"]
            self.head.extend([nn.Dropout(given["dropout"]), layer])
            self.head.append(ACTIVATIONS[given["mlp_activation"]]())
        outputs = 1 if self.is_regression else given["num_classes"]
        self.head.extend([nn.Dropout(given["dropout"]), nn.Linear(width, outputs)])

    def forward(self, sides: dict[int, Any]) -> Any:
        """The outputs for both sides, or the vectors of one."""
        vectors = [self.encoders[at](*it) for at, it in sides.items()]
        if len(vectors) == 1:
            return vectors[0]
        return self.head(torch.cat([COMPARATORS[it](*vectors) for it in self.comparators], 1))

    def apply_to(self, sides: dict[int, Sequences], rows: Any = None) -> Any:
        """The same without gradients, for many sequences. `rows`: those of each side."""
        rows = rows or dict.fromkeys(sides, numpy.arange(len(sides[min(sides)].lengths)))
        with torch.no_grad():
            batches = groups(rows[min(sides)], BATCH, 0)
            taken = ({at: it.take(rows[at][one]) for at, it in sides.items()} for one in batches)
            return torch.cat([self(it).cpu() for it in taken])
