"""Converts a model's method to an ONNX graph, using calls recorded from the handler."""

from __future__ import annotations

import collections
import contextlib
import inspect
import io
import json
import sys
import warnings
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import numpy
import onnx
from onnx import helper, numpy_helper

from ..serving import calls
from ..serving.optimized import GraphInput, GraphOutput, GraphRunner, GraphSpec
from . import OptimizationError, first_line, trees
from .compare import TIE_TOLERANCE, compare
from .observe import ModelMethod

OPSET = 17
# A graph whose results are within this tolerance counts as exact, which ends the search.
EXACT_TOLERANCE = 1e-5
# The number of calls on which a graph is tested before the whole model is verified.
MAX_TRIAL_CALLS = 200
# A column with more distinct strings than this is not categorical.
MAX_CATEGORIES = 1000


@dataclass
class ConvertedMethod:
    method: ModelMethod
    part: GraphSpec
    graph: Any
    # The inputs of each call.
    samples: list[list[Any]]


def convert(method: ModelMethod) -> ConvertedMethod:
    """Returns the first exact conversion, or else the one with the fewest mismatches."""
    # Each candidate is (mismatch count, order tried, conversion).
    candidates = list[tuple[int, int, ConvertedMethod]]()
    problems = list[str]()
    for reader, dtype, export in CONVERSION_STRATEGIES[method.library]:
        try:
            converted, results = infer_signature(method, reader, dtype)
            converted.graph = export(method, converted.part, converted.samples[0])
            runner = GraphRunner(converted.part, method.model, converted.graph.SerializeToString())
            candidates.append(
                (count_mismatches(runner, converted.samples, results), len(candidates), converted)
            )
            pin_batch_size_if_needed(converted, runner)
        except Exception as error:  # noqa: BLE001
            problems.append(first_line(error))
        if candidates and candidates[-1][0] == 0:
            break

    if not candidates:
        # Errors about non-tabular input do not explain why the model itself cannot be converted.
        relevant_problems = [text for text in problems if not text.endswith("expected a table")]
        raise OptimizationError(f"cannot convert {method}: {relevant_problems[-1]}")
    return min(candidates)[2]


def infer_signature(
    method: ModelMethod, reader: str, dtype: str | None
) -> tuple[ConvertedMethod, list[list[Any]]]:
    """Describes the method's most frequent call signature.

    Returns a conversion that still lacks its graph, and the results of the matching calls.
    """
    groups = collections.defaultdict(list)
    for call in method.calls:
        structure, arrays = calls.READERS[reader](method.model, call.arguments, call.options)
        results: list[Any] = []
        result = calls.take_apart(call.result, results)
        input_arrays = list(map(calls.plain, arrays))
        results = list(map(calls.plain, results))
        # "OUS" are NumPy's object and string dtype kinds.
        input_kinds = [(array.ndim, array.dtype.kind in "OUS") for array in input_arrays]
        groups[json.dumps([structure, result, input_kinds])].append((input_arrays, results))

    key, group = max(groups.items(), key=lambda item: len(item[1]))
    structure, result, _ = json.loads(key)
    samples = [input_arrays for input_arrays, _ in group]
    expected = [results for _, results in group]
    if not samples[0] or not expected[0]:
        raise OptimizationError("expected arrays or tensors as its arguments and results")

    inputs = [
        infer_input(f"input_{index}", arrays, dtype, method.library)
        for index, arrays in enumerate(zip(*samples, strict=True))
    ]
    outputs = []
    for index, output_arrays in enumerate(zip(*expected, strict=True)):
        row_shape = list(output_arrays[0].shape[1:]) if reader != "tensors" else None
        outputs.append(
            GraphOutput(f"output_{index}", numpy.result_type(*output_arrays[:32]).str, row_shape)
        )

    graph_spec = GraphSpec(
        method.place, method.name, "", reader, structure, result, inputs, outputs
    )
    return ConvertedMethod(method, graph_spec, None, samples), expected


def infer_input(name: str, arrays: tuple[Any, ...], dtype: str | None, library: str) -> GraphInput:
    """Describes an input that accepts only what was observed.

    A dimension that never varied is fixed, because the exporter may have baked it into the graph.
    """
    sizes = zip(*(array.shape for array in arrays), strict=True)
    shape = [
        axis_sizes[0] if index and len(set(axis_sizes)) == 1 else None
        for index, axis_sizes in enumerate(sizes)
    ]
    if arrays[0].dtype.kind in "OUS":
        texts = [text for array in arrays for text in array.flat if isinstance(text, str)]
        distinct_texts = sorted(set(map(str, texts)))
        are_categories = len(distinct_texts) <= min(MAX_CATEGORIES, len(texts) / 2)
        return GraphInput(name, "object", shape, texts=distinct_texts if are_categories else None)

    has_nan = any(array.dtype.kind == "f" and numpy.isnan(array).any() for array in arrays)
    dtype = dtype or arrays[0].dtype.name
    allows_cast = library != "torch" and dtype.startswith("float")
    return GraphInput(name, dtype, shape, allows_cast, has_nan or library == "xgboost")


def as_lists(arrays: list[Any]) -> dict[str, Any]:
    return {str(index): [array.tolist()] for index, array in enumerate(arrays)}


def count_mismatches(
    runner: GraphRunner, samples: list[list[Any]], results: list[list[Any]]
) -> int:
    """Returns the number of calls whose results differ from the original's."""
    expected = []
    actual = []
    for input_arrays, result in zip(samples[:MAX_TRIAL_CALLS], results, strict=False):
        with contextlib.suppress(calls.UnsupportedCallError):
            actual.append(as_lists(runner.compute(input_arrays)))
            expected.append(as_lists(result))
    if not actual:
        # The graph rejected every call. Repeat the first one to raise its error.
        runner.compute(samples[0])
    return len(compare(expected, actual, EXACT_TOLERANCE).others)


def pin_batch_size_if_needed(converted: ConvertedMethod, runner: GraphRunner) -> None:
    """Restricts the graph to its traced batch size, unless it is also correct for a larger batch."""
    method = converted.method
    graph_spec = converted.part
    first_sample = converted.samples[0]
    try:
        shapes = [array.shape for array in first_sample]
        same_shape_samples = [
            sample for sample in converted.samples if [it.shape for it in sample] == shapes
        ]
        rows = [
            numpy.concatenate(parts) for parts in zip(*(same_shape_samples * 3)[:3], strict=True)
        ]
        arguments, options = calls.make(graph_spec.reader, graph_spec.call, method.model, rows)
        expected: list[Any] = []
        calls.take_apart(getattr(method.model, method.name)(*arguments, **options), expected)
        expected_and_actual = (
            [as_lists(list(map(calls.plain, expected)))],
            [as_lists(runner.compute(rows))],
        )
        if not compare(*expected_and_actual, 100 * EXACT_TOLERANCE).others:
            return
    except Exception as error:  # noqa: BLE001
        print(f"{method} fails with several rows: {first_line(error)}")

    print(f"only the original {method} will handle batch sizes that do not occur in the data")
    for spec, array in zip(graph_spec.inputs, first_sample, strict=True):
        spec.shape[:1] = array.shape[:1]


def export_sklearn(method: ModelMethod, graph_spec: GraphSpec, sample: list[Any]) -> Any:
    import skl2onnx
    from skl2onnx.common import data_types

    if "xgboost" in sys.modules:
        trees.register_converters()

    final_estimator = model = method.model
    while hasattr(final_estimator, "steps") or hasattr(final_estimator, "best_estimator_"):
        final_estimator = (
            final_estimator.steps[-1][1]
            if hasattr(final_estimator, "steps")
            else final_estimator.best_estimator_
        )

    tensor_types = {"object": "String", "float32": "Float", "float64": "Double"}
    names = graph_spec.call if graph_spec.reader == "columns" else ["input"]
    types = [
        getattr(data_types, f"{tensor_types[it.dtype]}TensorType")(it.shape)
        for it in graph_spec.inputs
    ]
    options = None
    if hasattr(final_estimator, "classes_") and method.name != "transform":
        raw_score_option = {"raw_scores": True} if method.name == "decision_function" else {}
        options = {id(final_estimator): {"zipmap": False, **raw_score_option}}

    graph = skl2onnx.convert_sklearn(
        model,
        initial_types=list(zip(names, types, strict=True)),
        options=options,
        target_opset={"": OPSET, "ai.onnx.ml": 3},
    )

    # skl2onnx rewrites input names such as `a b`.
    for spec, graph_value in zip(graph_spec.inputs, graph.graph.input, strict=True):
        spec.name = graph_value.name
    [output] = graph_spec.outputs
    output.name = graph.graph.output[0 if method.name == "predict" else -1].name

    is_forest = any(
        base_class.__name__ == "ForestClassifier" for base_class in type(final_estimator).__mro__
    )
    if is_forest and method.name == "predict" and final_estimator.n_outputs_ == 1:
        output.name = break_ties(graph, final_estimator.classes_)
    return graph


def break_ties(model: onnx.ModelProto, classes: numpy.ndarray) -> str:
    """Adds an output that picks the first class with the most votes, as scikit-learn's forests do.

    Otherwise, rounding in the float32 sums would decide ties.
    """
    graph, scores = model.graph, model.graph.output[1]

    def add(*arguments: Any, **attributes: Any) -> None:
        graph.node.append(helper.make_node(*arguments, **attributes))

    node = trees.NodeBuilder(add, "ties")
    class_tensor = numpy_helper.from_array(
        classes.astype(object) if classes.dtype.kind == "U" else classes
    )
    votes = node("Cast", scores.name, to=onnx.TensorProto.FLOAT)
    tie_threshold = node("Sub", node("ReduceMax", votes, axes=[1]), node.constant(TIE_TOLERANCE))
    is_top_class = node("Cast", node("Greater", votes, tie_threshold), to=onnx.TensorProto.FLOAT)
    top_index = node("ArgMax", is_top_class, axis=1, keepdims=0)
    name = node("Gather", node("Constant", value=class_tensor), top_index, output="class")
    graph.output.append(helper.make_tensor_value_info(name, class_tensor.data_type, [None]))

    for opset in model.opset_import:
        # skl2onnx declares only the oldest opset that its own operators need.
        opset.version = OPSET if opset.domain == "" else opset.version
    return name


def export_booster(method: ModelMethod, graph_spec: GraphSpec, sample: list[Any]) -> Any:
    graph_spec.inputs[0].name, graph_spec.outputs[0].name = "input", "output"
    return trees.convert_booster(method.model, *graph_spec.call)


def flatten_signature(
    call: Callable[..., Any], graph_spec: GraphSpec
) -> Callable[..., tuple[Any, ...]]:
    """Wraps `call` as a function from the graph's flat inputs to its flat outputs."""

    def function(*inputs: Any) -> tuple[Any, ...]:
        arguments, options = calls.put_together(graph_spec.call, iter(inputs), lambda _, it: it)
        return tuple(flatten_result(call(*arguments, **options), graph_spec.result))

    return function


def flatten_result(value: Any, structure: calls.Form) -> list[Any]:
    # A structure has one item for an array, two for a constant, and three for a container.
    if len(structure) < 3:
        return [value] if len(structure) == 1 else []
    parts = structure[2] if structure[0] == "dict" else enumerate(structure[2])
    return [leaf for key, inner in parts for leaf in flatten_result(value[key], inner)]


def export_torch(method: ModelMethod, graph_spec: GraphSpec, sample: list[Any]) -> Any:
    import torch

    from .branches import find_value_reads

    model = method.model
    arguments, options = calls.make(graph_spec.reader, graph_spec.call, model, sample)
    if isinstance(model, torch.jit.ScriptModule):
        if options:
            raise OptimizationError("TorchScript needs positional arguments")
    else:
        # Only a module can be exported, and it must own the weights.
        model = torch.nn.Module()
        model.inner, model.forward = method.model, flatten_signature(method.model, graph_spec)
        model.training = method.model.training
        tensors: list[Any] = []
        calls.take_apart((arguments, options), tensors)
        arguments = tuple(tensors)

    dynamic_axes = {
        spec.name: {
            index: f"{spec.name}_{index}" for index, size in enumerate(spec.shape) if size is None
        }
        for spec in graph_spec.inputs
    }
    # Use the tracing exporter: dynamo cannot read TorchScript, and older PyTorch versions lack it.
    exporter_options = (
        {"dynamo": False} if "dynamo" in inspect.signature(torch.onnx.export).parameters else {}
    )

    file = io.BytesIO()
    with warnings.catch_warnings(record=True) as caught_warnings, torch.no_grad():
        warnings.simplefilter("always")
        torch.onnx.export(
            model,
            arguments,
            file,
            input_names=list(dynamic_axes),
            output_names=[spec.name for spec in graph_spec.outputs],
            dynamic_axes=dynamic_axes,
            opset_version=OPSET,
            **exporter_options,
        )

    tracer_warnings = [
        it for it in caught_warnings if issubclass(it.category, torch.jit.TracerWarning)
    ]
    locations = {f"{it.filename}:{it.lineno}" for it in tracer_warnings}
    # The samples cannot show that all other rows take the traced path too.
    if locations and (branches := locations & find_value_reads(model, arguments)):
        raise OptimizationError(
            f"{min(branches)} depends on the input's values in Python, but a graph would always take "
            "the path of one row; use torch.where"
        )

    # The others test shapes or constants. A dimension that never varied in the samples is fixed.
    for location in sorted(locations):
        print(
            f"warning: {location} branches in Python; the graph always takes the path traced for one row"
        )
    return onnx.load_from_string(file.getvalue())


def export_tensorflow(method: ModelMethod, graph_spec: GraphSpec, sample: list[Any]) -> Any:
    import tensorflow
    import tf2onnx

    def call(*arguments: Any, **options: Any) -> Any:
        mode = {"training": False} if method.library == "keras" else {}
        return method.model(*arguments, **options, **mode)

    signature = [tensorflow.TensorSpec(it.shape, it.dtype, it.name) for it in graph_spec.inputs]
    function = tensorflow.function(flatten_signature(call, graph_spec), autograph=False)
    graph, _ = tf2onnx.convert.from_function(function, input_signature=signature, opset=OPSET)
    for spec, graph_value in zip(graph_spec.outputs, graph.graph.output, strict=True):
        spec.name = graph_value.name
    return graph


def load_onnx(method: ModelMethod, graph_spec: GraphSpec, sample: list[Any]) -> Any:
    names = [method.model.inputs, method.model.outputs]
    for specs, graph_names in zip((graph_spec.inputs, graph_spec.outputs), names, strict=True):
        for spec, name in zip(specs, graph_names, strict=True):  # type: ignore[call-overload]
            spec.name = name
    return onnx.load(str(method.model.path))


# The strategies to try for each library: the argument reader, the graph's dtype and the exporter.
CONVERSION_STRATEGIES: dict[
    str, list[tuple[str, str | None, Callable[[ModelMethod, GraphSpec, list[Any]], Any]]]
] = {
    "sklearn": [
        (reader, dtype, export_sklearn)
        for dtype in ("float32", "float64")
        for reader in ("rows", "columns")
    ],
    "xgboost": [("matrix", "float32", export_booster)],
    "torch": [("tensors", None, export_torch)],
    "keras": [("tensors", None, export_tensorflow)],
    "tensorflow": [("tensors", None, export_tensorflow)],
    "onnx": [("tensors", None, load_onnx)],
}
