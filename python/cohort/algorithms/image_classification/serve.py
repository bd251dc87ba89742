"""Serves an image classifier, which returns class probabilities."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import torch

from ...serving.defaults import DefaultHandlers
from ...serving.formats import CSV, JSON, JSON_LINES, EncodedResponse, negotiate
from ..images import pixels, weights
from .network import Classifier


class Served(DefaultHandlers):
    def load(self, folder: Path) -> Classifier:
        return Classifier.load(folder)

    def decode(self, body: bytes, content_type: str, model: Classifier) -> torch.Tensor:
        return model.input(pixels.decode_request(body, content_type))

    def predict(self, data: torch.Tensor, model: Classifier) -> Any:
        with torch.no_grad():
            return model.probabilities(model.network(data[None].to(weights.device())))[0].tolist()

    def encode(self, prediction: list[float], accept: str, model: Classifier) -> EncodedResponse:
        response_type = negotiate(accept, (JSON, JSON_LINES, CSV))
        if response_type == CSV:
            return ",".join(map(str, prediction)) + "\n", response_type

        if "verbose" in accept:
            best_class = prediction.index(max(prediction))
            response: object = {
                "probabilities": prediction,
                "labels": model.names,
                "predicted_label": best_class,
            }
        else:
            response = prediction if response_type == JSON else {"prediction": prediction}
        return json.dumps(response) + "\n" * (response_type == JSON_LINES), response_type
