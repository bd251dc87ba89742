"""Models that are graphs with named inputs and outputs: ONNX, and TensorFlow's SavedModel and Keras."""

from __future__ import annotations

import mmap
import os
from pathlib import Path
from typing import Any

from .formats import Refused
from .script import Unusable

SAVED_MODEL = "saved_model.pb"
SUFFIXES = (".onnx", ".keras", ".h5")
# The others have the same name in NumPy.
TYPES = {"float": "float32", "double": "float64", "string": "object"}


def is_graph(path: Path) -> bool:
    return path.suffix in SUFFIXES or path.name == SAVED_MODEL


def load(path: Path) -> Any:
    if path.suffix == ".onnx":
        return Onnx(path)
    return SavedModel(path.parent) if path.name == SAVED_MODEL else Keras(path)


def session(graph: Path | bytes) -> Any:
    """ONNX Runtime on the processor."""
    import onnxruntime

    options = onnxruntime.SessionOptions()
    threads = os.environ.get("OMP_NUM_THREADS", "")
    options.intra_op_num_threads = int(threads) if threads.isdigit() else 0
    # Between requests, the server needs the processor.
    options.add_session_config_entry("session.force_spinning_stop", "1")
    # Its errors are exceptions, too.
    options.log_severity_level = 4
    source = graph if isinstance(graph, bytes) else str(graph)
    return onnxruntime.InferenceSession(source, options, providers=["CPUExecutionProvider"])


def mixes_rows(graph: Path | bytes) -> bool:
    """Whether a graph of ONNX finds its ranges for int8 in each call, from all its rows."""
    operator = b"DynamicQuantize"
    if isinstance(graph, bytes):
        return operator in graph
    with graph.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return content.find(operator) >= 0


def is_batching(model: Any) -> bool:
    """Whether the rows of several requests can be predicted together."""
    return isinstance(model, Graph) and model.is_batching


class Graph:
    """Takes an array, or arrays by the names of its inputs, and returns the same."""

    def __init__(self, inputs: dict[str, tuple[str, list[int | None] | None]]) -> None:
        """The type and the shape of each input. `None` is any size, or any shape."""
        self.inputs = inputs
        self.is_batching = all(shape and shape[0] is None for _, shape in inputs.values())

    def run(self, arrays: dict[str, Any]) -> dict[str, Any]:
        raise NotImplementedError

    def predict(self, data: Any) -> Any:
        found = self.run({name: self.fit(name, it) for name, it in self.named(data).items()})
        return found if len(found) > 1 else next(iter(found.values()))

    def named(self, data: Any) -> dict[str, Any]:
        if getattr(data, "dtype", None) == "object":
            # Objects of JSON: one with all rows, or one for each row.
            data = data.tolist()
        if isinstance(data, list) and data and all(isinstance(row, dict) for row in data):
            data = {name: [row.get(name) for row in data] for name in data[0]}
        if hasattr(data, "keys") and set(self.inputs) <= set(data.keys()):
            return {name: data[name] for name in self.inputs}
        if len(self.inputs) > 1 or isinstance(data, dict):
            raise Refused(400, f"expected JSON with the keys {', '.join(self.inputs)}")
        return dict.fromkeys(self.inputs, data)

    def fit(self, name: str, data: Any) -> Any:
        """An input in its type and shape. CSV has flat rows, and JSON may be one row."""
        import numpy

        kind, shape = self.inputs[name]
        try:
            given = numpy.asarray(data)
            array = given.astype(kind)
            if array.dtype.kind in "biu" and not numpy.array_equal(array, given):
                raise ValueError("found other numbers")
        except (TypeError, ValueError) as error:
            raise Refused(400, f"`{name}` must have the type {kind}: {error}") from None
        if shape is None:
            return array
        row = [size or -1 for size in shape[1:]]
        if array.ndim == 2 != len(shape) and -1 not in row and array.shape[1] == numpy.prod(row):
            array = array.reshape(-1, *row)
        elif array.ndim == len(shape) - 1:
            array = array[:, None] if row == [1] else array[None]
        if not fits(array.shape, shape):
            expected = ", ".join(str(size or "any") for size in shape)
            raise Refused(400, f"`{name}` has the shape {array.shape}, expected ({expected})")
        return array


def fits(found: tuple[int, ...], shape: list[int | None]) -> bool:
    pairs = zip(found, shape)
    return len(found) == len(shape) and all(size in (None, own) for own, size in pairs)


class Onnx(Graph):
    def __init__(self, path: Path) -> None:
        self.path = path.resolve()
        try:
            self.session = session(path)
        except ImportError:
            raise
        except Exception as error:  # noqa: BLE001
            raise Unusable(f"ONNX Runtime cannot load {path.name}: {error}") from None
        inputs: dict[str, tuple[str, list[int | None] | None]] = {}
        for one in self.session.get_inputs():
            kind = one.type.removeprefix("tensor(").removesuffix(")")
            if kind == one.type:
                raise Unusable(f"the input `{one.name}` is a {kind}: write a predict_fn")
            shape = [size if isinstance(size, int) else None for size in one.shape]
            inputs[one.name] = (TYPES.get(kind, kind), shape or None)
        self.outputs = [one.name for one in self.session.get_outputs()]
        super().__init__(inputs)
        self.is_batching = self.is_batching and not mixes_rows(path)

    def run(self, arrays: dict[str, Any]) -> dict[str, Any]:
        return dict(zip(self.outputs, self.session.run(None, arrays)))


class SavedModel(Graph):
    def __init__(self, folder: Path) -> None:
        import tensorflow

        # It owns the variables.
        self._loaded = tensorflow.saved_model.load(str(folder))
        signatures = dict(self._loaded.signatures)
        if "serving_default" not in signatures and len(signatures) != 1:
            found = ", ".join(signatures) or "none"
            raise Unusable(f"expected the signature serving_default, found {found}")
        self.function = signatures.get("serving_default") or next(iter(signatures.values()))
        self.constant = tensorflow.constant
        inputs = self.function.structured_input_signature[1].items()
        super().__init__(
            {
                name: (TYPES.get(it.dtype.name, it.dtype.name), it.shape.rank and list(it.shape))
                for name, it in inputs
            }
        )

    def run(self, arrays: dict[str, Any]) -> dict[str, Any]:
        found = self.function(**{name: self.constant(it) for name, it in arrays.items()})
        return {name: found[name].numpy() for name in sorted(found)}


class Keras(Graph):
    def __init__(self, path: Path) -> None:
        import tensorflow

        self.model = tensorflow.keras.models.load_model(str(path), compile=False)
        inputs: dict[str, tuple[str, list[int | None] | None]] = {}
        for one in getattr(self.model, "inputs", None) or ():
            kind = getattr(one.dtype, "name", one.dtype)
            inputs[one.name] = (TYPES.get(kind, kind), list(one.shape))
        super().__init__(inputs or {"input": ("float32", None)})

    def run(self, arrays: dict[str, Any]) -> dict[str, Any]:
        given = list(arrays.values())
        # `predict` makes a data set for each call, which takes 50 ms.
        found = self.model.predict_on_batch(given if len(given) > 1 else given[0])
        if isinstance(found, dict):
            return found
        parts = found if isinstance(found, (list, tuple)) else [found]
        return {f"output_{number}": part for number, part in enumerate(parts)}
