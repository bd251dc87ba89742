"""Wraps a model so that its original and converted forms are invoked as an endpoint would."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import math
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import numpy
import onnx

from ..algorithms import ALGORITHM_FILE
from ..serving import calls, graphs, optimized
from ..serving.handler import Handler
from ..serving.script import list_files
from . import OptimizationError, first_line, observe
from .convert import ConvertedMethod, as_lists, convert
from .data import Request
from .quantize import can_quantize, quantize

# The status, body and content type.
Response = tuple[int, bytes, str]
InvokeFn = Callable[[list[Request]], list[Response]]
NOTHING_TO_QUANTIZE = "found no convolution or matrix multiplication to quantise: remove --int8"
SUPPORTED_LIBRARIES = "scikit-learn, XGBoost, PyTorch, TensorFlow or ONNX"


class OptimizationTarget:
    # The maximum number of requests in a batch.
    batch = 1

    def open_invoker(self, is_optimized: bool) -> contextlib.AbstractContextManager[InvokeFn]:
        raise NotImplementedError

    def convert(
        self, requests: list[Request], calibration: list[Request], output_dir: Path
    ) -> None:
        """Writes the ONNX graphs to a folder and loads them. Quantises to int8 if given `calibration`."""
        raise NotImplementedError

    def check_use(self) -> None:
        """Checks that the compared responses came from the graphs and not from the original model."""


def check_convertible(root: Path, model: object) -> None:
    """Rejects the models of Cohort's Python algorithms that hold nothing to convert, before any request is sent."""
    marker = root / ALGORITHM_FILE
    if not marker.exists() or observe.find_methods(model, []):
        return

    with contextlib.suppress(ValueError, KeyError, TypeError):
        algorithm = json.loads(marker.read_text())["cohort_module"]
        origin = {"automl": "`cluster train`", "flow": "a flow"}.get(algorithm, f"`{algorithm}`")
        raise OptimizationError(
            f"it is a model of {origin}, which cannot be converted to ONNX: deploy it as it is"
        )


class HandlerModel(OptimizationTarget):
    """A model served by Python handler functions."""

    def __init__(self, root: Path, accept: str, check_tolerance: float) -> None:
        self.handler = Handler(root)
        check_convertible(root, self.handler.model)
        self.accept = accept
        # The tolerance of the replicas' random-input check. It is nonzero only for a compiled model archive.
        self.slack = check_tolerance
        self.batch = int(self.handler.batch)
        self.runners: list[optimized.GraphRunner] = []

    def ask(self, requests: list[Request]) -> list[Response]:
        request_headers: list[Any] = [
            {"content_type": it.content_type, "accept": self.accept} for it in requests
        ]
        bodies = [it.header * self.handler.reads_header + it.body for it in requests]
        handler_requests = list(zip(request_headers, bodies, strict=True))

        responses = []
        for headers, (status, (body, content_type)) in zip(
            request_headers, self.handler.answer(handler_requests), strict=True
        ):
            reply: Any = {
                "status": status,
                "content_type": content_type,
                **headers.get("reply", {}),
            }
            if not isinstance(body, (str, bytes)):
                body = b"".join(it.encode() if isinstance(it, str) else it for it in body)
            body = body.encode(errors="replace") if isinstance(body, str) else body
            responses.append((reply["status"], body, reply["content_type"]))
        return responses

    @contextlib.contextmanager
    def open_invoker(self, is_optimized: bool) -> Iterator[InvokeFn]:
        with contextlib.ExitStack() as stack:
            for runner in self.runners if is_optimized else ():
                stack.callback(runner.attach())
                if runner.mixes_rows:
                    stack.callback(setattr, self.handler, "is_joining", self.handler.is_joining)
                    self.handler.is_joining = False
            yield self.ask

    def watch(
        self, methods: list[observe.ModelMethod], requests: list[Request]
    ) -> list[observe.ModelMethod]:
        """Runs the requests and returns the methods that they called."""
        methods = [dataclasses.replace(method, calls=[]) for method in methods]
        with observe.record_calls(methods):
            for request in requests:
                self.ask([request])
        return [method for method in methods if method.calls]

    def convert(
        self, requests: list[Request], calibration: list[Request], output_dir: Path
    ) -> None:
        model = self.handler.model
        conversions = list[ConvertedMethod]()
        problems = list[str]()
        methods = observe.find_methods(model, [])
        while methods:
            called_methods = self.watch(methods, requests)
            methods = []
            for method in called_methods:
                print(f"converting {method}", flush=True)
                try:
                    conversions.append(convert(method))
                except OptimizationError as failure:
                    print(failure)
                    problems.append(str(failure))
                    queued_methods = [(it.place, it.name) for it in methods]
                    steps = observe.find_step_methods(method)
                    methods += [it for it in steps if (it.place, it.name) not in queued_methods]

        if not conversions:
            no_model_message = f"found a {type(model).__name__}, expected calls to a model from {SUPPORTED_LIBRARIES}"
            raise OptimizationError(problems[-1] if problems else no_model_message)

        if calibration:
            self.quantize(
                [conversion for conversion in conversions if can_quantize(conversion.graph)],
                calibration,
            )

        for number, conversion in enumerate(conversions):
            conversion.part.file = (
                "model.onnx" if len(conversions) == 1 else f"model-{number + 1}.onnx"
            )
            onnx.save(conversion.graph, str(output_dir / conversion.part.file))
            if self.slack and all(it.dtype.startswith("float") for it in conversion.part.inputs):
                self.enable_replica_check(conversion, output_dir)

        parts = [dataclasses.asdict(conversion.part) for conversion in conversions]
        document = {
            "format": optimized.FORMAT_VERSION,
            "parts": parts,
            "files": self.digests(output_dir.parent),
        }
        (output_dir / optimized.PARTS_FILE).write_text(json.dumps(document))
        self.runners = optimized.load_runners(model, output_dir)

    def enable_replica_check(self, conversion: ConvertedMethod, output_dir: Path) -> None:
        """Enables the random-input check on replicas, but only if the correct model passes it."""
        conversion.part.slack = self.slack
        try:
            optimized.check(
                optimized.GraphRunner(
                    conversion.part, conversion.method.model, output_dir / conversion.part.file
                )
            )
        except Exception as error:  # noqa: BLE001
            print(
                f"replicas will not check {conversion.method} with random inputs: {first_line(error)}"
            )
            conversion.part.slack = 0

    def digests(self, root: Path) -> dict[str, str | None]:
        """Returns the digests of the files from which the graphs were converted.

        A compiled model gets its script later, so its code is excluded.
        """

        def is_code(path: Path) -> bool:
            return "code" in path.parts or path.suffix == ".py" or path.name == "requirements.txt"

        files = [path for path in list_files(root) if not (self.slack and is_code(path))]
        return {str(path): optimized.file_sha256(root / path) for path in files}

    def quantize(self, parts: list[ConvertedMethod], calibration: list[Request]) -> None:
        if not parts:
            raise OptimizationError(NOTHING_TO_QUANTIZE)
        for conversion in parts:
            print(f"quantising {conversion.method} with {len(calibration)} requests", flush=True)
            runner = optimized.GraphRunner(
                conversion.part, conversion.method.model, conversion.graph.SerializeToString()
            )
            feeds = []
            for method in self.watch([conversion.method], calibration):
                for call in method.calls:
                    with contextlib.suppress(calls.UnsupportedCallError):
                        _, arrays = runner.read(method.model, call.arguments, call.options)
                        feeds.append(runner.feed(arrays))
            conversion.graph = quantize(conversion.graph, feeds)

    def check_use(self) -> None:
        for runner in self.runners:
            name = f"{type(runner.model).__name__}.{runner.part.method}"
            # `passed_on` counts the calls that fell back to the original model.
            if runner.passed_on > runner.answered:
                raise OptimizationError(
                    f"the graph of {name} cannot handle most calls; see the log for details"
                )
            if runner.passed_on:
                print(f"the original {name} handled {runner.passed_on} calls")


class RandomInputModel(HandlerModel):
    """A model without sample data or a script, invoked with random inputs of the given shapes."""

    def __init__(self, root: Path, shapes: list[list[int]], check_tolerance: float) -> None:
        super().__init__(root, "", check_tolerance)
        self.batch, self.shapes, model = 1, shapes, self.handler.model
        self.methods = observe.find_methods(model, [])
        if not self.methods:
            raise OptimizationError(
                f"found a {type(model).__name__}, expected a model from {SUPPORTED_LIBRARIES}"
            )

    @staticmethod
    def requests(count: int) -> list[Request]:
        return [
            Request(f"random input {index + 1}", str(index).encode(), "") for index in range(count)
        ]

    def ask(self, requests: list[Request]) -> list[Response]:
        [request], results = requests, list[Any]()
        rng = numpy.random.default_rng(int(request.body))
        arrays = [rng.standard_normal(shape, numpy.float32) for shape in self.shapes]
        model = self.methods[0].model
        library = self.methods[0].library
        try:
            if library in ("sklearn", "xgboost"):
                width = model.num_features() if library == "xgboost" else 0
                shape = [1, width or getattr(model, "n_features_in_", math.prod(self.shapes[0]))]
                # Vary the magnitude, because tree thresholds can have any scale.
                arrays = [rng.standard_normal(shape) * 10 ** rng.uniform(-1, 3, shape)]
            calls.take_apart(self.call(model, library, arrays), results)
        except Exception as error:  # noqa: BLE001
            return [(500, f"{type(error).__name__}: {error}".encode(), "text/plain")]

        response = as_lists(list(map(calls.plain, results)))
        return [(200, json.dumps(response).encode(), "application/json")]

    def call(self, model: Any, library: str, arrays: list[Any]) -> Any:
        loaded_model = self.handler.model
        if isinstance(loaded_model, graphs.Graph):
            return loaded_model.predict(dict(zip(loaded_model.inputs, arrays, strict=True)))
        if library == "torch":
            import torch

            device = next((weight.device for weight in model.parameters()), "cpu")
            with torch.no_grad():
                return model(*(torch.from_numpy(array).to(device) for array in arrays))

        if library == "sklearn":
            names = [name for name in ("predict", "predict_proba") if hasattr(model, name)]
            return [getattr(model, name)(arrays[0]) for name in names or ["transform"]]
        return self.handler.default_handlers.predict(arrays[0], loaded_model)
