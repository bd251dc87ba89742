"""Answers a sequence with its translation."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from ...files import Refusal
from ...serving.defaults import Defaults
from ...serving.formats import JSON, JSON_LINES, Answer, Refused, media_type, negotiate
from .. import instances, loop, recordio, sequences
from ..recordio import INTEGERS, RECORDIO, Record, Tensor
from .data import numbering, tokens_of
from .network import Network

BATCH, TOKENS_MAX = 32, 1000


class Served(Defaults):
    def load(self, folder: Path) -> Any:
        network = loop.load(folder, Network)
        self.numbers = numbering(network.given["source_words"])
        return network

    def accept(self, model: Any) -> str:
        return "*/*"

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        """The usual type of the answer, and the tokens of each instance with its wish for a matrix."""
        is_packed = media_type(content_type) in (RECORDIO, "application/x-recordio")
        found = []
        try:
            rows = (
                recordio.read(body, "the body") if is_packed else instances.rows(body, content_type)
            )
            for number, row in enumerate(rows, 1):
                if isinstance(row, Record):
                    source, wish = [*row.features.get("source", Tensor([])).values], "true"
                else:
                    source = row.get("data", row.get("source", ""))
                    wish = row.get("configuration", {}).get("attention_matrix")
                tokens = tokens_of(source, self.numbers, place := f"instance {number}")
                if not 0 < len(tokens) <= TOKENS_MAX:
                    expected = f"expected 1 to {TOKENS_MAX} as `data` or `source`"
                    raise Refusal(f"{place} has {len(tokens)} tokens, {expected}")
                found.append((tokens, str(wish).lower() == "true"))
        except AttributeError:
            raise Refused(400, 'expected such as {"instances": [{"data": "good day"}]}') from None
        except Refusal as error:
            raise Refused(400, str(error)) from None
        return RECORDIO if is_packed else JSON, found

    def predict(self, data: Any, model: Any) -> Any:
        kind, rows = data
        inputs, found = sequences.Sequences([tokens for tokens, _ in rows]), dict[int, Any]()
        for group in sequences.groups(inputs.lengths, BATCH):
            found.update(zip(group, model.search(*inputs.take(group)), strict=True))
        return kind, [(*found[at], wish) for at, (_, wish) in enumerate(rows)]

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        usual, rows = prediction
        kind = negotiate(accept, (usual, JSON_LINES, JSON if usual == RECORDIO else RECORDIO))
        answers: list[Any] = []
        for target, matrix, has_matrix in rows:
            if kind == RECORDIO:
                cells = Tensor(matrix.flatten().tolist(), shape=matrix.shape)
                features = {"target": Tensor(target, kind=INTEGERS), "attention_matrix": cells}
                answers.append(recordio.write(Record(features, {})))
            else:
                text = " ".join(model.given["target_words"][it] for it in target)
                answers.append({"target": text} | ({"matrix": matrix} if has_matrix else {}))
        return (b"".join(answers), kind) if kind == RECORDIO else instances.write(answers, kind)
