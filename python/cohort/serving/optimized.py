"""Runs a model that `cluster optimize` has converted with ONNX Runtime.

The model is loaded as usual. Its converted methods (called parts) are then patched in place, so the user's
functions and the default handlers see the same objects. `cluster optimize` verified each graph on sample calls. A
call of any other form falls back to the original method.
"""

from __future__ import annotations

import functools
import hashlib
import json
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from . import boosters, graphs
from .script import Unusable

if TYPE_CHECKING:
    import numpy

# A subfolder of the model. It is hidden so that its files are not mistaken for the model itself.
OPTIMIZED_FOLDER = ".optimized"
PARTS_FILE = "parts.json"
FORMAT_VERSION = 1

Function = Callable[..., Any]
# The keys, indices and attributes that lead from model_fn's result to a model inside it. Items are `Any` because
# every handler imports this module, and Python 3.9 cannot evaluate `str | int`.
ObjectPath = list[Any]


@dataclass
class GraphInput:
    """A graph input and the arrays that it accepts."""

    name: str
    dtype: str
    shape: list[int | None]
    # Whether numbers of another type are converted.
    casts: bool = True
    takes_nan: bool = False
    # The verified categories. If there are none, any ASCII string is accepted.
    texts: list[str] | None = None


@dataclass
class GraphOutput:
    name: str
    dtype: str
    # The row shape of the original method's result, which the graph's output is reshaped to.
    row: list[int] | None = None


@dataclass
class GraphSpec:
    """Describes the ONNX graph that replaces one method of a model."""

    place: ObjectPath
    method: str
    file: str
    # A key of `calls.READERS`.
    reader: str
    # The structure of the verified call's arguments and of its result, without the arrays.
    call: Any
    result: Any
    inputs: list[GraphInput]
    outputs: list[GraphOutput]
    # The relative tolerance with which `check` compares the graph with the loaded model. The check is needed if the
    # script may change after conversion. Zero disables it.
    slack: float = 0


def child_values(value: object) -> Mapping[Any, Any]:
    """Returns a value's children by key, index or attribute name."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, (list, tuple)):
        return dict(enumerate(value))
    attributes = getattr(value, "__dict__", {})
    return attributes if isinstance(attributes, dict) else {}


def replace(
    model: Any, method: str, make_wrapper: Callable[[Function], Function]
) -> Callable[[], Any]:
    """Replaces one object's method with the result of calling `make_wrapper` on it. Returns an undo function."""
    if method == "__call__":
        # Python looks up `__call__` only on the class, so give the object its own subclass.
        original_class = type(model)
        call = staticmethod(make_wrapper(functools.partial(original_class.__call__, model)))
        subclass = type(
            original_class.__name__,
            (original_class,),
            {"__call__": call, "__module__": original_class.__module__},
        )
        object.__setattr__(model, "__class__", subclass)
        return lambda: object.__setattr__(model, "__class__", original_class)

    original = getattr(model, method)
    members = vars(model)
    previous_override = members.get(method)
    # Preserve the method's signature, which libraries inspect.
    members[method] = functools.wraps(original, updated=())(make_wrapper(original))
    return lambda: (
        members.pop(method)
        if previous_override is None
        else members.update({method: previous_override})
    )


class GraphRunner:
    """Runs the calls to one method through its ONNX graph."""

    def __init__(self, part: GraphSpec, model: Any, graph: Path | bytes) -> None:
        import numpy

        from . import calls

        self.numpy = numpy
        self.calls = calls
        self.read = calls.READERS[part.reader]
        self.part = part
        self.model = model
        self.session = graphs.create_session(graph)
        self.mixes_rows = graphs.mixes_rows(graph)
        self.names = [spec.name for spec in part.outputs]
        # The converters remove inputs that have no effect.
        self.used = {spec.name for spec in self.session.get_inputs()}
        self.texts = {spec.name: set(spec.texts) for spec in part.inputs if spec.texts is not None}
        # Count the calls that ran on the graph, and the calls that fell back to the original method.
        self.answered = self.passed_on = 0

    def feed(self, arrays: list[Any]) -> dict[str, Any]:
        pairs = zip(self.part.inputs, map(self.calls.plain, arrays), strict=True)
        return {spec.name: self.fit(spec, array) for spec, array in pairs if spec.name in self.used}

    def fit(self, input_spec: GraphInput, array: numpy.ndarray) -> Any:
        unsupported_call = self.calls.UnsupportedCallError
        if not array.size or not graphs.shape_matches(array.shape, input_spec.shape):
            raise unsupported_call(f"found the shape {array.shape}")

        if input_spec.dtype == "object":
            categories = self.texts.get(input_spec.name)
            for text in array.flat:
                if not isinstance(text, str) or not (
                    text in categories if categories else text.isascii()
                ):
                    raise unsupported_call("found a string unlike those that were verified")
            return array.astype(object)

        if array.dtype != input_spec.dtype:
            if not input_spec.casts or array.dtype.kind not in "biuf":
                raise unsupported_call(f"found the type {array.dtype}")
            array = array.astype(input_spec.dtype)

        is_finite = array.dtype.kind != "f" or self.numpy.isfinite(array).all()
        if not is_finite and (not input_spec.takes_nan or self.numpy.isinf(array).any()):
            raise unsupported_call("found a number that is not finite")
        return array

    def compute(self, arrays: list[Any]) -> list[Any]:
        results = []
        outputs = self.session.run(self.names, self.feed(arrays))
        for spec, array in zip(self.part.outputs, outputs, strict=True):
            array = array if spec.row is None else array.reshape(-1, *spec.row)
            results.append(array.astype(spec.dtype, copy=False))
        return results

    def run(self, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
        call_structure, arrays = self.read(self.model, arguments, options)
        if call_structure != self.part.call:
            raise self.calls.UnsupportedCallError("found different arguments")

        def wrap(library: str, array: numpy.ndarray) -> Any:
            if library == "torch":
                return sys.modules[library].from_numpy(array).to(arrays[0].device)
            return array if library == "numpy" else sys.modules[library].constant(array)

        return self.calls.put_together(self.part.result, iter(self.compute(arrays)), wrap)

    def wrap_method(self, original: Function) -> Function:
        def method(*arguments: Any, **options: Any) -> Any:
            try:
                result = self.run(arguments, options)
                self.answered += 1
                return result
            except Exception as error:  # noqa: BLE001
                # Fall back to the original method, which raises its own error if the call is invalid.
                reason = str(error).partition("\n")[0]

            if self.part.reader == "matrix" and arguments:
                arguments = (boosters.matrix(arguments[0], self.model), *arguments[1:])
            result = original(*arguments, **options)
            if not self.passed_on:
                name = f"{type(self.model).__name__}.{self.part.method}"
                text = f"cluster: the original {name} handles some calls, without ONNX: {reason}"
                print(text, file=sys.stderr, flush=True)
            self.passed_on += 1
            return result

        setattr(method, boosters.TAKES_ARRAYS, self.part.reader == "matrix")
        return method

    def attach(self) -> Callable[[], Any]:
        return replace(self.model, self.part.method, self.wrap_method)


def load_runners(model: object, folder: Path) -> list[GraphRunner]:
    """Creates a runner for each graph in `folder`. `model` is the result of model_fn."""
    document = json.loads((folder / PARTS_FILE).read_text())
    if document["format"] != FORMAT_VERSION:
        raise Unusable(
            f"{PARTS_FILE} has the format {document['format']}, expected {FORMAT_VERSION}"
        )

    graph_runners = []
    for fields in document["parts"]:
        inputs = [GraphInput(**spec) for spec in fields["inputs"]]
        outputs = [GraphOutput(**spec) for spec in fields["outputs"]]
        part = GraphSpec(**{**fields, "inputs": inputs, "outputs": outputs})
        owner = functools.reduce(
            lambda value, step: child_values(value).get(step), part.place, model
        )
        if not hasattr(owner, part.method):
            raise Unusable(
                f"model_fn returns a {type(model).__name__}, which is not what was compiled: put "
                "the script into the `code` folder of the archive, and compile that"
            )
        graph_runners.append(GraphRunner(part, owner, folder / part.file))
    return graph_runners


def check(runner: GraphRunner) -> None:
    """Compares the graph with the loaded model on random input.

    A compiled model gets its script later, and that script could load different weights.
    """
    calls = runner.calls
    part = runner.part
    rng = runner.numpy.random.default_rng(0)
    # Variable dimensions get an arbitrary size of 4.
    shapes = [(spec, [size or 4 for size in spec.shape]) for spec in part.inputs]
    arrays = [rng.random(shape).astype(spec.dtype) for spec, shape in shapes]

    arguments, options = calls.make(part.reader, part.call, runner.model, arrays)
    expected: list[Any] = []
    calls.take_apart(getattr(runner.model, part.method)(*arguments, **options), expected)

    for actual, reference in zip(runner.compute(arrays), map(calls.plain, expected), strict=False):
        if reference.dtype.kind == "f" and (
            actual.shape != reference.shape
            or abs(actual - reference).max() > part.slack * abs(reference).max()
        ):
            raise Unusable(
                "model_fn returns a different model than the one that was compiled, or one that is "
                "not in `eval` mode"
            )


def file_sha256(path: Path) -> str | None:
    if not path.is_file():
        return None
    hasher = hashlib.sha256()
    with path.open("rb") as file:
        while chunk := file.read(1 << 20):
            hasher.update(chunk)
    return hasher.hexdigest()


def attach(model: object, root: Path) -> list[GraphRunner]:
    """Patches the model to use its ONNX graphs. Does nothing unless the model in `root` is optimised."""
    if not (root / OPTIMIZED_FOLDER / PARTS_FILE).is_file():
        return []

    # Check for stale graphs: a user who replaces the weights may overlook the hidden folder.
    for name, expected_digest in (
        json.loads((root / OPTIMIZED_FOLDER / PARTS_FILE).read_text()).get("files", {}).items()
    ):
        if file_sha256(root / name) != expected_digest:
            text = f"{name} has changed since the model was optimised, so {OPTIMIZED_FOLDER} is not used"
            print(f"cluster: {text}", file=sys.stderr)
            return []

    graph_runners = load_runners(model, root / OPTIMIZED_FOLDER)
    for runner in graph_runners:
        if runner.part.slack:
            check(runner)
        runner.attach()
    print("cluster: running with ONNX Runtime", file=sys.stderr)
    return graph_runners
