"""A recurrent encoder and decoder with bilinear attention (Luong et al. 2015), and beam search.

Attention does not feed the decoder's next step, so training computes all positions at once.
"""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import nn
from torch.nn.functional import dropout

from ..sequences import BidirectionalRnn

SPECIAL_TOKENS = ("<pad>", "<unk>", "<s>", "</s>")
PAD, UNKNOWN, START, END = range(4)


class Seq2SeqNetwork(nn.Module):  # type: ignore[misc]
    def __init__(self, settings: dict[str, Any]) -> None:
        super().__init__()
        self.settings = settings
        hidden_size = settings["rnn_num_hidden"]
        decoder_layers = settings["num_layers_decoder"]
        cell = {"lstm": nn.LSTM, "gru": nn.GRU}[settings["rnn_cell_type"]]
        self.source = nn.Embedding(len(settings["source_words"]), settings["num_embed_source"])
        self.target = nn.Embedding(len(settings["target_words"]), settings["num_embed_target"])

        self.encoder = BidirectionalRnn(cell, settings["num_embed_source"], hidden_size)
        upper = range(settings["num_layers_encoder"] - 1)
        self.upper = nn.ModuleList(cell(hidden_size, hidden_size, batch_first=True) for _ in upper)

        input_sizes = [settings["num_embed_target"], *[hidden_size] * (decoder_layers - 1)]
        self.decoder = nn.ModuleList(cell(it, hidden_size, batch_first=True) for it in input_sizes)
        # The decoder state's shape: (2 for an LSTM or 1 for a GRU, layers, batch, hidden size).
        self.shape = (1 + (cell is nn.LSTM), decoder_layers, -1, hidden_size)
        # `first` computes the decoder's initial state, and `key` the attention keys. `mix` combines the decoder
        # output with the attention context.
        self.first = nn.Linear(hidden_size, self.shape[0] * decoder_layers * hidden_size)
        self.key = nn.Linear(hidden_size, hidden_size)
        self.mix = nn.Linear(2 * hidden_size, hidden_size)
        self.output = nn.Linear(hidden_size, len(settings["target_words"]))

    def encode(self, tokens: torch.Tensor, mask: torch.Tensor) -> tuple[list[Any], Any]:
        """Returns the attention memory (values, keys, mask), and the decoder's initial state."""
        hidden = dropout(self.source(tokens), self.settings["embed_dropout_source"], self.training)
        hidden = self.encoder(hidden, mask)
        for layer in self.upper:
            hidden = layer(hidden)[0] + hidden * self.settings["rnn_residual_connections"]

        mean = (hidden * mask[..., None]).sum(1) / mask.sum(1, keepdim=True)
        state = self.first(mean).tanh().view(len(mean), -1, self.shape[3]).transpose(0, 1)
        return [hidden, self.key(hidden), mask], state.contiguous().view(self.shape)

    def decode(
        self, tokens: torch.Tensor, memory: list[Any], state: torch.Tensor
    ) -> tuple[Any, Any, Any]:
        """Returns the inputs for the output layer, the attention weights, and the next decoder state."""
        (values, keys, mask), settings, states = memory, self.settings, list[Any]()
        hidden = dropout(self.target(tokens), settings["embed_dropout_target"], self.training)
        for layer, layer_state in zip(self.decoder, state.split(1, 1), strict=True):
            output, new_state = layer(
                hidden, (*layer_state,) if len(layer_state) == 2 else layer_state[0]
            )
            hidden = output + hidden if states and settings["rnn_residual_connections"] else output
            states.append(torch.stack([*new_state]).view_as(layer_state))

        weights = (hidden @ keys.mT).masked_fill(~mask[:, None], -math.inf).softmax(2)
        with_context = torch.cat([hidden, weights @ values], 2)
        with_context = dropout(with_context, settings["rnn_decoder_hidden_dropout"], self.training)
        return self.mix(with_context).tanh(), weights, torch.cat(states, 1)

    def forward(
        self, source: tuple[torch.Tensor, torch.Tensor], target: tuple[torch.Tensor, torch.Tensor]
    ) -> tuple[Any, Any]:
        """Returns the logits for the target tokens after START, and those tokens."""
        tokens, mask = target
        hidden = self.decode(tokens[:, :-1], *self.encode(*source))[0]
        return self.output(hidden[mask[:, 1:]]), tokens[:, 1:][mask[:, 1:]]

    @torch.no_grad()  # type: ignore[untyped-decorator, misc, unused-ignore]
    def search(self, tokens: torch.Tensor, mask: torch.Tensor) -> list[tuple[list[int], Any]]:
        """Runs beam search. Returns each source's best length-normalized hypothesis and its attention matrix."""
        beam_size = self.settings["beam_size"]
        batch_size = len(tokens)
        lengths = mask.sum(1)
        memory, state = self.encode(tokens, mask)
        memory = [it.repeat_interleave(beam_size, 0) for it in memory]
        state = state.repeat_interleave(beam_size, 2)

        max_lengths = (
            (2 * lengths)
            .clamp(min=self.settings["max_seq_len_target"])
            .repeat_interleave(beam_size)
        )
        beam_offsets = torch.arange(batch_size, device=tokens.device)[:, None] * beam_size
        hypotheses = tokens.new_full((batch_size * beam_size, 1), START)
        attention_history = memory[0].new_zeros(batch_size * beam_size, 0, mask.shape[1])
        log_prob_sums = memory[0].new_full((batch_size * beam_size, 1), -math.inf)
        # Start with one live beam per source, and no finished hypotheses.
        log_prob_sums[::beam_size], is_done = 0, hypotheses[:, 0] != START

        for step in range(int(max_lengths.max())):
            hidden, weights, state = self.decode(hypotheses[:, -1:], memory, state)
            scores = self.output(hidden[:, 0]).log_softmax(1)
            scores[:, [PAD, START] if step else [PAD, START, END]] = -math.inf
            # A finished hypothesis is extended with PAD at no cost.
            scores[is_done], scores[is_done, PAD] = -math.inf, 0
            scores += log_prob_sums

            hypothesis_lengths = (hypotheses[:, 1:] != PAD).sum(1) + ~is_done
            top_indices = (
                (scores / hypothesis_lengths[:, None]).view(batch_size, -1).topk(beam_size).indices
            )
            parents = (beam_offsets + top_indices // scores.shape[1]).flatten()
            next_tokens = top_indices % scores.shape[1]
            log_prob_sums = scores[parents, next_tokens.flatten(), None]
            state = state[:, :, parents]
            hypotheses = torch.cat([hypotheses[parents], next_tokens.view(-1, 1)], 1)
            attention_history = torch.cat([attention_history, weights], 1)[parents]

            is_done = is_done[parents] | (hypotheses[:, -1] == END) | (step + 1 >= max_lengths)
            if (is_done | log_prob_sums[:, 0].isinf()).all():
                break

        targets = [
            [it for it in row if it not in (PAD, END)]
            for row in hypotheses[::beam_size, 1:].tolist()
        ]
        return [
            (target, attention_history[row_index * beam_size, : len(target), : lengths[row_index]])
            for row_index, target in enumerate(targets)
        ]
