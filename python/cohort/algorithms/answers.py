"""The requests and answers of LightGBM and CatBoost."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

from ..serving import formats
from ..serving.defaults import Defaults
from ..serving.formats import CSV, JSON, JSON_LINES, Answer
from .preparation import Preparation


class Trees(Defaults):
    """Its `predict` returns an amount for each row, or the probabilities of the classes."""

    content_type = CSV
    answers_each_row = True

    def __init__(self) -> None:
        # A replica runs in the folder of its model.
        self.preparation = Preparation.load(Path())
        self.is_image = bool(os.environ.get("COHORT_IMAGE"))

    def prepare(self, model: Any, is_predicting: bool) -> None:
        pass

    def layout(self, model: Any) -> dict[str, Any] | None:
        score = "prediction" if self.is_image else "score"
        answers: dict[str, Any] = {"kind": "regression", "score": score}
        if labels := self.preparation.labels:
            fields = {"class": "predicted_label", "score": "probabilities"}
            answers = {"kind": "classification", **fields, "classes": labels}
        return self.preparation.like | {"answers": answers}

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        return self.preparation.request(body, content_type)

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        kind = formats.negotiate(accept, (JSON, JSON_LINES, CSV))
        scores, labels = formats.plain(prediction), self.preparation.labels
        guesses = [labels[row.index(max(row))] for row in scores] if labels else []
        rows = [{"score": score} for score in scores]
        if labels:
            pairs = zip(guesses, scores, strict=True)
            rows = [{"predicted_label": guess, "probabilities": row} for guess, row in pairs]
        if kind == CSV:
            return formats.write_csv([list(row.values()) for row in rows]), CSV
        if kind == JSON_LINES:
            return "".join(formats.write_json(row) + "\n" for row in rows), JSON_LINES
        if not self.is_image:
            return formats.write_json({"predictions": rows}), JSON
        found = {"probabilities" if labels else "prediction": scores}
        if labels and ("verbose" in accept or labels != list(range(len(labels)))):
            found |= {"labels": labels, "predicted_label": guesses}
        return formats.write_json(found), JSON
