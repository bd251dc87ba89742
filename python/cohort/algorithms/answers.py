"""Request decoding and response encoding for LightGBM and CatBoost models."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..serving import formats
from ..serving.defaults import DefaultHandlers
from ..serving.formats import CSV, JSON, JSON_LINES, EncodedResponse
from .preparation import Preparation

if TYPE_CHECKING:
    import numpy


class TreeModelHandler(DefaultHandlers):
    """Base handler whose `predict` returns a regression value or class probabilities per row."""

    content_type = CSV
    answers_each_row = True

    def __init__(self) -> None:
        # A replica's working directory is its model directory.
        self.preparation = Preparation.load(Path())
        # Whether the model was deployed with a SageMaker container image, whose response format differs.
        self.is_image = bool(os.environ.get("COHORT_IMAGE"))

    def prepare(self, model: object, is_predicting: bool) -> None:
        pass

    def layout(self, model: object) -> dict[str, Any] | None:
        score_field = "prediction" if self.is_image else "score"
        output_layout: dict[str, Any] = {"kind": "regression", "score": score_field}
        if labels := self.preparation.labels:
            fields = {"class": "predicted_label", "score": "probabilities"}
            output_layout = {"kind": "classification", **fields, "classes": labels}
        return self.preparation.like | {"answers": output_layout}

    def decode(self, body: bytes, content_type: str, model: object) -> Any:
        return self.preparation.request(body, content_type)

    def encode(self, prediction: numpy.ndarray, accept: str, model: object) -> EncodedResponse:
        response_type = formats.negotiate(accept, (JSON, JSON_LINES, CSV))
        scores = formats.plain(prediction)
        labels = self.preparation.labels
        predicted_labels = [labels[row.index(max(row))] for row in scores] if labels else []
        rows = [{"score": score} for score in scores]
        if labels:
            pairs = zip(predicted_labels, scores, strict=True)
            rows = [{"predicted_label": label, "probabilities": row} for label, row in pairs]

        if response_type == CSV:
            return formats.write_csv([list(row.values()) for row in rows]), CSV
        if response_type == JSON_LINES:
            return "".join(formats.write_json(row) + "\n" for row in rows), JSON_LINES
        if not self.is_image:
            return formats.write_json({"predictions": rows}), JSON

        response = {"probabilities" if labels else "prediction": scores}
        if labels and ("verbose" in accept or labels != list(range(len(labels)))):
            response |= {"labels": labels, "predicted_label": predicted_labels}
        return formats.write_json(response), JSON
