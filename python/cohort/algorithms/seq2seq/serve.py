"""Serves Seq2Seq, which returns a translation of each input sequence."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ...files import InputError
from ...serving.defaults import DefaultHandlers
from ...serving.formats import (
    JSON,
    JSON_LINES,
    EncodedResponse,
    RequestError,
    media_type,
    negotiate,
)
from .. import instances, loop, recordio, sequences
from ..recordio import INTEGERS, RECORDIO, Record, Tensor
from .data import to_token_ids, word_to_id
from .network import Seq2SeqNetwork

BATCH_SIZE = 32
MAX_SOURCE_TOKENS = 1000


class Served(DefaultHandlers):
    def load(self, folder: Path) -> Any:
        network = loop.load(folder, Seq2SeqNetwork)
        self.numbers = word_to_id(network.settings["source_words"])
        return network

    def accept(self, model: Seq2SeqNetwork) -> str:
        return "*/*"

    def decode(self, body: bytes, content_type: str, model: Seq2SeqNetwork) -> Any:
        """Returns the default response type, and a (tokens, wants attention matrix) pair for each instance."""
        is_recordio = media_type(content_type) in (RECORDIO, "application/x-recordio")
        requests = []
        try:
            rows = (
                recordio.read(body, "the body")
                if is_recordio
                else instances.parse_instances(body, content_type)
            )
            for number, row in enumerate(rows, 1):
                if isinstance(row, Record):
                    source = [*row.features.get("source", Tensor([])).values]
                    wants_attention = "true"
                else:
                    source = row.get("data", row.get("source", ""))
                    wants_attention = row.get("configuration", {}).get("attention_matrix")

                tokens = to_token_ids(source, self.numbers, location := f"instance {number}")
                if not 0 < len(tokens) <= MAX_SOURCE_TOKENS:
                    expected = f"expected 1 to {MAX_SOURCE_TOKENS} as `data` or `source`"
                    raise InputError(f"{location} has {len(tokens)} tokens, {expected}")
                requests.append((tokens, str(wants_attention).lower() == "true"))
        except AttributeError:
            raise RequestError(
                400, 'expected a request such as {"instances": [{"data": "good day"}]}'
            ) from None
        except InputError as error:
            raise RequestError(400, str(error)) from None

        return RECORDIO if is_recordio else JSON, requests

    def predict(self, data: tuple[str, list[Any]], model: Seq2SeqNetwork) -> Any:
        default_type, rows = data
        inputs = sequences.TokenSequences([tokens for tokens, _ in rows])
        results = dict[int, Any]()
        for group in sequences.groups(inputs.lengths, BATCH_SIZE):
            results.update(zip(group, model.search(*inputs.take(group)), strict=True))
        return default_type, [
            (*results[index], wants_attention) for index, (_, wants_attention) in enumerate(rows)
        ]

    def encode(
        self, prediction: tuple[str, list[Any]], accept: str, model: Seq2SeqNetwork
    ) -> EncodedResponse:
        default_type, rows = prediction
        response_type = negotiate(
            accept, (default_type, JSON_LINES, JSON if default_type == RECORDIO else RECORDIO)
        )

        responses: list[Any] = []
        for target, matrix, wants_attention in rows:
            if response_type == RECORDIO:
                attention = Tensor(matrix.flatten().tolist(), shape=matrix.shape)
                features = {"target": Tensor(target, kind=INTEGERS), "attention_matrix": attention}
                responses.append(recordio.write(Record(features, {})))
            else:
                text = " ".join(model.settings["target_words"][it] for it in target)
                responses.append({"target": text} | ({"matrix": matrix} if wants_attention else {}))

        return (
            (b"".join(responses), response_type)
            if response_type == RECORDIO
            else instances.write(responses, response_type)
        )
