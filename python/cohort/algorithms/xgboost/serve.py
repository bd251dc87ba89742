"""Answers as SageMaker's image does, for a model that has names, texts or classes."""

import os
from pathlib import Path
from typing import Any

from ...serving import boosters, formats
from ...serving.defaults import Boosting
from ...serving.formats import CSV, JSON, LIBSVM, Answer, Refused
from ...serving.tables import UNNAMED_MAX
from ..preparation import Preparation


class Served(Boosting):
    content_type = CSV

    def __init__(self) -> None:
        super().__init__("")
        self.preparation = Preparation.load(Path())

    def find_columns(self, model: Any, is_predicting: bool) -> None:
        pass

    def layout(self, model: Any) -> dict[str, Any] | None:
        found = self.preparation
        if not self.ensemble or not (found.inputs or found.names or found.width <= UNNAMED_MAX):
            return None
        answers = self.answers(self.ensemble)
        if found.labels:
            answers["classes"] = found.labels
            answers |= {} if self.keys else {"class": "predicted_label"}
        return found.like | {"answers": answers}

    def accept(self, model: Any) -> str:
        return CSV if os.environ.get("COHORT_IMAGE") else JSON

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        if formats.media_type(content_type) != LIBSVM:
            return self.preparation.request(body, content_type)
        if self.preparation.categorical():
            raise Refused(415, f"the model has categories, which {LIBSVM} lacks: send {CSV}")
        return super().decode(body, content_type, model)

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        kind = (self.ensemble.objective, self.ensemble.classes) if self.ensemble else ("", 0)
        scores = formats.plain(prediction)
        return boosters.write(scores, accept, self.keys, *kind, self.preparation.labels)
