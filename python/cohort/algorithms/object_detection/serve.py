"""Serves an object detector, which returns the objects found in an image."""

from __future__ import annotations

import json
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...serving.defaults import DefaultHandlers
from ...serving.formats import JSON, JSON_LINES, EncodedResponse, negotiate
from ..images import pixels, weights
from ..images.sources import content_type_parameter
from .network import Detector

if TYPE_CHECKING:
    from PIL import Image

    from .precision import Detection


class Served(DefaultHandlers):
    def load(self, folder: Path) -> Detector:
        return Detector.load(folder)

    def decode(self, body: bytes, content_type: str, model: Detector) -> Any:
        return pixels.decode_request(body, content_type)

    def predict(self, data: Image.Image, model: Detector) -> Any:
        return data.size, model.detect(model.input(data)[None].to(weights.device()))[0]

    def encode(
        self, prediction: tuple[tuple[int, int], list[Detection]], accept: str, model: Detector
    ) -> EncodedResponse:
        response_type = negotiate(accept, (JSON, JSON_LINES))
        ((width, height), detections) = prediction
        response: dict[str, Any] = {
            "prediction": [[float(key), score, *box] for key, score, box in detections]
        }
        if content_type_parameter(accept, "annotation") == "1":
            boxes = [
                {"class_id": key, "score": score}
                | {"left": round(left * width), "width": round((right - left) * width)}
                | {"top": round(top * height), "height": round((bottom - top) * height)}
                for key, score, (left, top, right, bottom) in detections
            ]
            response = {
                "image_size": [{"width": width, "height": height, "depth": 3}],
                "annotations": boxes,
                "categories": [
                    {"class_id": class_id, "name": name}
                    for class_id, name in enumerate(model.names)
                ],
            }

        return json.dumps(response) + "\n" * (response_type == JSON_LINES), response_type
