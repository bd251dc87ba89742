"""Infers the input columns of scikit-learn, XGBoost, LightGBM, CatBoost and MLflow models."""

from __future__ import annotations

import contextlib
import importlib.util
import math
import numbers
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from . import boosters, formats, tables
from .formats import CSV, JSON, JSON_LINES, LIBSVM, NPY
from .tables import MAX_UNNAMED_COLUMNS

if TYPE_CHECKING:
    from mlflow.pyfunc import PyFuncModel

Column = dict[str, Any]
# The attribute in which each library's models store their column names.
FEATURE_NAME_ATTRIBUTES = {"sklearn": "feature_names_in_", "xgboost": "feature_names"}
FEATURE_NAME_ATTRIBUTES |= {"lightgbm": "feature_name", "catboost": "feature_names_"}
# Maps MLflow's signature types to the table reader's types.
MLFLOW_TYPES = {"string": "text", "integer": "integer", "long": "integer", "boolean": "boolean"}
MLFLOW_TYPES |= {"float": "number", "double": "number", "datetime": "timestamp"}
CELL_PARSERS: dict[str, Any] = {"integer": int, "number": float, "boolean": "true".__eq__}


def safe_getattr(model: object, name: str) -> Any:
    """Returns an attribute, or None if reading it raises, as properties of unfitted models do."""
    try:
        return getattr(model, name)
    except Exception:  # noqa: BLE001
        return None


def detect_libraries(model: object) -> list[str]:
    """Returns the known libraries that the model inherits from.

    In other classes, the same attribute names could mean anything.
    """
    modules = {base_class.__module__.partition(".")[0] for base_class in type(model).__mro__}
    return [library for library in FEATURE_NAME_ATTRIBUTES if library in modules]


def get_feature_names(model: object) -> list[str]:
    for library in detect_libraries(model):
        value = safe_getattr(model, FEATURE_NAME_ATTRIBUTES[library])
        names = value() if callable(value) else value
        if hasattr(names, "tolist") or isinstance(names, list):
            # Libraries generate these names for unnamed columns.
            placeholder_names = (
                [f"{prefix}{index}" for index in range(len(names))] for prefix in ("", "Column_")
            )
            if all(isinstance(it, str) for it in names) and list(names) not in placeholder_names:
                return list(map(str, names))
    return []


def get_feature_count(model: Any) -> int | None:
    is_booster = boosters.is_booster(model)
    count = model.num_features() if is_booster else safe_getattr(model, "n_features_in_")
    return count if detect_libraries(model) and isinstance(count, int) else None


def annotate_columns(step: object, columns: Sequence[Column]) -> bool:
    """Marks the columns that a step treats as text or drops. Returns whether it selects columns."""
    for key in ("best_estimator_", "regressor_", "_preprocessor"):
        if (inner := safe_getattr(step, key)) is not None:
            return annotate_columns(inner, columns)

    if isinstance(steps := safe_getattr(step, "steps"), list):
        for _, inner_step in steps:
            # Continue past an imputer, which preserves column positions.
            if (selects_columns := annotate_columns(inner_step, columns)) or not hasattr(
                inner_step, "statistics_"
            ):
                return selects_columns

    is_column_transformer = any(
        base_class.__name__ == "ColumnTransformer" for base_class in type(step).__mro__
    )
    if is_column_transformer and (transformers := safe_getattr(step, "transformers_")):
        columns_by_name = {column["name"]: column for column in columns}
        used_names = set[str]()
        for name, transformer, selector in transformers:
            # Only this private attribute resolves a mask, slice or callable selector to columns.
            indices = (safe_getattr(step, "_transformer_to_input_indices") or {}).get(name)
            if indices is None or any(index >= len(columns) for index in indices):
                return True
            input_columns = [columns[index] for index in indices]
            if transformer != "drop":
                used_names.update(column["name"] for column in input_columns)
                annotate_columns(transformer, input_columns)
                if isinstance(selector, (str, int)) and is_vectorizer(transformer):
                    input_columns[0]["type"] = "text"
        for name in columns_by_name.keys() - used_names:
            columns_by_name[name].update(type="text", is_dropped=True)
        return True

    if not type(step).__module__.startswith("sklearn."):
        return False
    categories = safe_getattr(step, "categories_")
    if categories is None and (fill_values := safe_getattr(step, "statistics_")) is not None:
        for column, value in zip(columns, fill_values):  # noqa: B905
            column["type"] = "text" if isinstance(value, str) else column["type"]

    for column, values in zip(columns, categories if categories is not None else ()):  # noqa: B905
        if texts := [str(it) for it in values if isinstance(it, str)]:
            column.update(type="text", categories=texts)
        elif getattr(getattr(values, "dtype", None), "kind", "M") in "biufO":
            with contextlib.suppress(TypeError, ValueError):
                column["codes"] = {float(it) for it in values if it is not None}
    return False


def pop_numeric_categories(columns: Sequence[Column]) -> dict[str, set[float]]:
    """Removes the numeric categories from annotated columns, and returns them by column name."""
    return {column["name"]: column.pop("codes") for column in columns if "codes" in column}


def is_vectorizer(step: object) -> bool:
    steps = safe_getattr(step, "steps")
    return is_vectorizer(steps[0][1]) if steps else hasattr(step, "build_analyzer")


def describe_outputs(model: Any) -> dict[str, Any]:
    """Describes the output of `predict`. Its values are unnamed, so they are identified by index 0."""
    if boosters.is_booster(model):
        model = boosters.Ensemble([model])
    if isinstance(model, boosters.Ensemble):
        return boosters.describe_outputs(model, 0)

    classes = safe_getattr(model, "classes_")
    classes = classes.tolist() if hasattr(classes, "tolist") else []
    if classes and all(isinstance(it, (str, int, float)) for it in classes):
        return {"kind": "classification", "class": 0, "classes": classes}

    base_names = {base_class.__name__ for base_class in type(final_estimator(model)).__mro__}
    if base_names & {"RegressorMixin", "CatBoostRegressor"}:
        return {"kind": "regression", "score": 0}
    return {"kind": "other"}


def final_estimator(model: object) -> Any:
    steps = safe_getattr(model, "steps")
    best_estimator = safe_getattr(model, "best_estimator_")
    inner = steps[-1][1] if isinstance(steps, list) else best_estimator
    return model if inner is None else final_estimator(inner)


def unwrap_mlflow_model(mlflow_model: PyFuncModel) -> Any:
    """Returns the scikit-learn estimator inside an MLflow model, if the model serves its `predict`."""
    flavor = mlflow_model.metadata.flavors.get("python_function", {})
    is_sklearn_flavor = flavor.get("loader_module") == "mlflow.sklearn"
    if is_sklearn_flavor and flavor.get("predict_fn", "predict") == "predict":
        with contextlib.suppress(AttributeError, NotImplementedError):
            return mlflow_model.get_raw_model()
    return None


@dataclass
class ModelColumns:
    """A model's input columns."""

    # The column layout that requests must match.
    like: tables.InputSchema
    # Whether the model needs a DataFrame instead of an array.
    needs_frame: bool = False
    # The known values of each column with numeric categories. The table reader counts only unknown strings.
    codes: Mapping[str, set[float]] = field(default_factory=dict)

    @classmethod
    def of(cls, model: object) -> ModelColumns | None:
        """Infers a model's columns. Returns None if that is not possible, as when their count is unknown."""
        estimator = model.boosters[0] if isinstance(model, boosters.Ensemble) else model
        names = get_feature_names(estimator)
        width = get_feature_count(estimator) or 0
        if not names:
            # A wider model takes sparse rows.
            if not 0 < width <= MAX_UNNAMED_COLUMNS:
                return None
            columns = [{"name": f"_c{index}", "type": "number"} for index in range(width)]
            annotate_columns(estimator, columns)
            is_numeric = all(column["type"] == "number" for column in columns)
            codes = pop_numeric_categories(columns)
            return cls(tables.inputs(columns, False), codes=codes) if is_numeric else None

        columns = [{"name": name, "type": "number"} for name in names]
        selects_columns = annotate_columns(estimator, columns)
        needed_indices = [
            index for index, column in enumerate(columns) if not column.pop("is_dropped", False)
        ]
        needs_frame = selects_columns or any(column["type"] == "text" for column in columns)
        if needs_frame and not importlib.util.find_spec("pandas"):
            return None
        codes = pop_numeric_categories(columns)
        return cls(tables.inputs(columns, True) | {"needed": needed_indices}, needs_frame, codes)

    @classmethod
    def from_mlflow_model(cls, model: PyFuncModel) -> ModelColumns | None:
        """Infers an MLflow model's columns from its signature, or else from its estimator."""
        estimator_columns = cls.of(unwrap_mlflow_model(model))
        if (schema := model.metadata.get_input_schema()) is None:
            return estimator_columns if estimator_columns and estimator_columns.has_names else None
        if schema.is_tensor_spec() or not schema.has_input_names():
            return None

        column_types = [MLFLOW_TYPES.get(getattr(it.type, "name", "")) for it in schema.inputs]
        if None in column_types:
            return None

        categories = (
            {
                it["name"]: it.get("categories")
                for it in tables.needed_columns(estimator_columns.like)
            }
            if estimator_columns
            else {}
        )
        columns = [
            {"name": str(it.name), "type": kind, "categories": categories.get(it.name)}
            for it, kind in zip(schema.inputs, column_types)  # noqa: B905
        ]
        return cls(
            tables.inputs(columns, True), codes=estimator_columns.codes if estimator_columns else {}
        )

    @property
    def has_names(self) -> bool:
        return bool(self.like["layout"]["has_header"])

    def restrict_to(self, names: Sequence[str]) -> ModelColumns:
        """Returns a copy that needs only the columns in `names`."""
        columns = self.like["layout"]["columns"]
        needed_indices = [index for index in self.like["needed"] if columns[index]["name"] in names]
        return ModelColumns(
            self.like | {"needed": needed_indices or self.like["needed"]}, codes=self.codes
        )

    def count_unknown_categories(self, rows: Any) -> None:
        """Counts unknown numeric categories. `rows` holds the needed columns, as numbers."""
        for index, column in enumerate(tables.needed_columns(self.like) if self.codes else ()):
            if categories := self.codes.get(column["name"]):
                cells = (row[index] for row in rows if isinstance(row[index], numbers.Real))
                tables.unknown_categories[column["name"]] = sum(
                    cell not in categories and not math.isnan(cell) for cell in cells
                )

    def values(self, body: bytes, content_type: str) -> list[list[Any]]:
        """Returns the needed columns of each row as Python values."""
        column_types = {
            column["name"]: column["type"] for column in tables.needed_columns(self.like)
        }
        # Enforce integer types here, because MLflow would truncate fractions.
        integer_types = {name: kind for name, kind in column_types.items() if kind == "integer"}
        table = formats.read_table(body, content_type, like=self.like, types=integer_types)

        parsers = [CELL_PARSERS.get(kind, str) for kind in column_types.values()]
        rows = [
            [cell if cell is None else read(cell) for read, cell in zip(parsers, row)]  # noqa: B905
            for row in tables.rows(table, self.like)
        ]
        self.count_unknown_categories(rows)
        return rows

    def read(self, body: bytes, content_type: str, width: int | None) -> Any:
        """Returns an array with the columns in the model's order. `width` applies to libsvm."""
        import numpy

        media_type = formats.media_type(content_type)
        names = [it["name"] for it in tables.needed_columns(self.like)]
        is_json = media_type in (JSON, JSON_LINES) and not self.needs_frame
        if is_json and self.has_names:
            # Rows that are JSON objects have column names, so they need the table reader.
            is_json = b"{" not in formats.JSON_WRAPPER.sub(b"", body, 1)

        if is_json or media_type in (NPY, LIBSVM):
            array = formats.read_rows(body, content_type, width)
            if isinstance(array, numpy.ndarray) and array.shape[1:] == (len(names),):
                self.count_unknown_categories(array)
            return array

        if media_type == CSV and not self.needs_frame:
            array = formats.parse_simple_csv(body, names)
            if array is not None and array.shape[1] == len(names):
                self.count_unknown_categories(array)
                return array

        return numpy.array(self.values(body, content_type), object if self.needs_frame else float)

    def frame(self, data: Any) -> Any:
        """Converts the result of `read` to a DataFrame, if the model needs one."""
        columns = tables.needed_columns(self.like)
        if not self.needs_frame or getattr(data, "shape", ())[1:] != (len(columns),):
            return data
        import pandas

        series_by_name = {}
        for column, cells in zip(columns, data.T):  # noqa: B905
            # Assume that pandas read empty training cells as NaN, unless the model indicates otherwise.
            missing_value = "" if "" in column.get("categories", [""]) else math.nan
            is_text = column["type"] == "text"
            texts = [missing_value if cell is None else cell for cell in cells] if is_text else None
            series_by_name[column["name"]] = (
                pandas.Series(texts, dtype=object) if is_text else cells.astype(float)
            )
        return pandas.DataFrame(series_by_name)
