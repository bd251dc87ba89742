"""Answers a document with the weights of the topics."""

from pathlib import Path
from typing import Any

from ..loop import load
from ..topics.counts import Topics
from .network import Network


class Served(Topics):
    field = "topic_weights"

    def load(self, folder: Path) -> Any:
        return load(folder, Network)

    def predict(self, data: Any, model: Any) -> Any:
        return model.mixtures(data)
