"""Answers an image with the class of each pixel, or with the probabilities of the classes."""

from __future__ import annotations

import io
import os
from pathlib import Path
from typing import Any

from PIL import Image

from ...serving.defaults import Defaults
from ...serving.formats import CELLS_MAX, JSON, Answer, Refused, negotiate, write_json
from .. import recordio
from ..images import pixels
from ..recordio import INTEGERS, RECORDIO, Record, Tensor
from .network import Segmenter

PNG, PROTOBUF = "image/png", "application/x-protobuf"


class Served(Defaults):
    def load(self, folder: Path) -> Any:
        return Segmenter.load(folder)

    def accept(self, model: Any) -> str:
        return PNG if os.environ.get("COHORT_IMAGE") else JSON

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        image, most = pixels.of_request(body, content_type), CELLS_MAX // len(model.about["names"])
        if (count := image.width * image.height) > most:
            raise Refused(400, f"the image has {count} pixels, expected at most {most}; shrink it")
        return image

    def predict(self, data: Any, model: Any) -> Any:
        return model.logits(data)

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        kind = negotiate(accept, (PNG, PROTOBUF, RECORDIO, JSON))
        if kind in (PROTOBUF, RECORDIO):
            values, shape = prediction.softmax(0).cpu().numpy().ravel(), [1, *prediction.shape]
            features = {"target": Tensor(values), "shape": Tensor(shape, kind=INTEGERS)}
            return recordio.write(Record(features, {})), kind
        mask, file = prediction.max(0).indices.byte().cpu().numpy(), io.BytesIO()
        if kind == JSON:
            return write_json({"predictions": mask, "labels": model.about["names"]}), kind
        Image.fromarray(mask).save(file, "PNG")
        return file.getvalue(), kind
