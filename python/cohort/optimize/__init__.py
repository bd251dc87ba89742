"""Implements `cluster optimize`: converts a model to ONNX, then verifies and benchmarks it."""


class OptimizationError(Exception):
    """A one-line explanation for the user of why the model could not be optimised."""


def first_line(error: BaseException) -> str:
    text = next((line for line in str(error).splitlines() if line.strip()), type(error).__name__)
    return text.strip()[:300]
