"""Loads the models of XGBoost, and answers as the built-in algorithm of SageMaker does."""

from __future__ import annotations

import functools
import json
import math
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from .formats import CSV, JSON, JSON_LINES, Answer, Refused, negotiate, write_csv
from .script import Unusable

# Old binary files lack `binf`: they have 136 bytes of parameters, the objective and the kind of booster.
OLD_START = re.compile(rb".{136}.\0{7}[\w:-]+.\0{7}(gbtree|gblinear|dart)", re.DOTALL)
# How JSON, UBJSON and the binary format begin. `Config` is the first key of a snapshot.
START = re.compile(
    rb'\s*\{\s*"(learner|Config)"|\{L\0{7}.(learner|Config)|binf|' + OLD_START.pattern,
    re.DOTALL,
)
KEYS = (
    "predicted_label",
    "labels",
    "probability",
    "probabilities",
    "raw_score",
    "raw_scores",
    "predicted_score",
)
# The prediction of these objectives is a class.
VOTING = ("multi:softmax", "binary:hinge")
# An attribute of the `predict` of an optimised Booster.
TAKES_ARRAYS = "takes_arrays"


def is_booster(model: Any) -> bool:
    own: type = type(model)
    return is_booster_class(own)


@functools.cache
def is_booster_class(own: type) -> bool:
    """LightGBM has a class of the same name."""
    kinds = own.__mro__
    return any((kind.__module__, kind.__name__) == ("xgboost.core", "Booster") for kind in kinds)


def load(path: Path) -> Any:
    """A Booster in any of the library's formats, whatever the name of the file."""
    import xgboost

    content = path.read_bytes()
    try:
        if re.match(rb"\s+\{|\{\s", content):
            # The library recognises JSON by its first two bytes.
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
    """Lets `pickle` load a model of a version before 1.0, also in a script's model_fn.

    Its Booster has the binary format, where later versions expect a snapshot, and its estimator lacks their settings.
    """
    import xgboost

    usual = xgboost.Booster.__setstate__

    def restore(booster: Any, state: dict[str, Any]) -> None:
        content = state.get("handle")
        if not content or not OLD_START.match(content):
            usual(booster, state)
            return
        xgboost.Booster.__init__(booster)
        try:
            booster.load_model(bytearray(content))
        except xgboost.core.XGBoostError as error:
            raise Unusable(
                f"XGBoost {xgboost.__version__} cannot load this pickle of a version before 1.0; "
                f"use an older one, such as 1.7: {str(error).splitlines()[0]}"
            ) from None
        names = list(state.get("feature_names") or ())
        # Those versions made up names for columns that had none.
        if names != [f"f{place}" for place in range(len(names))]:
            booster.feature_names = names
        vars(booster).update({key: state[key] for key in state if key.startswith("best_")})

    def complete(model: Any, state: dict[str, Any]) -> None:
        if "silent" in state:
            labels = list(state.get("classes_", ()))
            if labels != list(range(len(labels))) and not xgboost.__version__.startswith(
                ("0.", "1.")
            ):
                raise Unusable(
                    f"XGBoost {xgboost.__version__} would answer with numbers from 0 in place of "
                    f"the labels of this pickle; use an older one, such as 1.7"
                )
            type(model).__init__(model)
        vars(model).update(state)

    xgboost.Booster.__setstate__ = restore
    xgboost.XGBModel.__setstate__ = complete


def rows(data: Any, boosters: list[Any]) -> Any:
    """The rows for their `predict`. A DMatrix takes longer to make than ONNX Runtime to answer."""
    is_plain = getattr(data, "ndim", 0) == 2 and type(data).__name__ == "ndarray"
    if is_plain and all(getattr(one.predict, TAKES_ARRAYS, False) for one in boosters):
        return data
    return matrix(data, boosters[0])


def matrix(data: Any, booster: Any) -> Any:
    """The rows as a DMatrix. The library would take missing columns for missing values."""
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
        raise Refused(400, f"found data of the shape {data.shape}, expected {width} columns")
    if hasattr(data, "columns") and set(data.columns) == set(booster.feature_names or ()):
        data = data[booster.feature_names]
    try:
        return xgboost.DMatrix(data, enable_categorical=hasattr(data, "columns"))
    except ValueError as error:
        raise Refused(400, f"expected rows of numbers: {str(error).splitlines()[0]}") from None


class Ensemble:
    """The Boosters of the built-in algorithm: one, or one for each fold."""

    def __init__(self, boosters: list[Any]) -> None:
        learners = [json.loads(booster.save_config())["learner"] for booster in boosters]
        self.boosters = boosters
        self.objective: str = learners[0]["objective"]["name"]
        self.classes = int(learners[0]["learner_model_param"]["num_class"])
        self.is_linear = learners[0]["gradient_booster"]["name"] == "gblinear"
        if len({learner["objective"]["name"] for learner in learners}) > 1:
            raise Unusable("the model has several files with different objectives; leave one")

    def num_features(self) -> int:
        return int(self.boosters[0].num_features())

    def predict(self, data: Any) -> Any:
        import numpy

        data, found = rows(data, self.boosters), []
        for booster in self.boosters:
            # After early stopping, a file can have more rounds than the best one.
            best = -1 if self.is_linear else int(booster.attr("best_iteration") or -1)
            rounds = (0, min(best + 1, booster.num_boosted_rounds()))
            found.append(booster.predict(data, iteration_range=rounds, validate_features=False))
        if len(found) == 1:
            return found[0]
        if self.objective not in VOTING:
            return numpy.mean(found, axis=0)
        votes = numpy.array(found).astype(int).T
        return numpy.array([numpy.bincount(row).argmax() for row in votes], dtype=found[0].dtype)


def contents(score: Any, objective: str, classes: int) -> dict[str, Any]:
    """What SAGEMAKER_INFERENCE_OUTPUT can select for one row."""
    if not objective.startswith(("binary:", "multi:")):
        return {"predicted_score": score}
    if objective == "multi:softprob":
        scores, score = score, max(score)
        label = scores.index(score)
    else:
        scores = [1.0 - score, score]
        threshold = 0 if objective == "binary:logitraw" else 0.5
        label = score if objective in VOTING else int(score > threshold)
    labels = list(range(classes or 2))
    found = {"predicted_label": label, "labels": labels, "raw_score": score, "raw_scores": scores}
    if objective in ("binary:logistic", "multi:softprob"):
        found |= {"probability": score, "probabilities": scores}
    return found


def answers(model: Ensemble, field: str | int) -> dict[str, Any]:
    """What its predictions mean, for `GET /layout`. `field`: where an answer has them."""
    if not model.objective.startswith(("binary:", "multi:")):
        is_amount = model.objective.startswith(("reg:", "count:"))
        return {"kind": "regression" if is_amount else "other", "score": field}
    key = "class" if model.objective in VOTING else "score"
    return {"kind": "classification", key: field, "classes": list(range(model.classes or 2))}


def selected_keys(variable: str) -> list[str]:
    keys = [key for key in variable.replace(" ", "").lower().split(",") if key]
    if unknown := [key for key in keys if key not in KEYS]:
        raise Unusable(f"SAGEMAKER_INFERENCE_OUTPUT has {unknown[0]}, expected {', '.join(KEYS)}")
    return keys


def write(
    scores: list[Any],
    accept: str,
    keys: list[str],
    objective: str,
    classes: int,
    labels: Sequence[Any] = (),
) -> Answer:
    """The answer for some rows. A key that the objective does not have is NaN.

    `labels`: the classes, if the model knows their names.
    """
    kind = negotiate(accept, (CSV, JSON, JSON_LINES))

    def named(score: Any) -> dict[str, Any]:
        found = contents(score, objective, classes)
        if labels:
            found |= {"predicted_label": labels[int(found["predicted_label"])], "labels": labels}
        return found

    if not keys:
        if kind == CSV:
            return write_csv(scores), CSV
        rows = [{"score": score} for score in scores]
        for row in rows if labels else ():
            row["predicted_label"] = named(row["score"])["predicted_label"]
    else:
        rows = [{key: row.get(key, math.nan) for key in keys} for row in map(named, scores)]
    if kind == JSON:
        return json.dumps({"predictions": rows}), JSON
    if kind == JSON_LINES:
        return "".join(json.dumps(row) + "\n" for row in rows), JSON_LINES

    def cell(value: Any) -> str:
        text = str(value).replace('"', '""')
        return f'"{text}"' if isinstance(value, list) or re.search('[,"\r\n]', text) else text

    return "\n".join(",".join(cell(row[key]) for key in keys) for row in rows), CSV
