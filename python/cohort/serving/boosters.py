"""Loads XGBoost models and formats responses like SageMaker's built-in XGBoost algorithm."""

from __future__ import annotations

import contextlib
import functools
import importlib
import json
import math
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from .formats import CSV, JSON, JSON_LINES, EncodedResponse, RequestError, negotiate, write_csv
from .script import Unusable

if TYPE_CHECKING:
    import xgboost

# Legacy binary files lack the `binf` magic. They start with 136 bytes of parameters, the objective and the booster
# type.
LEGACY_HEADER = re.compile(rb".{136}.\0{7}[\w:-]+.\0{7}(gbtree|gblinear|dart)", re.DOTALL)
# Matches the start of a JSON, UBJSON or binary model. `Config` is the first key of a memory snapshot.
FILE_HEADER = re.compile(
    rb'\s*\{\s*"(learner|Config)"|\{L\0{7}.(learner|Config)|binf|' + LEGACY_HEADER.pattern,
    re.DOTALL,
)
OUTPUT_KEYS = (
    "predicted_label",
    "labels",
    "probability",
    "probabilities",
    "raw_score",
    "raw_scores",
    "predicted_score",
)
# These objectives predict a class label instead of a score.
LABEL_OBJECTIVES = ("multi:softmax", "binary:hinge")
# The attribute that marks an optimised Booster's `predict` as accepting NumPy arrays.
TAKES_ARRAYS = "takes_arrays"
# How often an idle OpenMP thread polls before it sleeps. With the default of 300,000, it would keep a core busy
# while the next request is parsed.
OPENMP_SPIN_COUNT = 3000


def is_booster(model: object) -> bool:
    model_class: type = type(model)
    return is_booster_class(model_class)


@functools.cache
def is_booster_class(model_class: type) -> bool:
    """Checks the module as well as the name, because LightGBM also has a `Booster` class."""
    base_classes = model_class.__mro__
    return any(
        (base.__module__, base.__name__) == ("xgboost.core", "Booster") for base in base_classes
    )


def import_without_estimators() -> None:
    """Imports XGBoost for a process that only calls Boosters. Its scikit-learn estimators will not work.

    If scikit-learn is installed, XGBoost imports it, which takes three times as long as the rest.
    """
    if "xgboost" in sys.modules or "sklearn" in sys.modules:
        return

    if "OMP_WAIT_POLICY" not in os.environ:
        os.environ.setdefault("GOMP_SPINCOUNT", str(OPENMP_SPIN_COUNT))

    # This entry makes `import sklearn` fail.
    sys.modules["sklearn"] = None  # type: ignore[assignment]
    try:
        # Loading the model reports a missing package.
        with contextlib.suppress(ImportError):
            # Newer versions import this submodule only on first use, which `accept_old_pickles` is.
            importlib.import_module("xgboost.sklearn")
    finally:
        del sys.modules["sklearn"]


def load(path: Path) -> Any:
    """Loads a Booster in any XGBoost format, regardless of the file name."""
    import xgboost

    content = path.read_bytes()
    try:
        if re.match(rb"\s+\{|\{\s", content):
            # Strip leading whitespace, because XGBoost detects JSON by its first two bytes.
            content = b"{" + content.lstrip()[1:].lstrip()
        booster = xgboost.Booster()
        if b"Config" in content[:20]:
            booster.__setstate__({"handle": bytearray(content)})
        else:
            booster.load_model(bytearray(content))
        return booster
    except xgboost.core.XGBoostError as error:
        raise Unusable(
            f"XGBoost {xgboost.__version__} cannot load {path.name}, which must come from "
            f"save_model of this or an older version: {str(error).splitlines()[0]}"
        ) from None


@functools.cache
def accept_old_pickles() -> None:
    """Patches XGBoost so that `pickle` can load pre-1.0 models, including in a script's model_fn.

    Their Boosters use the binary format where later versions expect a snapshot, and their estimators lack the newer
    settings.
    """
    import xgboost

    original_setstate = xgboost.Booster.__setstate__

    def restore_booster(booster: xgboost.Booster, state: dict[str, Any]) -> None:
        content = state.get("handle")
        if not content or not LEGACY_HEADER.match(content):
            original_setstate(booster, state)
            return

        xgboost.Booster.__init__(booster)
        try:
            booster.load_model(bytearray(content))
        except xgboost.core.XGBoostError as error:
            raise Unusable(
                f"XGBoost {xgboost.__version__} cannot load this pickle from a version before 1.0; "
                f"use an older one, such as 1.7: {str(error).splitlines()[0]}"
            ) from None

        names = list(state.get("feature_names") or ())
        # Ignore the placeholder names that old versions generated for unnamed columns.
        if names != [f"f{index}" for index in range(len(names))]:
            booster.feature_names = names
        vars(booster).update({key: state[key] for key in state if key.startswith("best_")})

    def restore_estimator(model: Any, state: dict[str, Any]) -> None:
        # Only pre-1.0 estimators have the `silent` setting.
        if "silent" in state:
            labels = list(state.get("classes_", ()))
            if labels != list(range(len(labels))) and not xgboost.__version__.startswith(
                ("0.", "1.")
            ):
                raise Unusable(
                    f"XGBoost {xgboost.__version__} would return zero-based indices instead of "
                    f"the labels in this pickle; use an older version, such as 1.7"
                )
            type(model).__init__(model)
        vars(model).update(state)

    xgboost.Booster.__setstate__ = restore_booster
    xgboost.XGBModel.__setstate__ = restore_estimator


def rows(data: Any, boosters: list[Any]) -> Any:
    """Converts rows for the Boosters' `predict`.

    Optimised Boosters get the array itself, because building a DMatrix is slower than ONNX inference.
    """
    is_2d_array = getattr(data, "ndim", 0) == 2 and type(data).__name__ == "ndarray"
    if is_2d_array and all(getattr(booster.predict, TAKES_ARRAYS, False) for booster in boosters):
        return data
    return matrix(data, boosters[0])


def matrix(data: Any, booster: xgboost.Booster) -> Any:
    """Converts rows to a DMatrix. Checks the width, because XGBoost treats absent columns as missing values."""
    import xgboost

    if isinstance(data, xgboost.DMatrix):
        return data
    if not hasattr(data, "shape"):
        import numpy

        data = numpy.array(data)

    width = booster.num_features()
    if data.shape == (width,):
        data = data[None]
    if len(data.shape) != 2 or data.shape[1] != width:
        raise RequestError(400, f"found data with shape {data.shape}, expected {width} columns")

    if hasattr(data, "columns") and set(data.columns) == set(booster.feature_names or ()):
        data = data[booster.feature_names]
    try:
        return xgboost.DMatrix(data, enable_categorical=hasattr(data, "columns"))
    except ValueError as error:
        raise RequestError(400, f"expected rows of numbers: {str(error).splitlines()[0]}") from None


class Ensemble:
    """The built-in algorithm's model: a single Booster, or one per cross-validation fold."""

    def __init__(self, boosters: list[Any]) -> None:
        learners = [json.loads(booster.save_config())["learner"] for booster in boosters]
        self.boosters = boosters
        self.objective: str = learners[0]["objective"]["name"]
        self.classes = int(learners[0]["learner_model_param"]["num_class"])
        self.is_linear = learners[0]["gradient_booster"]["name"] == "gblinear"
        if len({learner["objective"]["name"] for learner in learners}) > 1:
            raise Unusable("the model has several files with different objectives; keep only one")

    def num_features(self) -> int:
        return int(self.boosters[0].num_features())

    def predict(self, data: Any) -> Any:
        import numpy

        data = rows(data, self.boosters)
        predictions = []
        for booster in self.boosters:
            # After early stopping, a model can contain rounds beyond the best one.
            best_iteration = -1 if self.is_linear else int(booster.attr("best_iteration") or -1)
            rounds = (0, min(best_iteration + 1, booster.num_boosted_rounds()))
            predictions.append(
                booster.predict(data, iteration_range=rounds, validate_features=False)
            )

        if len(predictions) == 1:
            return predictions[0]
        if self.objective not in LABEL_OBJECTIVES:
            return numpy.mean(predictions, axis=0)
        votes = numpy.array(predictions).astype(int).T
        return numpy.array(
            [numpy.bincount(row).argmax() for row in votes], dtype=predictions[0].dtype
        )


def build_output_fields(score: Any, objective: str, class_count: int) -> dict[str, Any]:
    """Returns the fields that SAGEMAKER_INFERENCE_OUTPUT can select for one row."""
    if not objective.startswith(("binary:", "multi:")):
        return {"predicted_score": score}
    if objective == "multi:softprob":
        scores = score
        score = max(score)
        label = scores.index(score)
    else:
        scores = [1.0 - score, score]
        threshold = 0 if objective == "binary:logitraw" else 0.5
        label = score if objective in LABEL_OBJECTIVES else int(score > threshold)

    labels = list(range(class_count or 2))
    fields = {"predicted_label": label, "labels": labels, "raw_score": score, "raw_scores": scores}
    if objective in ("binary:logistic", "multi:softprob"):
        fields |= {"probability": score, "probabilities": scores}
    return fields


def describe_outputs(model: Ensemble, field: str | int) -> dict[str, Any]:
    """Describes the predictions for `GET /layout`. `field` is their key or index in a response."""
    if not model.objective.startswith(("binary:", "multi:")):
        is_regression = model.objective.startswith(("reg:", "count:"))
        return {"kind": "regression" if is_regression else "other", "score": field}
    key = "class" if model.objective in LABEL_OBJECTIVES else "score"
    return {"kind": "classification", key: field, "classes": list(range(model.classes or 2))}


def parse_output_keys(variable: str) -> list[str]:
    keys = [key for key in variable.replace(" ", "").lower().split(",") if key]
    if unknown_keys := [key for key in keys if key not in OUTPUT_KEYS]:
        raise Unusable(
            f"SAGEMAKER_INFERENCE_OUTPUT has {unknown_keys[0]}, expected {', '.join(OUTPUT_KEYS)}"
        )
    return keys


def write(
    scores: list[Any],
    accept: str,
    keys: list[str],
    objective: str,
    class_count: int,
    labels: Sequence[Any] = (),
) -> EncodedResponse:
    """Formats the predictions. A requested key that the objective does not provide is NaN.

    `labels` holds the class names, if the model knows them.
    """
    content_type = negotiate(accept, (CSV, JSON, JSON_LINES))

    def labelled_fields(score: Any) -> dict[str, Any]:
        fields = build_output_fields(score, objective, class_count)
        if labels:
            fields |= {"predicted_label": labels[int(fields["predicted_label"])], "labels": labels}
        return fields

    if not keys:
        if content_type == CSV:
            return write_csv(scores), CSV
        rows = [{"score": score} for score in scores]
        for row in rows if labels else ():
            row["predicted_label"] = labelled_fields(row["score"])["predicted_label"]
    else:
        rows = [
            {key: row.get(key, math.nan) for key in keys} for row in map(labelled_fields, scores)
        ]

    if content_type == JSON:
        return json.dumps({"predictions": rows}), JSON
    if content_type == JSON_LINES:
        return "".join(json.dumps(row) + "\n" for row in rows), JSON_LINES

    def format_csv_cell(value: object) -> str:
        text = str(value).replace('"', '""')
        return f'"{text}"' if isinstance(value, list) or re.search('[,"\r\n]', text) else text

    return "\n".join(",".join(format_csv_cell(row[key]) for key in keys) for row in rows), CSV
