"""Serves IP Insights, which scores how well an entity and an address match."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

from ...files import InputError, format_count
from ...serving import formats, tables
from ...serving.defaults import DefaultHandlers
from ...serving.formats import CSV, JSON, JSON_LINES, EncodedResponse, RequestError
from .. import instances, loop
from . import pairs
from .network import IpInsightsNetwork


class Served(DefaultHandlers):
    content_type = CSV

    def load(self, folder: Path) -> Any:
        return loop.load(folder, IpInsightsNetwork).requires_grad_(False)

    def decode(self, body: bytes, content_type: str, model: IpInsightsNetwork) -> Any:
        request_type = formats.media_type(content_type)
        if request_type == CSV:
            rows = tables.read(body, content_type, **pairs.READER_OPTIONS).cells
        elif request_type in (JSON, JSON_LINES):
            rows = [it.values for it in instances.parse_features(body, request_type)]
        else:
            raise RequestError(
                415, f"content type {request_type}: expected {CSV}, {JSON} or {JSON_LINES}"
            )

        try:
            encoded_pairs = pairs.encode(
                rows, lambda index: f"row {index + 1}", request_type == CSV and len(rows) > 1
            )
        except InputError as error:
            raise RequestError(400, str(error)) from None

        data = torch.as_tensor(encoded_pairs, device=loop.device())
        if unknown_count := int((model.rows_of(data[:, 0]) == 0).sum()):
            tables.notes.append(
                f"{format_count(unknown_count, 'row')} with an unknown entity, scored as 0"
            )
        return data

    def predict(self, data: Any, model: IpInsightsNetwork) -> Any:
        return data, model.scores(data)

    def encode(self, prediction: Any, accept: str, model: IpInsightsNetwork) -> EncodedResponse:
        data, scores = prediction
        fields = {"dot_product": scores}
        if "verbose=true" in accept.lower():
            fields["entity_embedding"], fields["ip_embedding"] = model.vectors(data)
        return instances.answer(fields, accept)
