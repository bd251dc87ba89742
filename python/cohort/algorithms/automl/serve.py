"""Serves an AutoML model: its flow prepares the raw rows, and the ensemble predicts."""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy

from ...files import format_list
from ...serving import formats, tables
from ...serving.formats import CSV, JSON, JSON_LINES, EncodedResponse
from ...serving.script import Unusable
from ..flow import serve as flow
from . import LABELS_FILE
from .ensemble import Ensemble

if TYPE_CHECKING:
    from duckdb import DuckDBPyConnection

OUTPUT_KEYS = ("predicted_label", "probability", "probabilities", "labels")
# Larger requests are split into batches, because a forest's memory use grows with the row count.
BATCH_ROWS = 4096
# A typical training row, for explanations. Models of earlier releases lack it.
BASELINE_FILE = "baseline.json"


class Served(flow.Served):
    answers_each_row = True

    def load(self, folder: Path) -> DuckDBPyConnection:
        self.ensemble, self.features = Ensemble.read(folder)
        if name := os.environ.get("COHORT_CANDIDATE"):
            names = [it.name for it in self.ensemble.members]
            if name not in names:
                raise Unusable(
                    f"COHORT_CANDIDATE is {name}, expected one of {format_list(names, 40)}"
                )
            self.ensemble.members = [self.ensemble.members[names.index(name)]]
            # A single member's reported scores did not use the per-class probability multipliers, so serve it
            # without them.
            self.ensemble.factors = None

        requested_outputs = os.environ.get("SAGEMAKER_INFERENCE_OUTPUT", "")
        self.keys = [it.strip() for it in requested_outputs.split(",") if it.strip()]
        supported_keys = OUTPUT_KEYS if self.ensemble.classes else OUTPUT_KEYS[:1]
        if not {*self.keys} <= {*supported_keys}:
            raise Unusable(
                f"SAGEMAKER_INFERENCE_OUTPUT is {requested_outputs}, expected one or more of {format_list(supported_keys)}"
            )

        self.labels = self.ensemble.classes
        if self.keys and (folder / LABELS_FILE).exists():
            self.labels = json.loads((folder / LABELS_FILE).read_text())

        # In SageMaker's HYPERPARAMETER_TUNING mode, `probability` refers to the second class.
        self.reports_positive_probability = os.environ.get("COHORT_PROBABILITY") == "positive"
        self.predictor = self.ensemble.predictor(folder)

        baseline_path = folder / BASELINE_FILE
        self.baseline = json.loads(baseline_path.read_text()) if baseline_path.exists() else None
        return super().load(folder)

    def accept(self, model: DuckDBPyConnection) -> str:
        return CSV if self.keys else JSON

    def layout(self, model: DuckDBPyConnection) -> dict[str, Any]:
        output_layout: dict[str, Any] = {
            "kind": "regression",
            "score": self.keys[0] if self.keys else "score",
        }
        if classes := self.ensemble.classes:
            fields = {"class": "predicted_label", "score": "probabilities"}
            output_layout = {"kind": "classification", **fields, "classes": classes}

        baseline = {"baseline": self.baseline} if self.baseline else {}
        return {**self.inputs, **baseline, "answers": output_layout}

    def decode(self, body: bytes, content_type: str, model: DuckDBPyConnection) -> Any:
        rows = super().decode(body, content_type, model)
        matrix = self.features.encode_rows(rows)
        for index, name in enumerate(self.flow["outputs"]):
            if self.features.categories[index] is not None:
                unknown_count = int(numpy.isnan(matrix[:, index]).sum()) - sum(
                    row[index] is None for row in rows
                )
                tables.unknown_categories[name] = max(
                    unknown_count, tables.unknown_categories.get(name, 0)
                )
        return matrix

    def predict(self, data: numpy.ndarray, model: DuckDBPyConnection) -> Any:
        return numpy.concatenate(
            [
                self.predictor(data[start : start + BATCH_ROWS])
                for start in range(0, len(data), BATCH_ROWS)
            ]
        )

    def encode(
        self, prediction: numpy.ndarray, accept: str, model: DuckDBPyConnection
    ) -> EncodedResponse:
        response_type = formats.negotiate(accept, (JSON, JSON_LINES, CSV))
        classes = self.labels
        values = formats.plain(prediction)
        if classes:
            predicted_classes = self.ensemble.guesses(numpy.asarray(prediction)).tolist()
            full_rows = [
                dict(
                    zip(
                        OUTPUT_KEYS,
                        (
                            classes[class_index],
                            probabilities[1 if self.reports_positive_probability else class_index],
                            probabilities,
                            classes,
                        ),
                        strict=True,
                    )
                )
                for class_index, probabilities in zip(predicted_classes, values, strict=True)
            ]
            # CSV defaults to the label and the probabilities, like the other tabular models.
            output_keys = self.keys or (
                OUTPUT_KEYS[:3:2] if response_type == CSV else OUTPUT_KEYS[:3]
            )
            rows = [{key: it[key] for key in output_keys} for it in full_rows]
        else:
            rows = [{self.keys[0] if self.keys else "score": it} for it in values]

        if response_type == CSV:
            # SageMaker puts a whole list into one cell.
            cells = [
                [str(it) if self.keys and isinstance(it, list) else it for it in row.values()]
                for row in rows
            ]
            return formats.write_csv(cells), CSV
        if response_type == JSON_LINES:
            return "".join(formats.write_json(row) + "\n" for row in rows), JSON_LINES
        return formats.write_json({"predictions": rows}), JSON
