"""The request and response bodies of TensorFlow Serving's methods `predict`, `classify` and `regress`."""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterable
from typing import Any

from .. import graphs
from ..formats import RequestError

METHODS = ("predict", "classify", "regress")
# An output whose name ends like this holds binary strings.
BINARY_SUFFIX = "_bytes"

Document = dict[str, Any]
# Receives a remark about a part of the request that has no effect.
Notify = Callable[[str], None]


def decode_binary(members: Document) -> Any:
    """Converts `{"b64": "..."}` to bytes, as an `object_hook` of the JSON parser."""
    if members.keys() == {"b64"} and isinstance(members["b64"], str):
        return base64.b64decode(members["b64"], validate=True)
    return members


def parse_json(body: bytes) -> list[Any]:
    """Parses one or more JSON values that follow each other."""
    decoder = json.JSONDecoder(object_hook=decode_binary)
    values: list[Any] = []
    try:
        text = body.decode("utf-8-sig").strip()
        position = 0
        while position < len(text) or not values:
            value, position = decoder.raw_decode(text, position)
            values.append(value)
            while text[position : position + 1].isspace():
                position += 1
    except (ValueError, RecursionError) as error:
        raise RequestError(400, f"the body is not valid JSON: {error}") from None
    return values


def select_signature(model: graphs.Graph, request: Document) -> graphs.Graph:
    name = request.get("signature_name", "")
    if not isinstance(name, str):
        raise RequestError(400, "'signature_name' key must be a string value")
    return model.signature(name)


def note_unused(names: Iterable[str], used: Iterable[str], notify: Notify) -> None:
    if unused := sorted(set(names) - set(used)):
        notify(f"the model does not use these keys of the request: {', '.join(unused):.200}")


def predict(model: graphs.Graph, request: Document, notify: Notify) -> dict[str, Any]:
    """Runs a request in the row format (`instances`) or the columnar format (`inputs`). Returns the outputs."""
    graph = select_signature(model, request)
    keys = [key for key in ("instances", "inputs") if key in request]
    if len(keys) != 1:
        raise RequestError(400, "expected exactly one of the keys 'instances' and 'inputs'")
    note_unused(request, [*keys, "signature_name"], notify)

    data = request[keys[0]]
    if keys == ["instances"] and data == []:
        raise RequestError(400, "No values in 'instances' array")
    if isinstance(data, list) and any(isinstance(row, dict) for row in data):
        data = rows_to_columns(data, list(graph.inputs), notify)
    elif isinstance(data, dict):
        note_unused(data, graph.inputs, notify)

    return graph.run({name: graph.fit(name, it) for name, it in graph.named(data).items()})


def rows_to_columns(rows: list[Any], names: list[str], notify: Notify) -> Document:
    for index, row in enumerate(rows):
        if not isinstance(row, dict) or not row.keys() >= set(names):
            raise RequestError(
                400, f"instance {index} must be an object with the keys {', '.join(names)}"
            )

    note_unused((key for row in rows for key in row), names, notify)
    return {name: [row[name] for row in rows] for name in names}


def to_json(name: str, tensor: Any) -> Any:
    """Converts an output to nested lists. TensorFlow returns strings as bytes."""

    def convert(value: Any) -> Any:
        if isinstance(value, list | tuple):
            return list(map(convert, value))
        if isinstance(value, bytes) and name.endswith(BINARY_SUFFIX):
            return {"b64": base64.b64encode(value).decode()}
        return value.decode() if isinstance(value, bytes) else value

    # A script's predict_fn may also return tuples or TensorFlow's own tensors.
    tensor = tensor.numpy() if hasattr(tensor, "numpy") else tensor
    values = tensor.tolist() if hasattr(tensor, "tolist") else tensor
    try:
        return convert(values) if getattr(tensor, "dtype", "object") == "object" else values
    except UnicodeDecodeError:
        message = f"the output `{name}` is binary data, so its name must end with {BINARY_SUFFIX}"
        raise RequestError(500, message) from None


def format_outputs(outputs: dict[str, Any], is_columnar: bool) -> Document:
    """Builds the response to `predict`. The name of a single output is omitted."""
    columns = {name: to_json(name, tensor) for name, tensor in outputs.items()}
    key = "outputs" if is_columnar else "predictions"
    if len(columns) == 1:
        return {key: next(iter(columns.values()))}
    if is_columnar:
        return {key: columns}

    lengths = {len(column) if isinstance(column, list) else None for column in columns.values()}
    if len(lengths) > 1 or None in lengths:
        message = (
            "the outputs have an inconsistent batch size: send 'inputs' instead of 'instances'"
        )
        raise RequestError(400, message)
    rows = zip(*columns.values(), strict=True)
    return {key: [dict(zip(columns, row, strict=True)) for row in rows]}


def answer(model: graphs.Graph, method: str, request: Any, notify: Notify) -> Document:
    """Answers a request of the REST API."""
    if method not in METHODS:
        raise RequestError(400, f"the method is {method:.80}, expected one of {', '.join(METHODS)}")
    if not isinstance(request, dict):
        raise RequestError(400, "the request must be a JSON object")
    if method == "predict":
        return format_outputs(predict(model, request, notify), "inputs" in request)

    graph = select_signature(model, request)
    note_unused(request, ["examples", "context", "signature_name"], notify)
    if [dtype for dtype, _ in graph.inputs.values()] != ["object"]:
        raise RequestError(
            400, f"{method} needs a signature whose only input is serialized examples"
        )

    examples = serialize_examples(request)
    outputs = graph.run({name: graph.fit(name, examples) for name in graph.inputs})
    format_result = format_classes if method == "classify" else format_regression
    return {"result": format_result(outputs, len(examples))}


def serialize_examples(request: Document) -> list[bytes]:
    """Converts the request's examples, with their shared context, to `tf.train.Example` messages."""
    import tensorflow

    examples = request.get("examples")
    context = request.get("context", {})
    is_list = isinstance(examples, list) and examples
    if not is_list or not all(isinstance(it, dict) for it in [context, *request["examples"]]):
        raise RequestError(400, "expected the key 'examples' with a list of objects")

    messages = []
    for example in request["examples"]:
        if repeated := sorted(example.keys() & context.keys()):
            raise RequestError(
                400, f"the feature {repeated[0]:.80} is in both the context and an example"
            )

        message = tensorflow.train.Example()
        for name, value in (context | example).items():
            fill_feature(message.features.feature[name], name, value)
        messages.append(message.SerializeToString())
    return messages


def fill_feature(feature: Any, name: str, value: Any) -> None:
    values = value if isinstance(value, list) else [value]
    if not values:
        return

    if all(isinstance(it, str | bytes) for it in values):
        feature.bytes_list.value.extend(it.encode() if isinstance(it, str) else it for it in values)
    elif all(isinstance(it, int) and abs(it) < 2**63 for it in values):
        feature.int64_list.value.extend(map(int, values))
    elif all(isinstance(it, float) for it in values):
        feature.float_list.value.extend(values)
    else:
        raise RequestError(
            400, f"the feature {name:.80} must have only strings, only integers or only decimals"
        )


def format_classes(outputs: dict[str, Any], count: int) -> list[Any]:
    tensors = [outputs[name] for name in ("classes", "scores") if name in outputs]
    if not tensors or any(
        it.ndim != 2 or it.shape != (count, tensors[0].shape[1]) for it in tensors
    ):
        raise RequestError(
            400, "classify needs a signature with a row of `classes` or `scores` for each example"
        )

    width = tensors[0].shape[1]
    labels = to_json("classes", outputs.get("classes", [[""] * width] * count))
    scores = to_json("scores", outputs.get("scores", [[0.0] * width] * count))
    return [list(zip(*row, strict=True)) for row in zip(labels, scores, strict=True)]


def format_regression(outputs: dict[str, Any], count: int) -> Any:
    if outputs.keys() != {"outputs"} or outputs["outputs"].size != count:
        raise RequestError(
            400, "regress needs a signature with one value of `outputs` for each example"
        )
    return outputs["outputs"].reshape(count).tolist()
