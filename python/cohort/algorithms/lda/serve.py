"""Serves LDA, which returns each document's topic mixture."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Any

from ..topics.counts import TopicModelHandler
from .model import Model

if TYPE_CHECKING:
    from scipy import sparse


class Served(TopicModelHandler):
    field = "topic_mixture"

    def load(self, folder: Path) -> Model:
        return Model.load(folder)

    def predict(self, data: sparse.csr_matrix, model: Model) -> Any:
        return model.infer(data).mixtures
