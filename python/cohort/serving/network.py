"""Runs a built-in image classifier with ONNX Runtime, for `serve/src/onnx_runtime.rs`.

This process sends one byte once the graph is loaded. The server then sends an image count (4 bytes) and the
normalised channel planes, and receives the probabilities. All numbers are little endian.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy

from . import graphs, optimized

GRAPH_FILE = "model.onnx"


class OnnxClassifier:
    """An ONNX graph produced by `cluster export`."""

    def __init__(self, path: Path) -> None:
        self.session = graphs.create_session(path)
        config = json.loads(self.session.get_modelmeta().custom_metadata_map["config.json"])
        self.shape = [config[name] for name in ("channels", "height", "width")]
        self.mean = numpy.float32(config["mean"])
        self.std = numpy.float32(config["std"])

    def probabilities(self, pixels: numpy.ndarray) -> Any:
        return self.session.run(None, {"pixels": pixels})[0]

    def answer(self, server: socket.socket, on_input: Callable[[Any], Any] | None = None) -> None:
        """Serves requests until the server disconnects. `on_input` is called with every graph input."""
        stream = server.makefile("rb")
        image_bytes = 4 * int(numpy.prod(self.shape))
        server.sendall(b"\0")
        while count_bytes := stream.read(4):
            planes = numpy.frombuffer(
                stream.read(image_bytes * int.from_bytes(count_bytes, "little")), "<f4"
            )
            pixels = planes.reshape(-1, *self.shape) * self.std + self.mean
            if on_input:
                on_input(pixels)
            server.sendall(self.probabilities(pixels).astype("<f4").tobytes())


if __name__ == "__main__":
    network = OnnxClassifier(Path(optimized.OPTIMIZED_FOLDER, GRAPH_FILE))
    network.answer(socket.socket(fileno=int(os.environ["COHORT_SOCKET"])))
