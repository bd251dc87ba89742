"""Serves graph models with named inputs and outputs: ONNX, TensorFlow SavedModel and Keras."""

from __future__ import annotations

import copy
import mmap
import os
from pathlib import Path
from typing import Any

from .formats import RequestError
from .script import Unusable

SAVED_MODEL = "saved_model.pb"
DEFAULT_SIGNATURE = "serving_default"
SUFFIXES = (".onnx", ".keras", ".h5")
# All other types have the same name in NumPy.
NUMPY_DTYPES = {"float": "float32", "double": "float64", "string": "object"}


def is_graph(path: Path) -> bool:
    return path.suffix in SUFFIXES or path.name == SAVED_MODEL


def load(path: Path) -> Any:
    if path.suffix == ".onnx":
        return Onnx(path)
    return SavedModel(path.parent) if path.name == SAVED_MODEL else Keras(path)


def create_session(graph: Path | bytes) -> Any:
    """Creates an ONNX Runtime session on the CPU."""
    import onnxruntime

    options = onnxruntime.SessionOptions()
    threads = os.environ.get("OMP_NUM_THREADS", "")
    # 0 lets ONNX Runtime choose the thread count.
    options.intra_op_num_threads = int(threads) if threads.isdigit() else 0
    # Stop threads from spinning between requests, when the server needs the CPU.
    options.add_session_config_entry("session.force_spinning_stop", "1")
    # Do not log errors, because they are also raised as exceptions.
    options.log_severity_level = 4

    source = graph if isinstance(graph, bytes) else str(graph)
    return onnxruntime.InferenceSession(source, options, providers=["CPUExecutionProvider"])


def mixes_rows(graph: Path | bytes) -> bool:
    """Returns whether an ONNX graph uses dynamic quantisation, whose ranges depend on all rows of a call."""
    operator = b"DynamicQuantize"
    if isinstance(graph, bytes):
        return operator in graph
    with graph.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as content:
        return content.find(operator) >= 0


def supports_batching(model: object) -> bool:
    """Returns whether rows from several requests can be predicted together."""
    return isinstance(model, Graph) and model.is_batching


class Graph:
    """A model whose input and output are each either one array or a dict of named arrays."""

    # Whether the default signature exists, and takes and returns only numbers.
    is_numeric = True

    def __init__(self, inputs: dict[str, tuple[str, list[int | None] | None]]) -> None:
        """Takes the dtype and shape of each input. `None` means any size or any shape."""
        self.inputs = inputs
        self.is_batching = all(shape and shape[0] is None for _, shape in inputs.values())

    def run(self, arrays: dict[str, Any]) -> dict[str, Any]:
        raise NotImplementedError

    def signature(self, name: str) -> Graph:
        """Returns the graph that a request's `signature_name` selects. An empty name selects the default."""
        if name not in ("", DEFAULT_SIGNATURE):
            raise unknown_signature(name, [DEFAULT_SIGNATURE])
        return self

    def predict(self, data: Any) -> Any:
        # This fails if there is no default signature.
        self.signature("")
        outputs = self.run({name: self.fit(name, it) for name, it in self.named(data).items()})
        return outputs if len(outputs) > 1 else next(iter(outputs.values()))

    def named(self, data: Any) -> dict[str, Any]:
        if getattr(data, "dtype", None) == "object":
            # The array holds JSON objects: either one with all rows, or one per row.
            data = data.tolist()
        if isinstance(data, list) and data and all(isinstance(row, dict) for row in data):
            data = {name: [row.get(name) for row in data] for name in data[0]}

        if hasattr(data, "keys") and set(self.inputs) <= set(data.keys()):
            return {name: data[name] for name in self.inputs}
        if len(self.inputs) > 1 or isinstance(data, dict):
            raise RequestError(400, f"expected JSON with the keys {', '.join(self.inputs)}")
        return dict.fromkeys(self.inputs, data)

    def fit(self, name: str, data: Any) -> Any:
        """Converts an input to its dtype and shape. CSV rows are flat, and JSON may hold a single row."""
        import numpy

        dtype, shape = self.inputs[name]
        try:
            # NumPy's own string types would drop the trailing zeros of binary data.
            original = numpy.asarray(data, dtype=object if dtype == "object" else None)
            array = original.astype(dtype)
            if array.dtype.kind in "biu" and not numpy.array_equal(array, original):
                raise ValueError("found values that this type cannot represent")
        except (TypeError, ValueError) as error:
            raise RequestError(400, f"`{name}` must have the type {dtype}: {error}") from None

        if shape is None:
            return array
        row_shape = [size or -1 for size in shape[1:]]
        if (
            array.ndim == 2 != len(shape)
            and -1 not in row_shape
            and array.shape[1] == numpy.prod(row_shape)
        ):
            array = array.reshape(-1, *row_shape)
        elif array.ndim == len(shape) - 1:
            array = array[:, None] if row_shape == [1] else array[None]

        if not shape_matches(array.shape, shape):
            expected = ", ".join(str(size or "any") for size in shape)
            raise RequestError(400, f"`{name}` has the shape {array.shape}, expected ({expected})")
        return array


def unknown_signature(name: str, known_names: list[str]) -> RequestError:
    known = ", ".join(sorted(known_names))
    message = (
        f'Serving signature name: "{name:.80}" not found in signature def; the model has {known}'
    )
    return RequestError(400, message)


def shape_matches(actual_shape: tuple[int, ...], shape: list[int | None]) -> bool:
    pairs = zip(actual_shape, shape)
    return len(actual_shape) == len(shape) and all(
        size in (None, actual_size) for actual_size, size in pairs
    )


class Onnx(Graph):
    def __init__(self, path: Path) -> None:
        self.path = path.resolve()
        try:
            self.session = create_session(path)
        except ImportError:
            raise
        except Exception as error:  # noqa: BLE001
            raise Unusable(f"ONNX Runtime cannot load {path.name}: {error}") from None

        inputs: dict[str, tuple[str, list[int | None] | None]] = {}
        for spec in self.session.get_inputs():
            dtype = spec.type.removeprefix("tensor(").removesuffix(")")
            if dtype == spec.type:
                raise Unusable(f"the input `{spec.name}` is a {dtype}: write a predict_fn")
            shape = [size if isinstance(size, int) else None for size in spec.shape]
            inputs[spec.name] = (NUMPY_DTYPES.get(dtype, dtype), shape or None)

        self.outputs = [spec.name for spec in self.session.get_outputs()]
        super().__init__(inputs)
        self.is_batching = self.is_batching and not mixes_rows(path)

    def run(self, arrays: dict[str, Any]) -> dict[str, Any]:
        return dict(zip(self.outputs, self.session.run(None, arrays)))


class SessionFunction:
    """Runs a signature in a session, as TensorFlow Serving does, behind the interface of a ConcreteFunction."""

    def __init__(self, session: Any, signature: Any) -> None:
        import tensorflow
        from tensorflow.core.protobuf.config_pb2 import CallableOptions

        def specs(tensors: Any) -> dict[str, Any]:
            # The types come from the graph, because a signature written by hand may have wrong ones.
            return {
                name: tensorflow.TensorSpec(
                    tensorflow.TensorShape(it.tensor_shape),
                    session.graph.get_tensor_by_name(it.name).dtype,
                )
                for name, it in tensors.items()
            }

        self._constant = tensorflow.constant
        self.structured_input_signature = ((), specs(signature.inputs))
        self.structured_outputs = specs(signature.outputs)

        options = CallableOptions(
            feed=[signature.inputs[name].name for name in self.structured_input_signature[1]],
            fetch=[signature.outputs[name].name for name in self.structured_outputs],
        )
        # `Session.run` would also enforce inferred shapes, which TensorFlow Serving does not.
        self._run = session._make_callable_from_options(options)

    @staticmethod
    def load_all(folder: Path) -> dict[str, SessionFunction]:
        import tensorflow

        with tensorflow.Graph().as_default():
            session = tensorflow.compat.v1.Session()
            graph = tensorflow.compat.v1.saved_model.load(session, ["serve"], str(folder))

        # Names such as `__saved_model_init_op` are internal.
        signatures = [it for it in graph.signature_def.items() if not it[0].startswith("__")]
        return {name: SessionFunction(session, signature) for name, signature in signatures}

    def __call__(self, **tensors: Any) -> dict[str, Any]:
        arrays = self._run(*(tensors[name].numpy() for name in self.structured_input_signature[1]))
        return dict(zip(self.structured_outputs, map(self._constant, arrays), strict=True))


class SavedModel(Graph):
    """One signature of a SavedModel."""

    def __init__(self, folder: Path) -> None:
        import tensorflow

        try:
            # Keep a reference to the loaded model, which owns the variables.
            self._loaded = tensorflow.saved_model.load(str(folder))
            signatures = dict(self._loaded.signatures)
        except ValueError:
            # TensorFlow 2 cannot convert every graph of TensorFlow 1 to functions.
            signatures = SessionFunction.load_all(folder)

        self._signatures = signatures
        if not signatures:
            raise Unusable(f"expected the signature {DEFAULT_SIGNATURE}, found none")
        if len(signatures) == 1:
            signatures[DEFAULT_SIGNATURE] = next(iter(signatures.values()))

        self.constant = tensorflow.constant
        self._input_error = tensorflow.errors.InvalidArgumentError
        if DEFAULT_SIGNATURE in signatures:
            self.use(signatures[DEFAULT_SIGNATURE])
        else:
            super().__init__({})
            self.is_numeric = self.is_batching = False

    def use(self, function: Any) -> None:
        self.function = function
        specs = function.structured_input_signature[1]
        super().__init__(
            {
                name: (
                    NUMPY_DTYPES.get(spec.dtype.name, spec.dtype.name),
                    # In early versions of TensorFlow, an empty shape meant any shape.
                    list(spec.shape) if spec.shape.rank else None,
                )
                for name, spec in specs.items()
            }
        )
        tensors = [*specs.values(), *function.structured_outputs.values()]
        self.is_numeric = all(tensor.dtype.name != "string" for tensor in tensors)

    def signature(self, name: str) -> Graph:
        name = name or DEFAULT_SIGNATURE
        if name not in self._signatures:
            raise unknown_signature(name, list(self._signatures))
        if name == DEFAULT_SIGNATURE:
            return self

        selected = copy.copy(self)
        selected.use(self._signatures[name])
        return selected

    def run(self, arrays: dict[str, Any]) -> dict[str, Any]:
        try:
            tensors = {name: self.constant(it) for name, it in arrays.items()}
        except ValueError as error:
            raise RequestError(400, f"the inputs do not fit their types: {error}") from None

        try:
            outputs = self.function(**tensors)
        except self._input_error as error:
            raise RequestError(400, error.message) from None
        return {name: outputs[name].numpy() for name in sorted(outputs)}


class Keras(Graph):
    def __init__(self, path: Path) -> None:
        import tensorflow

        self.model = tensorflow.keras.models.load_model(str(path), compile=False)
        inputs: dict[str, tuple[str, list[int | None] | None]] = {}
        for spec in getattr(self.model, "inputs", None) or ():
            dtype = getattr(spec.dtype, "name", spec.dtype)
            inputs[spec.name] = (NUMPY_DTYPES.get(dtype, dtype), list(spec.shape))
        super().__init__(inputs or {"input": ("float32", None)})

    def run(self, arrays: dict[str, Any]) -> dict[str, Any]:
        inputs = list(arrays.values())
        # Avoid `predict`, which spends 50 ms creating a dataset on each call.
        outputs = self.model.predict_on_batch(inputs if len(inputs) > 1 else inputs[0])
        if isinstance(outputs, dict):
            return outputs
        parts = outputs if isinstance(outputs, (list, tuple)) else [outputs]
        return {f"output_{number}": part for number, part in enumerate(parts)}
