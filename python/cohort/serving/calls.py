"""Converts a model call's arguments to NumPy arrays, and arrays back to the call's result.

The *form* of a call or result is its JSON-serializable structure: everything except the array contents. A *reader*
returns the form and arrays of one call.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

import numpy

if TYPE_CHECKING:
    import xgboost

Form = Any
Arguments = tuple[Any, ...]
Options = dict[str, Any]
Reader = Callable[[Any, Arguments, Options], tuple[Form, list[Any]]]


class UnsupportedCallError(Exception):
    """Raised for a call that the ONNX graph cannot handle, which falls back to the original model."""


def take_apart(value: Any, arrays: list[Any]) -> Form:
    """Returns a value's form, and appends its arrays and tensors to `arrays`."""
    value_type = type(value)
    if value is None or value_type in (bool, int, float, str):
        return ["value", value]
    if value_type is numpy.ndarray or hasattr(value, "numpy"):
        arrays.append(value)
        is_torch = hasattr(value, "detach")
        return ["numpy" if value_type is numpy.ndarray else "torch" if is_torch else "tensorflow"]

    name = f"{value_type.__module__}:{value_type.__name__}"
    if isinstance(value, (list, tuple)):
        return ["list", name, [take_apart(part, arrays) for part in value]]
    if isinstance(value, dict) and all(isinstance(key, str) for key in value):
        return ["dict", name, [[key, take_apart(part, arrays)] for key, part in value.items()]]
    raise UnsupportedCallError(f"found a {value_type.__name__}, expected arrays or tensors")


def put_together(form: Form, arrays: Iterator[Any], wrap: Callable[[str, Any], Any]) -> Any:
    """Rebuilds a value from its form. `wrap` converts an array to the named library's tensor type."""
    if form[0] == "value":
        return form[1]
    if len(form) == 1:
        return wrap(form[0], next(arrays))

    module, _, name = form[1].partition(":")
    value_type = getattr(sys.modules[module], name)
    if form[0] == "dict":
        return value_type(**{key: put_together(part, arrays, wrap) for key, part in form[2]})
    parts = [put_together(part, arrays, wrap) for part in form[2]]
    return value_type(*parts) if hasattr(value_type, "_fields") else value_type(parts)


def plain(array: Any) -> Any:
    """Converts a PyTorch or TensorFlow tensor to a NumPy array."""
    if hasattr(array, "detach"):
        return array.detach().cpu().numpy()
    return array if isinstance(array, numpy.ndarray) else numpy.asarray(array.numpy())


def single_argument(arguments: Arguments, options: Options) -> Any:
    if len(arguments) != 1 or options:
        raise UnsupportedCallError("expected the data as the only argument")
    return arguments[0]


def rows(model: object, arguments: Arguments, options: Options) -> tuple[Form, list[Any]]:
    """Reads a scikit-learn call as a single array."""
    data = single_argument(arguments, options)
    if hasattr(data, "toarray"):
        raise UnsupportedCallError("found a sparse matrix, expected an array or a table")
    names = list(map(str, data.columns)) if hasattr(data, "columns") else None
    return names, [numpy.asarray(data)]


def columns(model: object, arguments: Arguments, options: Options) -> tuple[Form, list[Any]]:
    """Reads a scikit-learn call as one array per DataFrame column, each with its own type."""
    data = single_argument(arguments, options)
    if not hasattr(data, "columns"):
        raise UnsupportedCallError(f"found a {type(data).__name__}, expected a table")
    return list(map(str, data.columns)), [numpy.asarray(it)[:, None] for _, it in data.items()]


def matrix(
    model: xgboost.Booster, arguments: Arguments, options: Options
) -> tuple[Form, list[Any]]:
    """Reads a call to an XGBoost Booster as a dense array."""
    # Drop unset options, but keep `validate_features`, whose default is true.
    options = {name: value for name, value in options.items() if value or name[0] == "v"}
    validates_features = options.pop("validate_features", True)
    form = [list(options.pop("iteration_range", (0, 0))), options.pop("output_margin", False)]

    data = single_argument(arguments, options)
    if isinstance(data, numpy.ndarray):
        return form, [data]
    if data.get_base_margin().size or (
        validates_features and data.feature_names != model.feature_names
    ):
        raise UnsupportedCallError("found a DMatrix with base margins or different feature names")

    sparse = data.get_data()
    dense = numpy.full(sparse.shape, numpy.nan, numpy.float32)
    dense[numpy.arange(len(dense)).repeat(numpy.diff(sparse.indptr)), sparse.indices] = sparse.data
    return form, [dense]


def tensors(model: object, arguments: Arguments, options: Options) -> tuple[Form, list[Any]]:
    """Reads the tensors of a PyTorch or TensorFlow call."""
    # These options do not affect a Keras model's result.
    if options and hasattr(model, "predict_on_batch"):
        ignored_options = (
            "verbose",
            "batch_size",
            *(() if options.get("training") else ("training",)),
        )
        options = {name: value for name, value in options.items() if name not in ignored_options}
    arrays: list[Any] = []
    return take_apart((arguments, dict(sorted(options.items()))), arrays), arrays


# Optimised models store these function names, so they must not change.
READERS: dict[str, Reader] = {it.__name__: it for it in (rows, columns, matrix, tensors)}


def make(reader: str, form: Form, model: Any, arrays: list[Any]) -> tuple[Arguments, Options]:
    """Builds a call's arguments from its form and arrays, reversing the named reader."""
    if reader == "matrix":
        import xgboost

        data = xgboost.DMatrix(arrays[0], feature_names=model.feature_names)
        return (data,), {"iteration_range": tuple(form[0]), "output_margin": form[1]}

    if reader != "tensors":
        if form is None:
            return (arrays[0],), {}
        import pandas

        parts = arrays[0].T if reader == "rows" else [array[:, 0] for array in arrays]
        return (pandas.DataFrame(dict(zip(form, parts, strict=True))),), {}

    def wrap(library: str, array: numpy.ndarray) -> Any:
        if library == "torch":
            device = next((weight.device for weight in model.parameters()), "cpu")
            return sys.modules[library].from_numpy(array).to(device)
        return array if library == "numpy" else sys.modules[library].constant(array)

    arguments, options = put_together(form, iter(arrays), wrap)
    return arguments, options
