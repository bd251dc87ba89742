"""Serves a segmentation model, which returns each pixel's class or class probabilities."""

from __future__ import annotations

import io
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any

from PIL import Image

from ...serving.defaults import DefaultHandlers
from ...serving.formats import JSON, MAX_CELLS, EncodedResponse, RequestError, negotiate, write_json
from .. import recordio
from ..images import pixels
from ..recordio import INTEGERS, RECORDIO, Record, Tensor
from .network import Segmenter

if TYPE_CHECKING:
    import torch

PNG = "image/png"
PROTOBUF = "application/x-protobuf"


class Served(DefaultHandlers):
    def load(self, folder: Path) -> Segmenter:
        return Segmenter.load(folder)

    def accept(self, model: Segmenter) -> str:
        return PNG if os.environ.get("COHORT_IMAGE") else JSON

    def decode(self, body: bytes, content_type: str, model: Segmenter) -> Any:
        image = pixels.decode_request(body, content_type)
        max_pixels = MAX_CELLS // len(model.about["names"])
        if (pixel_count := image.width * image.height) > max_pixels:
            raise RequestError(
                400, f"the image has {pixel_count} pixels, expected at most {max_pixels}; shrink it"
            )
        return image

    def predict(self, data: Image.Image, model: Segmenter) -> torch.Tensor:
        return model.logits(data)

    def encode(self, prediction: torch.Tensor, accept: str, model: Segmenter) -> EncodedResponse:
        response_type = negotiate(accept, (PNG, PROTOBUF, RECORDIO, JSON))
        if response_type in (PROTOBUF, RECORDIO):
            values = prediction.softmax(0).cpu().numpy().ravel()
            shape = [1, *prediction.shape]
            features = {"target": Tensor(values), "shape": Tensor(shape, kind=INTEGERS)}
            return recordio.write(Record(features, {})), response_type

        mask = prediction.max(0).indices.byte().cpu().numpy()
        file = io.BytesIO()
        if response_type == JSON:
            return write_json({"predictions": mask, "labels": model.about["names"]}), response_type
        Image.fromarray(mask).save(file, "PNG")
        return file.getvalue(), response_type
