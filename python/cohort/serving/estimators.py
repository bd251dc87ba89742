"""What the models of scikit-learn, of libraries like it and of MLflow know about their columns."""

from __future__ import annotations

import contextlib
import importlib.util
import math
import numbers
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from . import boosters, formats, tables
from .formats import CSV, JSON, JSON_LINES, LIBSVM, NPY
from .tables import UNNAMED_MAX

Column = dict[str, Any]
# Where the models of each library have the names of their columns.
NAMES = {"sklearn": "feature_names_in_", "xgboost": "feature_names"}
NAMES |= {"lightgbm": "feature_name", "catboost": "feature_names_"}
# MLflow's types.
TYPES = {"string": "text", "integer": "integer", "long": "integer", "boolean": "boolean"}
TYPES |= {"float": "number", "double": "number", "datetime": "timestamp"}
VALUES: dict[str, Any] = {"integer": int, "number": float, "boolean": "true".__eq__}


def attribute(model: Any, name: str) -> Any:
    """None also if a property raises an error, as those of models that are not fitted do."""
    try:
        return getattr(model, name)
    except Exception:  # noqa: BLE001
        return None


def libraries_of(model: Any) -> list[str]:
    """Those whose attributes it has. In other classes, the same names could mean anything."""
    modules = {kind.__module__.partition(".")[0] for kind in type(model).__mro__}
    return [library for library in NAMES if library in modules]


def names_of(model: Any) -> list[str]:
    for library in libraries_of(model):
        found = attribute(model, NAMES[library])
        names = found() if callable(found) else found
        if hasattr(names, "tolist") or isinstance(names, list):
            # These stand for no names.
            made = ([f"{start}{at}" for at in range(len(names))] for start in ("", "Column_"))
            if all(isinstance(it, str) for it in names) and list(names) not in made:
                return list(map(str, names))
    return []


def width_of(model: Any) -> int | None:
    is_booster = boosters.is_booster(model)
    found = model.num_features() if is_booster else attribute(model, "n_features_in_")
    return found if libraries_of(model) and isinstance(found, int) else None


def inspect(step: Any, columns: Sequence[Column]) -> bool:
    """Marks the columns that a step takes as texts, or drops. Returns whether it picks columns."""
    for key in ("best_estimator_", "regressor_", "_preprocessor"):
        if (inner := attribute(step, key)) is not None:
            return inspect(inner, columns)
    if isinstance(steps := attribute(step, "steps"), list):
        for _, one in steps:
            # An imputer leaves the columns in their places.
            if (picks := inspect(one, columns)) or not hasattr(one, "statistics_"):
                return picks
    is_picking = any(kind.__name__ == "ColumnTransformer" for kind in type(step).__mro__)
    if is_picking and (parts := attribute(step, "transformers_")):
        named, used = {column["name"]: column for column in columns}, set[str]()
        for name, part, which in parts:
            # It has the columns of a mask, a slice or a function only there.
            places = (attribute(step, "_transformer_to_input_indices") or {}).get(name)
            if places is None or any(at >= len(columns) for at in places):
                return True
            own = [columns[at] for at in places]
            if part != "drop":
                used.update(column["name"] for column in own)
                inspect(part, own)
                if isinstance(which, (str, int)) and is_vectorizer(part):
                    own[0]["type"] = "text"
        for name in named.keys() - used:
            named[name].update(type="text", is_dropped=True)
        return True
    if not type(step).__module__.startswith("sklearn."):
        return False
    known = attribute(step, "categories_")
    if known is None and (filled := attribute(step, "statistics_")) is not None:
        for column, value in zip(columns, filled):  # noqa: B905
            column["type"] = "text" if isinstance(value, str) else column["type"]
    for column, values in zip(columns, known if known is not None else ()):  # noqa: B905
        if texts := [str(it) for it in values if isinstance(it, str)]:
            column.update(type="text", categories=texts)
        elif getattr(getattr(values, "dtype", None), "kind", "M") in "biufO":
            with contextlib.suppress(TypeError, ValueError):
                column["codes"] = {float(it) for it in values if it is not None}
    return False


def take_codes(columns: Sequence[Column]) -> dict[str, set[float]]:
    """Removes the numeric categories that `inspect` has found, and returns them by name."""
    return {column["name"]: column.pop("codes") for column in columns if "codes" in column}


def is_vectorizer(step: Any) -> bool:
    steps = attribute(step, "steps")
    return is_vectorizer(steps[0][1]) if steps else hasattr(step, "build_analyzer")


def answers_of(model: Any) -> dict[str, Any]:
    """What `predict` returns. Its values have no names, so 0 is their position."""
    if boosters.is_booster(model):
        model = boosters.Ensemble([model])
    if isinstance(model, boosters.Ensemble):
        return boosters.answers(model, 0)
    classes = attribute(model, "classes_")
    classes = classes.tolist() if hasattr(classes, "tolist") else []
    if classes and all(isinstance(it, (str, int, float)) for it in classes):
        return {"kind": "classification", "class": 0, "classes": classes}
    kinds = {kind.__name__ for kind in type(last_of(model)).__mro__}
    if kinds & {"RegressorMixin", "CatBoostRegressor"}:
        return {"kind": "regression", "score": 0}
    return {"kind": "other"}


def last_of(model: Any) -> Any:
    steps, best = attribute(model, "steps"), attribute(model, "best_estimator_")
    inner = steps[-1][1] if isinstance(steps, list) else best
    return model if inner is None else last_of(inner)


def raw_of(logged: Any) -> Any:
    """The estimator in a model of MLflow, if the model answers with its `predict`."""
    flavor = logged.metadata.flavors.get("python_function", {})
    is_plain = flavor.get("loader_module") == "mlflow.sklearn"
    if is_plain and flavor.get("predict_fn", "predict") == "predict":
        with contextlib.suppress(AttributeError, NotImplementedError):
            return logged.get_raw_model()
    return None


@dataclass
class Columns:
    """Those of a model."""

    like: tables.Inputs
    # Whether it needs a DataFrame instead of an array.
    needs_frame: bool = False
    # By name, the known values of the columns whose categories are numbers. The reader counts only texts.
    codes: Mapping[str, set[float]] = field(default_factory=dict)

    @classmethod
    def of(cls, model: Any) -> Columns | None:
        """None if it does not even know their number."""
        first = model.boosters[0] if isinstance(model, boosters.Ensemble) else model
        names, width = names_of(first), width_of(first) or 0
        if not names:
            # A model of more columns takes sparse rows.
            if not 0 < width <= UNNAMED_MAX:
                return None
            columns = [{"name": f"_c{at}", "type": "number"} for at in range(width)]
            inspect(first, columns)
            is_numeric = all(column["type"] == "number" for column in columns)
            codes = take_codes(columns)
            return cls(tables.inputs(columns, False), codes=codes) if is_numeric else None
        columns = [{"name": name, "type": "number"} for name in names]
        picks = inspect(first, columns)
        needed = [at for at, column in enumerate(columns) if not column.pop("is_dropped", False)]
        needs_frame = picks or any(column["type"] == "text" for column in columns)
        if needs_frame and not importlib.util.find_spec("pandas"):
            return None
        codes = take_codes(columns)
        return cls(tables.inputs(columns, True) | {"needed": needed}, needs_frame, codes)

    @classmethod
    def of_logged(cls, model: Any) -> Columns | None:
        """For a model of MLflow: by its signature, else by the estimator in it."""
        own = cls.of(raw_of(model))
        if (schema := model.metadata.get_input_schema()) is None:
            return own if own and own.has_names else None
        if schema.is_tensor_spec() or not schema.has_input_names():
            return None
        kinds = [TYPES.get(getattr(it.type, "name", "")) for it in schema.inputs]
        if None in kinds:
            return None
        known = {it["name"]: it.get("categories") for it in tables.needed(own.like)} if own else {}
        columns = [
            {"name": str(it.name), "type": kind, "categories": known.get(it.name)}
            for it, kind in zip(schema.inputs, kinds)  # noqa: B905
        ]
        return cls(tables.inputs(columns, True), codes=own.codes if own else {})

    @property
    def has_names(self) -> bool:
        return bool(self.like["layout"]["has_header"])

    def among(self, names: Sequence[str]) -> Columns:
        """With only these columns needed."""
        columns = self.like["layout"]["columns"]
        needed = [at for at in self.like["needed"] if columns[at]["name"] in names]
        return Columns(self.like | {"needed": needed or self.like["needed"]}, codes=self.codes)

    def count_unknown(self, rows: Any) -> None:
        """`rows`: the needed columns, as numbers."""
        for at, column in enumerate(tables.needed(self.like) if self.codes else ()):
            if known := self.codes.get(column["name"]):
                cells = (row[at] for row in rows if isinstance(row[at], numbers.Real))
                tables.unknown[column["name"]] = sum(
                    cell not in known and not math.isnan(cell) for cell in cells
                )

    def values(self, body: bytes, content_type: str) -> list[list[Any]]:
        """The needed columns of each row, with Python's types."""
        kinds = {column["name"]: column["type"] for column in tables.needed(self.like)}
        # MLflow would cut off a fraction.
        whole = {name: kind for name, kind in kinds.items() if kind == "integer"}
        found = formats.read_table(body, content_type, like=self.like, types=whole)
        readers = [VALUES.get(kind, str) for kind in kinds.values()]
        rows = [
            [cell if cell is None else read(cell) for read, cell in zip(readers, row)]  # noqa: B905
            for row in tables.rows(found, self.like)
        ]
        self.count_unknown(rows)
        return rows

    def read(self, body: bytes, content_type: str, width: int | None) -> Any:
        """An array with the columns in the model's order. `width`: for libsvm."""
        import numpy

        kind, names = (
            formats.media_type(content_type),
            [it["name"] for it in tables.needed(self.like)],
        )
        is_json = kind in (JSON, JSON_LINES) and not self.needs_frame
        if is_json and self.has_names:
            is_json = b"{" not in formats.WRAPPER.sub(b"", body, 1)
        if is_json or kind in (NPY, LIBSVM):
            found = formats.read_rows(body, content_type, width)
            if isinstance(found, numpy.ndarray) and found.shape[1:] == (len(names),):
                self.count_unknown(found)
            return found
        if kind == CSV and not self.needs_frame:
            found = formats.plain_rows(body, names)
            if found is not None and found.shape[1] == len(names):
                self.count_unknown(found)
                return found
        return numpy.array(self.values(body, content_type), object if self.needs_frame else float)

    def frame(self, data: Any) -> Any:
        """What `read` has returned, as the model needs it."""
        columns = tables.needed(self.like)
        if not self.needs_frame or getattr(data, "shape", ())[1:] != (len(columns),):
            return data
        import pandas

        found = {}
        for column, cells in zip(columns, data.T):  # noqa: B905
            # As pandas has read the training data, unless the model shows otherwise.
            empty = "" if "" in column.get("categories", [""]) else math.nan
            is_text = column["type"] == "text"
            texts = [empty if cell is None else cell for cell in cells] if is_text else None
            found[column["name"]] = (
                pandas.Series(texts, dtype=object) if is_text else cells.astype(float)
            )
        return pandas.DataFrame(found)
