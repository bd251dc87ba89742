"""Compares the responses of two models with each other and with the true labels."""

from __future__ import annotations

import contextlib
import io
import json
import math
import re
from dataclasses import dataclass
from typing import Any

import numpy

from ..serving.formats import NPY, media_type
from . import OptimizationError

NUMBER = re.compile(r"(?<![\w.])([-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?)(?![\w.])")
# Scores whose relative difference is at most this count as a tie.
TIE_TOLERANCE = 1e-5
# float32 represents all integers up to this value exactly.
MAX_EXACT_INTEGER = 1 << 23
# The keys that can hold the prediction in a response.
PREDICTION_KEYS = ("label", "predicted_label", "prediction", "predictions", "class", "score")


def parse_response(body: bytes, content_type: str) -> Any:
    """Parses a response body into lists, dicts, numbers and strings."""
    if media_type(content_type) == NPY:
        with contextlib.suppress(ValueError):
            return numpy.load(io.BytesIO(body), allow_pickle=False).tolist()

    try:
        text = body.decode()
    except UnicodeDecodeError:
        return body

    with contextlib.suppress(ValueError):
        return json.loads(text)
    with contextlib.suppress(ValueError):
        return [json.loads(line) for line in text.splitlines()]

    parts = NUMBER.split(text)
    parts[1::2] = [int(it) if it.lstrip("+-").isdigit() else float(it) for it in parts[1::2]]
    return [part for part in parts if not isinstance(part, str) or part.strip(", \t\r\n")]


def split(value: object, name: str, numbers: dict[str, list[float]]) -> Any:
    """Moves the floats to `numbers`, by key path, and returns the rest, which must match exactly."""
    if isinstance(value, float):
        numbers.setdefault(name, []).append(value)
        return float
    if isinstance(value, list):
        return [split(part, name, numbers) for part in value]
    if isinstance(value, dict):
        # Treat a dict of floats, such as class probabilities, as one vector.
        is_vector = len(value) > 1 and all(isinstance(part, float) for part in value.values())
        child_paths = {key: name if is_vector else f"{name}.{key}" for key in value}
        return {key: split(value[key], child_paths[key], numbers) for key in sorted(value)}
    return value


def to_finite_matrix(rows: list[list[float]]) -> Any:
    """Returns a matrix with one column per response position. Non-finite values become 0."""
    is_rectangular = len(set(map(len, rows))) == 1
    values = numpy.array(rows) if is_rectangular else numpy.concatenate(rows)[:, None]
    return numpy.nan_to_num(values, nan=0, posinf=0, neginf=0)


def integer_columns(values: numpy.ndarray) -> Any:
    """Returns a mask of the columns with only integers, which may be class labels such as 3.0."""
    return ((values == values.round()) & (abs(values) <= MAX_EXACT_INTEGER)).all(axis=0)


def comparison_scale(values: numpy.ndarray) -> Any:
    """Returns the scale for relative errors: the original's largest magnitude in each column."""
    largest = abs(values).max() or 1.0
    if values.min() >= 0 and largest <= 1 + TIE_TOLERANCE:
        # Probabilities share one scale, so a rare class need not be more exact than the others.
        return largest
    return numpy.maximum(abs(values).max(axis=0), largest * 1e-6)


@dataclass
class Comparison:
    # The indices of the responses that differ.
    others: list[int]
    # The largest difference between two numbers, relative to their scale.
    difference: float


def compare(original_responses: list[Any], responses: list[Any], tolerance: float) -> Comparison:
    """Compares responses. Strings, integers and the index of the top score must match exactly."""
    original_floats: list[dict[str, list[float]]] = [{} for _ in original_responses]
    structures = [
        split(it, "", numbers)
        for it, numbers in zip(original_responses, original_floats, strict=True)
    ]
    names = {name for numbers in original_floats for name in numbers}
    tables = {
        name: to_finite_matrix([it[name] for it in original_floats if name in it]) for name in names
    }
    scales = {name: comparison_scale(table) for name, table in tables.items()}
    class_columns = {name: integer_columns(table) for name, table in tables.items()}

    mismatches = []
    max_difference = 0.0
    for index, response in enumerate(responses):
        new_floats: dict[str, list[float]] = {}
        is_same = split(response, "", new_floats) == structures[index]
        for name in original_floats[index] if is_same else ():
            old = numpy.array(original_floats[index][name])
            new = numpy.array(new_floats[name])
            is_equal = (old == new) | (numpy.isnan(old) & numpy.isnan(new))
            with numpy.errstate(invalid="ignore"):
                relative_errors = numpy.where(is_equal, 0, abs(old - new) / scales[name])
                top_score_gap = (old.max() - old[new.argmax()]) / numpy.max(scales[name])
                is_same &= not (class_columns[name] & (abs(old - new) >= 0.5)).any()
            difference = float(
                numpy.nan_to_num(relative_errors, nan=math.inf, posinf=math.inf).max()
            )
            max_difference = max(max_difference, difference)
            is_same &= difference <= tolerance and not top_score_gap > TIE_TOLERANCE
        if not is_same:
            mismatches.append(index)
    return Comparison(mismatches, max_difference)


def extract_prediction(response: Any) -> Any:
    """Returns the predicted class or number in a response."""
    while isinstance(response, (list, dict)) and response:
        if isinstance(response, dict):
            key = next((key for key in PREDICTION_KEYS if key in response), None)
            if key is None and len(response) > 1:
                break
            response = response[key or next(iter(response))]
        elif len(response) > 1 and all(isinstance(part, float) for part in response):
            return int(numpy.argmax(response))
        else:
            response = response[0]

    if isinstance(response, (list, dict, bytes)):
        raise OptimizationError(
            f"found no prediction in the response {str(response)[:80]}: expected a class, a number, "
            f"scores or one of the keys {', '.join(PREDICTION_KEYS)}; remove --label"
        )
    return response


def as_number(value: Any) -> Any:
    """Converts a value to a float if possible, so that `1` matches 1.0 and `True` matches true."""
    value = {"true": 1, "false": 0}.get(str(value).lower(), value)
    try:
        return float(value)
    except (TypeError, ValueError):
        return value


def compute_quality(
    original_responses: list[Any], optimized_responses: list[Any], labels: list[Any]
) -> tuple[str, list[float]]:
    """Returns the metric's name (`accuracy` or `rmse`) and its value for each model."""
    true_labels = [as_number(extract_prediction(label)) for label in labels]
    predictions = [
        [as_number(extract_prediction(it)) for it in model_outputs]
        for model_outputs in (original_responses, optimized_responses)
    ]

    is_numeric = all(
        isinstance(it, float) for it in [*true_labels, *predictions[0], *predictions[1]]
    )
    if is_numeric and not all(it.is_integer() for it in predictions[0]):
        if not set(true_labels) <= {0, 1} or not all(0 <= it <= 1 for it in predictions[0]):
            if not numpy.isfinite(true_labels).all():
                raise OptimizationError("found a label that is not finite: remove its row")
            errors = [numpy.subtract(model_outputs, true_labels) for model_outputs in predictions]
            return "rmse", [float(numpy.sqrt((error**2).mean())) for error in errors]
        predictions = [[float(it > 0.5) for it in model_outputs] for model_outputs in predictions]

    accuracies = [
        sum(a == b for a, b in zip(model_outputs, true_labels, strict=True)) / len(true_labels)
        for model_outputs in predictions
    ]
    if not accuracies[0]:
        raise OptimizationError(
            f"no prediction of the original model matches its label: found {predictions[0][0]!r} for the label "
            f"{true_labels[0]!r}; fix --label, or remove it"
        )
    return "accuracy", accuracies
