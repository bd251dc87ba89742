"""Optimises a built-in image classifier, which `cluster serve` runs with and without ONNX Runtime."""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import socket
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import onnx

from ..serving import graphs
from ..serving.network import GRAPH_FILE, OnnxClassifier
from . import OptimizationError
from .data import Request
from .quantize import quantize
from .subjects import InvokeFn, OptimizationTarget, Response

if TYPE_CHECKING:
    import numpy

# The batching delay would be the same for both models and would hide the speed difference.
SERVER_CONFIG = '[serve]\nbatch_wait = "0ms"\n'


class BuiltInClassifier(OptimizationTarget):
    def __init__(self, root: Path, accept: str, stack: contextlib.ExitStack) -> None:
        self.root = root
        self.accept = accept
        self.stack = stack
        self.program = os.environ.get("COHORT_PROGRAM", "cluster")
        self.folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        (self.folder / "cluster.toml").write_text(SERVER_CONFIG)
        # The server addresses: first the original model's, then the optimised model's.
        self.servers = [self.serve([], subprocess.DEVNULL)]
        # The inputs recorded for calibration, or None while not recording.
        self.calibration_inputs: list[Any] | None = None

    def serve(self, options: list[str], stdin: Any) -> str:
        """Starts a server, and returns its address."""
        argv = [self.program, "--json", "--config", "cluster.toml", "serve", str(self.root)]
        argv += ["--listen", "127.0.0.1:0", *options]
        server = subprocess.Popen(argv, cwd=self.folder, stdin=stdin, stdout=subprocess.PIPE)
        self.stack.callback(server.wait)
        self.stack.callback(server.kill)

        assert server.stdout, "it is a pipe"
        startup_event = json.loads(server.stdout.readline() or "{}")
        if "address" not in startup_event:
            raise OptimizationError(
                f"cannot serve the model: {startup_event.get('error', 'the log says why')}"
            )
        return str(startup_event["address"])

    @contextlib.contextmanager
    def open_invoker(self, is_optimized: bool) -> Iterator[InvokeFn]:
        with contextlib.closing(
            http.client.HTTPConnection(self.servers[is_optimized])
        ) as connection:

            def invoke(requests: list[Request]) -> list[Response]:
                [request] = requests
                headers = {"Content-Type": request.content_type, "Accept": self.accept}
                connection.request("POST", "/invocations", request.body, headers)
                response = connection.getresponse()
                return [(response.status, response.read(), response.getheader("Content-Type", ""))]

            yield invoke

    def record_input(self, pixels: numpy.ndarray) -> None:
        if self.calibration_inputs is not None:
            self.calibration_inputs.append({"pixels": pixels})

    def convert(
        self, requests: list[Request], calibration: list[Request], output_dir: Path
    ) -> None:
        print("converting the image classifier", flush=True)
        path = output_dir / GRAPH_FILE
        argv = [self.program, "export", str(self.root), "--format", "onnx", "--output", str(path)]
        export_result = subprocess.run(
            argv, cwd=self.folder, capture_output=True, text=True, check=False
        )
        if export_result.returncode:
            raise OptimizationError(
                f"cannot export the model: {' '.join(export_result.stderr.split())}"
            )

        network = OnnxClassifier(path)
        (local_socket, server_socket) = socket.socketpair()
        threading.Thread(
            target=network.answer, args=(local_socket, self.record_input), daemon=True
        ).start()
        with server_socket:
            self.servers.append(self.serve(["--network-on-stdin"], server_socket))
        if not calibration:
            return

        print(f"quantising it with {len(calibration)} requests", flush=True)
        self.calibration_inputs = feeds = list[Any]()
        with self.open_invoker(True) as invoke:
            for request in calibration:
                invoke([request])

        self.calibration_inputs, graph = None, onnx.load(str(path))
        quantized_graph = quantize(graph, feeds)
        onnx.helper.set_model_props(
            quantized_graph, {it.key: it.value for it in graph.metadata_props}
        )
        onnx.save(quantized_graph, str(path))
        network.session = graphs.create_session(path)
