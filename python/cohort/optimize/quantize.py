"""Quantises an ONNX graph's weights and arithmetic to int8."""

from __future__ import annotations

import logging
import tempfile
from pathlib import Path
from typing import Any

import onnx
from onnxruntime import quantization

from . import OptimizationError, first_line

MATMUL_OPS = ["MatMul", "Gemm", "LSTM"]
# The operators between convolutions must also use int8, or type conversions cancel the speedup.
CONVOLUTION_BLOCK_OPS = ["Conv", "Add", "Relu", "Clip", "MaxPool", "AveragePool", "Concat"]


class CalibrationReader(quantization.CalibrationDataReader):  # type: ignore[misc]
    def __init__(self, feeds: list[dict[str, Any]]) -> None:
        self.feeds = iter(feeds)

    def get_next(self) -> dict[str, Any] | None:
        return next(self.feeds, None)


def can_quantize(graph: onnx.ModelProto) -> bool:
    return any(node.op_type in ("Conv", *MATMUL_OPS) for node in graph.graph.node)


def quantize(graph: onnx.ModelProto, feeds: list[dict[str, Any]]) -> Any:
    """Quantises a graph statically if it has convolutions, and dynamically otherwise.

    Convolutions are fast only with fixed ranges, which are calibrated on `feeds`. Matrix products compute their
    ranges on each call, which is more accurate.
    """
    # The quantiser logs advice to the root logger.
    logging.disable(logging.WARNING)
    with tempfile.TemporaryDirectory() as folder:
        input_path, preprocessed_path, output_path = (
            Path(folder, f"{name}.onnx") for name in "abc"
        )
        onnx.save(graph, str(input_path))

        # Full 8-bit weights overflow on CPUs without VNNI, and the graph may be served on a different CPU than the
        # one that verifies it.
        weight_options = {"weight_type": quantization.QuantType.QInt8, "reduce_range": True}
        try:
            quantization.quant_pre_process(input_path, preprocessed_path, skip_symbolic_shape=True)
            if any(node.op_type == "Conv" for node in graph.graph.node):
                quantization.quantize_static(
                    preprocessed_path,
                    output_path,
                    CalibrationReader(feeds),
                    op_types_to_quantize=CONVOLUTION_BLOCK_OPS,
                    activation_type=quantization.QuantType.QUInt8,
                    per_channel=True,
                    **weight_options,
                )
            else:
                quantization.quantize_dynamic(
                    preprocessed_path, output_path, MATMUL_OPS, per_channel=True, **weight_options
                )
        except Exception as error:
            raise OptimizationError(
                f"cannot quantise it: {first_line(error)}; remove --int8"
            ) from error
        return onnx.load(str(output_path))
