"""Finds the models in the value that model_fn returns, and records how the handler calls them."""

from __future__ import annotations

import contextlib
import copy
import inspect
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from ..serving import boosters, graphs
from ..serving.optimized import Function, ObjectPath, child_values, replace

# The methods that can be converted, by library.
CONVERTIBLE_METHODS = {
    "sklearn": ("predict", "predict_proba", "decision_function", "transform"),
    "xgboost": ("predict",),
    "torch": ("forward",),
    "keras": ("predict", "predict_on_batch", "__call__"),
    "tensorflow": ("__call__",),
    "onnx": ("run",),
}
LIBRARY_BY_BASE_CLASS = {
    ("sklearn", "BaseEstimator"): "sklearn",
    ("torch", "Module"): "torch",
    ("keras", "Model"): "keras",
    ("tf_keras", "Model"): "keras",
    ("tensorflow", "ConcreteFunction"): "tensorflow",
    ("tensorflow", "Function"): "tensorflow",
}
MAX_DEPTH = 5
# A list or dict with more items is treated as data, such as a vocabulary, and is not searched.
MAX_ITEMS = 200


@dataclass
class RecordedCall:
    arguments: tuple[Any, ...]
    options: dict[str, Any]
    result: Any


@dataclass
class ModelMethod:
    """A model's method and its recorded calls."""

    # The path from the value that `model_fn` returned to this model.
    place: ObjectPath
    model: Any
    library: str
    name: str
    calls: list[RecordedCall] = field(default_factory=list)

    def __str__(self) -> str:
        return f"{type(self.model).__name__}.{self.name}"


def detect_library(value: object) -> str | None:
    if boosters.is_booster(value):
        return "xgboost"
    if isinstance(value, graphs.Onnx):
        return "onnx"
    base_classes = [
        (str(base_class.__module__).split(".")[0], base_class.__name__)
        for base_class in type(value).__mro__
    ]
    return next(
        (
            LIBRARY_BY_BASE_CLASS[base_class]
            for base_class in base_classes
            if base_class in LIBRARY_BY_BASE_CLASS
        ),
        None,
    )


def find_methods(root: object, root_path: ObjectPath) -> list[ModelMethod]:
    """Returns the methods of the outermost models in `root`, which is located at `root_path`."""
    methods = []
    visited_ids = set()
    queue = [(root, root_path)]
    for value, path in queue:
        if id(value) in visited_ids or inspect.ismodule(value) or inspect.isclass(value):
            continue
        visited_ids.add(id(value))
        if library := detect_library(value):
            names = [name for name in CONVERTIBLE_METHODS[library] if hasattr(value, name)]
            methods += [ModelMethod(path, value, library, name) for name in names]
        elif (
            len(path) - len(root_path) < MAX_DEPTH
            and len(children := child_values(value)) <= MAX_ITEMS
        ):
            keys = [key for key in children if isinstance(key, (str, int))]
            queue += [(children[key], [*path, key]) for key in keys]
    return methods


def find_step_methods(method: ModelMethod) -> list[ModelMethod]:
    """Returns the methods inside a scikit-learn pipeline or search that cannot be converted whole."""
    members = vars(method.model) if method.library == "sklearn" else {}
    names = [name for name in ("steps", "best_estimator_") if name in members]
    return [inner for name in names for inner in find_methods(members[name], [*method.place, name])]


def kept(value: Any) -> Any:
    """Copies a value, because the user's functions may modify arrays in place."""
    if type(value) in (list, tuple):
        return type(value)(map(kept, value))
    if isinstance(value, dict):
        clone = copy.copy(value)
        for key in value:
            clone[key] = kept(value[key])
        return clone
    if hasattr(value, "detach"):
        return value.detach().clone()
    return value.copy() if hasattr(value, "copy") and hasattr(value, "shape") else value


@contextlib.contextmanager
def record_calls(methods: list[ModelMethod]) -> Iterator[None]:
    """Records successful calls to these methods, except calls nested inside one of them."""
    depth = 0

    def spy(method: ModelMethod) -> Callable[[Function], Function]:
        def wrap(original: Function) -> Function:
            def call(*arguments: Any, **options: Any) -> Any:
                nonlocal depth
                if depth:
                    return original(*arguments, **options)

                saved_inputs = kept((arguments, options))
                depth = 1
                try:
                    result = original(*arguments, **options)
                finally:
                    depth = 0

                method.calls.append(RecordedCall(saved_inputs[0], saved_inputs[1], kept(result)))
                return result

            return call

        return wrap

    with contextlib.ExitStack() as stack:
        for method in methods:
            stack.callback(replace(method.model, method.name, spy(method)))
        yield
