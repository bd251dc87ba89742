"""A recurrent encoder and decoder with bilinear attention (Luong et al. 2015), and beam search.

Attention does not feed the decoder's next step, so training computes all positions at once.
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import nn
from torch.nn.functional import dropout

from ..sequences import Bidirectional

SYMBOLS = ("<pad>", "<unk>", "<s>", "</s>")
PAD, UNKNOWN, START, END = range(4)


class Network(nn.Module):  # type: ignore[misc]
    def __init__(self, given: dict[str, Any]) -> None:
        super().__init__()
        self.given, width, count = given, given["rnn_num_hidden"], given["num_layers_decoder"]
        cell = {"lstm": nn.LSTM, "gru": nn.GRU}[given["rnn_cell_type"]]
        self.source = nn.Embedding(len(given["source_words"]), given["num_embed_source"])
        self.target = nn.Embedding(len(given["target_words"]), given["num_embed_target"])
        self.encoder = Bidirectional(cell, given["num_embed_source"], width)
        upper = range(given["num_layers_encoder"] - 1)
        self.upper = nn.ModuleList(cell(width, width, batch_first=True) for _ in upper)
        inputs = [given["num_embed_target"], *[width] * (count - 1)]
        self.decoder = nn.ModuleList(cell(it, width, batch_first=True) for it in inputs)
        # The decoder's state: its parts, its layers, the rows, and its width.
        self.shape = (1 + (cell is nn.LSTM), count, -1, width)
        self.first = nn.Linear(width, self.shape[0] * count * width)
        self.key, self.mix = nn.Linear(width, width), nn.Linear(2 * width, width)
        self.output = nn.Linear(width, len(given["target_words"]))

    def encode(self, tokens: Any, mask: Any) -> tuple[list[Any], Any]:
        """What attention needs, and the first state of the decoder."""
        found = dropout(self.source(tokens), self.given["embed_dropout_source"], self.training)
        found = self.encoder(found, mask)
        for layer in self.upper:
            found = layer(found)[0] + found * self.given["rnn_residual_connections"]
        mean = (found * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)
        state = self.first(mean).tanh().view(len(mean), -1, self.shape[3]).transpose(0, 1)
        return [found, self.key(found), mask], state.contiguous().view(self.shape)

    def decode(self, tokens: Any, memory: list[Any], state: Any) -> tuple[Any, Any, Any]:
        """The inputs of `output`, the weights of the source's tokens in each, and the next state."""
        (values, keys, mask), given, states = memory, self.given, list[Any]()
        found = dropout(self.target(tokens), given["embed_dropout_target"], self.training)
        for layer, own in zip(self.decoder, state.split(1, 1), strict=True):
            output, parts = layer(found, (*own,) if len(own) == 2 else own[0])
            found = output + found if states and given["rnn_residual_connections"] else output
            states.append(torch.stack([*parts]).view_as(own))
        weights = (found @ keys.mT).masked_fill(~mask[:, None], -math.inf).softmax(2)
        both = torch.cat([found, weights @ values], 2)
        both = dropout(both, given["rnn_decoder_hidden_dropout"], self.training)
        return self.mix(both).tanh(), weights, torch.cat(states, 1)

    def forward(self, source: Any, target: Any) -> tuple[Any, Any]:
        """The logits of the target's tokens after START, and those tokens."""
        tokens, mask = target
        found = self.decode(tokens[:, :-1], *self.encode(*source))[0]
        return self.output(found[mask[:, 1:]]), tokens[:, 1:][mask[:, 1:]]

    @torch.no_grad()  # type: ignore[untyped-decorator, misc, unused-ignore]
    def search(self, tokens: Any, mask: Any) -> list[tuple[list[int], Any]]:
        """For each source, the target with the best mean score, and its matrix of attention."""
        beams, rows, lengths = self.given["beam_size"], len(tokens), mask.sum(1)
        memory, state = self.encode(tokens, mask)
        memory = [it.repeat_interleave(beams, 0) for it in memory]
        state = state.repeat_interleave(beams, 2)
        limits = (2 * lengths).clamp(min=self.given["max_seq_len_target"]).repeat_interleave(beams)
        firsts = torch.arange(rows, device=tokens.device)[:, None] * beams
        said = tokens.new_full((rows * beams, 1), START)
        seen = memory[0].new_zeros(rows * beams, 0, mask.shape[1])
        sums = memory[0].new_full((rows * beams, 1), -math.inf)
        sums[::beams], is_done = 0, said[:, 0] != START
        for at in range(int(limits.max())):
            found, weights, state = self.decode(said[:, -1:], memory, state)
            scores = self.output(found[:, 0]).log_softmax(1)
            scores[:, [PAD, START] if at else [PAD, START, END]] = -math.inf
            # A finished target continues with PAD, at no cost.
            scores[is_done], scores[is_done, PAD] = -math.inf, 0
            scores += sums
            counts = (said[:, 1:] != PAD).sum(1) + ~is_done
            best = (scores / counts[:, None]).view(rows, -1).topk(beams).indices
            parents, new = (firsts + best // scores.shape[1]).flatten(), best % scores.shape[1]
            sums, state = scores[parents, new.flatten(), None], state[:, :, parents]
            said = torch.cat([said[parents], new.view(-1, 1)], 1)
            seen = torch.cat([seen, weights], 1)[parents]
            is_done = is_done[parents] | (said[:, -1] == END) | (at + 1 >= limits)
            if (is_done | sums[:, 0].isinf()).all():
                break
        targets = [[it for it in row if it not in (PAD, END)] for row in said[::beams, 1:].tolist()]
        return [(it, seen[at * beams, : len(it), : lengths[at]]) for at, it in enumerate(targets)]
