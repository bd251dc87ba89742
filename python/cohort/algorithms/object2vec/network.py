"""The Object2Vec network, with the encoders from InferSent (Conneau et al. 2017)."""

from __future__ import annotations

from typing import Any

import numpy
import torch
from torch import nn

from ...files import InputError
from ..sequences import BidirectionalRnn, TokenSequences, groups

COMPARATORS = {
    "hadamard": lambda left, right: left * right,
    "concat": lambda left, right: torch.cat([left, right], 1),
    "abs_diff": lambda left, right: (left - right).abs(),
}
ACTIVATIONS = {"linear": nn.Identity, "relu": nn.ReLU, "tanh": nn.Tanh}
INFERENCE_BATCH_SIZE = 256


class Encoder(nn.Module):  # type: ignore[misc]
    def __init__(self, settings: dict[str, Any], name: str) -> None:
        super().__init__()
        self.kind = settings[f"{name}_network"]
        layer_count = settings[f"{name}_layers"]
        width = settings["enc_dim"]
        input_dim = settings[f"{name}_token_embedding_dim"]
        self.embedding = nn.Embedding(settings[f"{name}_vocab_size"], input_dim)
        # Initialize small, because rare tokens keep much of their random initial embedding.
        nn.init.normal_(self.embedding.weight, std=0.1)

        self.layers = nn.ModuleList()
        if self.kind == "pooled_embedding":
            self.layers.append(nn.Linear(input_dim, width))
        elif self.kind == "bilstm":
            for index in range(layer_count or 1):
                self.layers.append(BidirectionalRnn(nn.LSTM, width if index else input_dim, width))
        else:
            # Each convolutional layer contributes one slice of the output embedding.
            for index in range(layer_count := layer_count or 4):
                out_channels = (width + index) // layer_count
                kernel = settings[f"{name}_cnn_filter_width"]
                self.layers.append(nn.Conv1d(input_dim, out_channels, kernel, padding=kernel // 2))
                input_dim = out_channels

    def forward(self, tokens: torch.Tensor, mask: torch.Tensor) -> Any:
        hidden = self.embedding(tokens)
        token_mask = mask[..., None]
        pooled_layers = []
        if self.kind == "pooled_embedding":
            return self.layers[0]((hidden * token_mask).sum(1) / token_mask.sum(1).clamp(min=1))

        for layer in self.layers:
            if self.kind == "hcnn":
                hidden = layer((hidden * token_mask).mT).mT[:, : mask.shape[1]].relu()
                pooled_layers.append((hidden * token_mask).amax(1))
            else:
                hidden = layer(hidden, mask)

        # LSTM outputs are greater than -1, so padding filled with -1 never wins the max.
        return (
            torch.cat(pooled_layers, 1)
            if pooled_layers
            else hidden.masked_fill(~token_mask, -1).amax(1)
        )


class Object2VecNetwork(nn.Module):  # type: ignore[misc]
    def __init__(self, settings: dict[str, Any]) -> None:
        super().__init__()
        self.settings = settings
        self.is_regression = settings["output_layer"] != "softmax"
        self.comparators = settings["comparator_list"].replace(",", " ").split()
        if not self.comparators or {*self.comparators} - COMPARATORS.keys():
            requested = settings["comparator_list"]
            supported = ", ".join(COMPARATORS)
            raise InputError(
                f"comparator_list is {requested!r:.80}, expected one or more of {supported}"
            )

        self.encoders = nn.ModuleList(Encoder(settings, name) for name in ("enc0", "enc1"))
        if settings["tied_token_embedding_weight"]:
            left, right = (tuple(it.embedding.weight.shape) for it in self.encoders)
            if left != right:
                raise InputError(
                    f"the token embeddings have the sizes {left} and {right}, but "
                    "tied_token_embedding_weight needs equal vocab_size and token_embedding_dim"
                )
            self.encoders[1].embedding = self.encoders[0].embedding

        width = settings["enc_dim"] * (len(self.comparators) + self.comparators.count("concat"))
        self.head = nn.Sequential()
        for _ in range(settings["mlp_layers"]):
            layer = nn.Linear(width, settings["mlp_dim"])
            width = settings["mlp_dim"]
            self.head.extend([nn.Dropout(settings["dropout"]), layer])
            self.head.append(ACTIVATIONS[settings["mlp_activation"]]())
        outputs = 1 if self.is_regression else settings["num_classes"]
        self.head.extend([nn.Dropout(settings["dropout"]), nn.Linear(width, outputs)])

    def forward(self, sides: dict[int, Any]) -> Any:
        """Returns the head's outputs if given both sides of the pairs, or the embeddings if given one."""
        vectors = [self.encoders[side](*it) for side, it in sides.items()]
        if len(vectors) == 1:
            return vectors[0]
        return self.head(torch.cat([COMPARATORS[it](*vectors) for it in self.comparators], 1))

    def apply_to(
        self, sides: dict[int, TokenSequences], rows: dict[int, numpy.ndarray] | None = None
    ) -> Any:
        """Runs `forward` in batches without gradients. `rows` selects the sequences of each side."""
        rows = rows or dict.fromkeys(sides, numpy.arange(len(sides[min(sides)].lengths)))
        with torch.no_grad():
            batches = groups(rows[min(sides)], INFERENCE_BATCH_SIZE, 0)
            batch_inputs = (
                {side: it.take(rows[side][batch]) for side, it in sides.items()}
                for batch in batches
            )
            return torch.cat([self(it).cpu() for it in batch_inputs])
