"""Answers a document with its mixture of topics."""

from pathlib import Path
from typing import Any

from ..topics.counts import Topics
from .model import Model


class Served(Topics):
    field = "topic_mixture"

    def load(self, folder: Path) -> Any:
        return Model.load(folder)

    def predict(self, data: Any, model: Any) -> Any:
        return model.infer(data).mixtures
