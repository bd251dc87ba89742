"""A fast path for scikit-learn forests that evaluates the trees sequentially.

For a few rows, the forest's own `predict` spends most of its time setting up threads.
"""

from __future__ import annotations

from typing import Any

CLASSIFIERS = ("RandomForestClassifier", "ExtraTreesClassifier")
REGRESSORS = ("RandomForestRegressor", "ExtraTreesRegressor")
# With more rows, the thread setup time is negligible.
MAX_FAST_PATH_ROWS = 256


def is_standard_forest(model: object) -> bool:
    """Returns whether the model is a fitted single-output forest with unpatched methods."""
    model_class = type(model)
    return (
        model_class.__name__ in CLASSIFIERS + REGRESSORS
        and model_class.__module__ == "sklearn.ensemble._forest"
        and getattr(model, "n_outputs_", None) == 1
        and vars(model).keys().isdisjoint(("predict", "predict_proba"))
    )


def predict(model: Any, data: Any) -> Any:
    """Returns exactly the result of `model.predict(data)`, and falls back to that method for any unusual input."""
    if not is_standard_forest(model):
        return model.predict(data)
    import numpy

    is_numeric_matrix = type(data) is numpy.ndarray and data.dtype.kind in "biuf" and data.ndim == 2
    if not (
        is_numeric_matrix
        and 0 < len(data) <= MAX_FAST_PATH_ROWS
        and data.shape[1] == getattr(model, "n_features_in_", None)
        # The values must fit in float32. This comparison also excludes NaN.
        and float(numpy.abs(data.astype("float64")).max()) < 3e38
    ):
        return model.predict(data)

    rows = numpy.ascontiguousarray(data, dtype="float32")
    is_classifier = type(model).__name__ in CLASSIFIERS
    total: Any = 0.0
    for tree in model.estimators_:
        total += (tree.predict_proba if is_classifier else tree.predict)(rows, check_input=False)
    total /= len(model.estimators_)
    return model.classes_.take(total.argmax(axis=1), axis=0) if is_classifier else total
