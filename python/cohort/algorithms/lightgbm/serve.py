"""Serves a LightGBM model."""

from pathlib import Path
from typing import Any

import lightgbm
import numpy

from ..answers import TreeModelHandler
from ..preparation import Preparation

MODEL_FILE = "model.txt"
# Below this size, threads cost more than they save.
LARGE_BATCH_ROWS = 256


def predict(
    booster: lightgbm.Booster, features: numpy.ndarray, preparation: Preparation, threads: int
) -> Any:
    outputs = booster.predict(features, num_threads=threads)
    is_binary = preparation.classes and outputs.ndim == 1
    return numpy.column_stack([1 - outputs, outputs]) if is_binary else outputs


class Served(TreeModelHandler):
    def load(self, folder: Path) -> Any:
        return lightgbm.Booster(model_file=folder / MODEL_FILE)

    def predict(self, data: numpy.ndarray, model: lightgbm.Booster) -> Any:
        # Use one thread for a small batch. 0 selects LightGBM's default thread count.
        return predict(model, data, self.preparation, int(len(data) < LARGE_BATCH_ROWS))
