"""Patches newer libraries to run scripts written for the scikit-learn 0.20 and XGBoost 0.90 images."""

import importlib
import re
import sys
from numbers import Integral
from types import ModuleType
from typing import Any

from cohort_sdk import CHANGES


def add_externals(module: ModuleType) -> None:
    for name in ("joblib", "six"):
        sys.modules[f"{module.__name__}.{name}"] = vars(module)[name] = importlib.import_module(
            name
        )


def accept_columns_first(module: ModuleType) -> None:
    """Accepts the (columns, transformer) pairs of version 0.20.0, which later versions reverse."""
    original_function = module.make_column_transformer

    def is_transformer(value: Any) -> bool:
        return value in ("drop", "passthrough") if isinstance(value, str) else hasattr(value, "fit")

    def make_column_transformer(*pairs: Any, **options: Any) -> Any:
        return original_function(
            *(pair if is_transformer(pair[0]) else pair[::-1] for pair in pairs), **options
        )

    vars(module)["make_column_transformer"] = make_column_transformer


def accept_integer_strings(module: ModuleType) -> None:
    import numpy

    original_transform = module.OneHotEncoder.transform

    def as_integer(value: Any) -> Any:
        return (
            int(value) if isinstance(value, str) and re.fullmatch(r"\s*-?\d+\s*", value) else value
        )

    def patched_transform(self: Any, X: Any) -> Any:
        categories = (
            category
            for column_categories in getattr(self, "categories_", ())
            for category in column_categories
        )
        if numpy.asarray(X).dtype.kind in "OU" and all(
            isinstance(category, Integral) for category in categories
        ):
            cells = numpy.frompyfunc(as_integer, 1, 1)(numpy.asarray(X, object))
            X = type(X)(cells, X.index, X.columns) if hasattr(X, "columns") else cells
        return original_transform(self, X)

    module.OneHotEncoder.transform = patched_transform


def accept_numeric_strings(module: ModuleType) -> None:
    original_init = module.DMatrix.__init__

    def patched_init(self: Any, data: Any, *arguments: Any, **options: Any) -> None:
        is_text = getattr(getattr(data, "dtype", None), "kind", "") in ("S", "U")
        original_init(self, data.astype("float32") if is_text else data, *arguments, **options)

    module.DMatrix.__init__ = patched_init


CHANGES["sklearn.externals"] = add_externals
CHANGES["sklearn.compose"] = accept_columns_first
CHANGES["sklearn.preprocessing"] = accept_integer_strings
CHANGES["xgboost.core"] = accept_numeric_strings
