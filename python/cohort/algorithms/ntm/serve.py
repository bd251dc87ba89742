"""Serves the Neural Topic Model, which returns each document's topic weights."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..loop import load
from ..topics.counts import TopicModelHandler
from .network import NeuralTopicModel

if TYPE_CHECKING:
    from scipy import sparse


class Served(TopicModelHandler):
    """Handles inference requests for an NTM model."""

    field = "topic_weights"

    def load(self, folder: Path) -> Any:
        return load(folder, NeuralTopicModel)

    def predict(self, data: sparse.csr_matrix, model: NeuralTopicModel) -> Any:
        return model.mixtures(data)
