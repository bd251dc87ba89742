"""Serves Object2Vec, which returns scores for a pair, or the embedding of a single sequence."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...files import InputError
from ...serving.defaults import DefaultHandlers
from ...serving.formats import EncodedResponse, RequestError
from .. import instances, loop
from ..sequences import TokenSequences, validate_tokens
from .network import Object2VecNetwork

if TYPE_CHECKING:
    import torch


class Served(DefaultHandlers):
    def load(self, folder: Path) -> Any:
        return loop.load(folder, Object2VecNetwork)

    def decode(self, body: bytes, content_type: str, model: Object2VecNetwork) -> Any:
        rows = instances.parse_instances(body, content_type)
        sides = {}
        for side in (0, 1):
            token_lists = [row.get(f"in{side}") if isinstance(row, dict) else None for row in rows]
            vocab_size, max_length = (
                model.settings[f"enc{side}_{it}"] for it in ("vocab_size", "max_seq_len")
            )
            try:
                if any(it is not None for it in token_lists):
                    locations = (f"instance {it + 1}: in{side}" for it in range(len(rows)))
                    pairs = zip(token_lists, locations, strict=True)
                    sides[side] = TokenSequences(
                        [
                            validate_tokens(it, vocab_size, location)[:max_length]
                            for it, location in pairs
                        ]
                    )
            except InputError as error:
                raise RequestError(400, str(error)) from None

        if not sides:
            raise RequestError(
                400, 'expected a request such as {"instances": [{"in0": [3, 17], "in1": [5]}]}'
            )
        return sides

    def predict(
        self, data: dict[int, TokenSequences], model: Object2VecNetwork
    ) -> dict[str, torch.Tensor]:
        outputs = model.apply_to(data)
        if len(data) == 1:
            return {"embeddings": outputs}
        return {"scores": outputs if model.is_regression else outputs.softmax(1)}

    def encode(
        self, prediction: dict[str, torch.Tensor], accept: str, model: Object2VecNetwork
    ) -> EncodedResponse:
        return instances.answer(prediction, accept)
