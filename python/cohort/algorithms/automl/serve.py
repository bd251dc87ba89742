"""Answers raw rows: the flow prepares them, and the ensemble predicts."""

import json
import os
from pathlib import Path
from typing import Any

import numpy

from ...files import listed
from ...serving import formats, tables
from ...serving.formats import CSV, JSON, JSON_LINES, Answer
from ...serving.script import Unusable
from ..flow import serve as flow
from . import LABELS
from .ensemble import Ensemble

KEYS = ("predicted_label", "probability", "probabilities", "labels")
# Larger requests are divided, because a forest needs memory for each row.
ROWS = 4096


class Served(flow.Served):
    answers_each_row = True

    def load(self, folder: Path) -> Any:
        self.ensemble, self.features = Ensemble.read(folder)
        if name := os.environ.get("COHORT_CANDIDATE"):
            names = [it.name for it in self.ensemble.members]
            if name not in names:
                raise Unusable(f"COHORT_CANDIDATE is {name}, expected one of {listed(names, 40)}")
            self.ensemble.members = [self.ensemble.members[names.index(name)]]
            # A member's scores were measured without them.
            self.ensemble.factors = None
        asked = os.environ.get("SAGEMAKER_INFERENCE_OUTPUT", "")
        self.keys = [it.strip() for it in asked.split(",") if it.strip()]
        known = KEYS if self.ensemble.classes else KEYS[:1]
        if not {*self.keys} <= {*known}:
            raise Unusable(
                f"SAGEMAKER_INFERENCE_OUTPUT is {asked}, expected some of {listed(known)}"
            )
        self.labels = self.ensemble.classes
        if self.keys and (folder / LABELS).exists():
            self.labels = json.loads((folder / LABELS).read_text())
        # For SageMaker's mode HYPERPARAMETER_TUNING: `probability` is that of the second class.
        self.is_of_second = os.environ.get("COHORT_PROBABILITY") == "positive"
        self.predictor = self.ensemble.predictor(folder)
        return super().load(folder)

    def accept(self, model: Any) -> str:
        return CSV if self.keys else JSON

    def layout(self, model: Any) -> dict[str, Any]:
        answers: dict[str, Any] = {
            "kind": "regression",
            "score": self.keys[0] if self.keys else "score",
        }
        if classes := self.ensemble.classes:
            fields = {"class": "predicted_label", "score": "probabilities"}
            answers = {"kind": "classification", **fields, "classes": classes}
        return {**self.inputs, "answers": answers}

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        rows = super().decode(body, content_type, model)
        found = self.features.of_rows(rows)
        for at, name in enumerate(self.flow["outputs"]):
            if self.features.categories[at] is not None:
                count = int(numpy.isnan(found[:, at]).sum()) - sum(row[at] is None for row in rows)
                tables.unknown[name] = max(count, tables.unknown.get(name, 0))
        return found

    def predict(self, data: Any, model: Any) -> Any:
        return numpy.concatenate(
            [self.predictor(data[at : at + ROWS]) for at in range(0, len(data), ROWS)]
        )

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        kind = formats.negotiate(accept, (JSON, JSON_LINES, CSV))
        classes, values = self.labels, formats.plain(prediction)
        if classes:
            guesses = self.ensemble.guesses(numpy.asarray(prediction)).tolist()
            whole = [
                dict(
                    zip(
                        KEYS,
                        (classes[at], own[1 if self.is_of_second else at], own, classes),
                        strict=True,
                    )
                )
                for at, own in zip(guesses, values, strict=True)
            ]
            # In CSV, a class and its probabilities are what the other models of tables answer.
            keys = self.keys or (KEYS[:3:2] if kind == CSV else KEYS[:3])
            rows = [{key: it[key] for key in keys} for it in whole]
        else:
            rows = [{self.keys[0] if self.keys else "score": it} for it in values]
        if kind == CSV:
            # On SageMaker, a list is one cell.
            cells = [
                [str(it) if self.keys and isinstance(it, list) else it for it in row.values()]
                for row in rows
            ]
            return formats.write_csv(cells), CSV
        if kind == JSON_LINES:
            return "".join(formats.write_json(row) + "\n" for row in rows), JSON_LINES
        return formats.write_json({"predictions": rows}), JSON
