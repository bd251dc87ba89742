"""Answers an entity and an address with how well they fit."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import torch

from ...files import Refusal, counted
from ...serving import formats, tables
from ...serving.defaults import Defaults
from ...serving.formats import CSV, JSON, JSON_LINES, Answer, Refused
from .. import instances, loop
from . import pairs
from .network import Network


class Served(Defaults):
    content_type = CSV

    def load(self, folder: Path) -> Any:
        return loop.load(folder, Network).requires_grad_(False)

    def decode(self, body: bytes, content_type: str, model: Any) -> Any:
        kind = formats.media_type(content_type)
        if kind == CSV:
            rows = tables.read(body, content_type, **pairs.OPTIONS).cells
        elif kind in (JSON, JSON_LINES):
            rows = [it.values for it in instances.features(body, kind)]
        else:
            raise Refused(415, f"content type {kind}: expected {CSV}, {JSON} or {JSON_LINES}")
        try:
            found = pairs.encode(rows, lambda at: f"row {at + 1}", kind == CSV and len(rows) > 1)
        except Refusal as refusal:
            raise Refused(400, str(refusal)) from None
        data = torch.as_tensor(found, device=loop.device())
        if unknown := int((model.rows_of(data[:, 0]) == 0).sum()):
            tables.notes.append(f"{counted(unknown, 'row')} with an unknown entity, which gets 0")
        return data

    def predict(self, data: Any, model: Any) -> Any:
        return data, model.scores(data)

    def encode(self, prediction: Any, accept: str, model: Any) -> Answer:
        data, scores = prediction
        fields = {"dot_product": scores}
        if "verbose=true" in accept.lower():
            fields["entity_embedding"], fields["ip_embedding"] = model.vectors(data)
        return instances.answer(fields, accept)
