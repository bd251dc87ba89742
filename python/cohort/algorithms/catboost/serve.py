"""Serves a CatBoost model."""

from pathlib import Path
from typing import Any

import catboost
import numpy
import pandas

from ..answers import TreeModelHandler
from ..preparation import Preparation

MODEL_FILE = "model"
# Below this size, threads and a columnar DataFrame cost more than they save.
LARGE_BATCH_ROWS = 256


def build_pool(
    features: numpy.ndarray, preparation: Preparation, labels: numpy.ndarray | None = None
) -> Any:
    """Builds CatBoost's input, in which categories must be integers or strings, with no missing values."""
    categorical = preparation.categorical()
    if categorical:
        codes = numpy.nan_to_num(features[:, categorical], nan=-1).astype(int)
        if len(features) < LARGE_BATCH_ROWS:
            features = features.astype(object)
            features[:, categorical] = codes
        else:
            columns = dict(enumerate(features.T)) | dict(zip(categorical, codes.T, strict=True))
            features = pandas.DataFrame(columns)

    # -1 uses all cores.
    threads = 1 if len(features) < LARGE_BATCH_ROWS else -1
    return catboost.Pool(features, labels, cat_features=categorical, thread_count=threads)


def predict(
    model: catboost.CatBoost, features: numpy.ndarray, preparation: Preparation, threads: int
) -> Any:
    prediction_type = "Probability" if preparation.classes else "RawFormulaVal"
    return model.predict(
        build_pool(features, preparation), prediction_type=prediction_type, thread_count=threads
    )


class Served(TreeModelHandler):
    def load(self, folder: Path) -> Any:
        return catboost.CatBoost().load_model(str(folder / MODEL_FILE))

    def predict(self, data: numpy.ndarray, model: catboost.CatBoost) -> Any:
        return predict(model, data, self.preparation, 1 if len(data) < LARGE_BATCH_ROWS else -1)
