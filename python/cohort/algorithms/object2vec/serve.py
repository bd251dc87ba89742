"""Answers a pair with its scores, and one side of a pair with its vector."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ...files import Refusal
from ...serving.defaults import Defaults
from ...serving.formats import Answer, Refused
from .. import instances, loop
from ..sequences import Sequences, checked
from .network import Network


class Served(Defaults):
    def load(self, folder: Path) -> Any:
        return loop.load(folder, Network)

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        rows, sides = instances.rows(body, content_type), {}
        for at in (0, 1):
            found = [row.get(f"in{at}") if isinstance(row, dict) else None for row in rows]
            size, most = (model.given[f"enc{at}_{it}"] for it in ("vocab_size", "max_seq_len"))
            try:
                if any(it is not None for it in found):
                    places = (f"instance {it + 1}: in{at}" for it in range(len(rows)))
                    pairs = zip(found, places, strict=True)
                    sides[at] = Sequences([checked(it, size, place)[:most] for it, place in pairs])
            except Refusal as error:
                raise Refused(400, str(error)) from None
        if not sides:
            raise Refused(400, 'expected such as {"instances": [{"in0": [3, 17], "in1": [5]}]}')
        return sides

    def predict(self, data: Any, model: Any) -> Any:
        found = model.apply_to(data)
        if len(data) == 1:
            return {"embeddings": found}
        return {"scores": found if model.is_regression else found.softmax(1)}

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        return instances.answer(prediction, accept)
