"""Serves XGBoost models that have column names, categories or class labels, in SageMaker's response formats."""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...serving import boosters, formats
from ...serving.defaults import XGBoostHandlers
from ...serving.formats import CSV, JSON, LIBSVM, EncodedResponse, RequestError
from ...serving.tables import MAX_UNNAMED_COLUMNS
from ..preparation import Preparation

if TYPE_CHECKING:
    import numpy


class Served(XGBoostHandlers):
    content_type = CSV

    def __init__(self) -> None:
        super().__init__("")
        self.preparation = Preparation.load(Path())

    def find_columns(self, model: object, is_predicting: bool) -> None:
        pass

    def layout(self, model: object) -> dict[str, Any] | None:
        preparation = self.preparation
        if not self.ensemble or not (
            preparation.inputs or preparation.names or preparation.width <= MAX_UNNAMED_COLUMNS
        ):
            return None

        output_layout = self.answers(self.ensemble)
        if preparation.labels:
            output_layout["classes"] = preparation.labels
            output_layout |= {} if self.keys else {"class": "predicted_label"}
        return preparation.like | {"answers": output_layout}

    def accept(self, model: object) -> str:
        return CSV if os.environ.get("COHORT_IMAGE") else JSON

    def decode(self, body: bytes, content_type: str, model: object) -> Any:
        if formats.media_type(content_type) != LIBSVM:
            return self.preparation.request(body, content_type)
        if self.preparation.categorical():
            raise RequestError(
                415,
                f"the model has categorical features, which {LIBSVM} does not support: send {CSV}",
            )
        return super().decode(body, content_type, model)

    def encode(self, prediction: numpy.ndarray, accept: str, model: object) -> EncodedResponse:
        objective_and_classes = (
            (self.ensemble.objective, self.ensemble.classes) if self.ensemble else ("", 0)
        )
        scores = formats.plain(prediction)
        return boosters.write(
            scores, accept, self.keys, *objective_and_classes, self.preparation.labels
        )
