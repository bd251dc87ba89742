"""A model before and after its conversion. Both are asked as an endpoint would ask them."""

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

from ..serving import calls, graphs, optimized
from ..serving.handler import Handler
from ..serving.script import files_of
from . import Failure, first_line, observe
from .convert import Converted, as_lists, convert
from .data import Request
from .quantize import can_quantize, quantize

# A status, a body and its type.
Answer = tuple[int, bytes, str]
Ask = Callable[[list[Request]], list[Answer]]
NOTHING_TO_QUANTIZE = "found no convolution and no matrix product to quantise: leave out --int8"
LIBRARIES = "scikit-learn, XGBoost, PyTorch, TensorFlow or ONNX"


class Subject:
    # How many requests it takes at once.
    batch = 1

    def asking(self, is_optimized: bool) -> contextlib.AbstractContextManager[Ask]:
        raise NotImplementedError

    def convert(self, requests: list[Request], calibration: list[Request], to: Path) -> None:
        """Writes the graphs to a folder, and loads them from there. In int8 with `calibration`."""
        raise NotImplementedError

    def check_use(self) -> None:
        """After the answers were compared: whether the graphs have given them."""


class Program(Subject):
    """A model that Python functions serve."""

    def __init__(self, root: Path, accept: str, slack: float) -> None:
        self.handler, self.accept, self.slack = Handler(root), accept, slack
        self.batch = int(self.handler.batch)
        self.runners: list[optimized.Runner] = []

    def ask(self, requests: list[Request]) -> list[Answer]:
        heads: list[Any] = [
            {"content_type": it.content_type, "accept": self.accept} for it in requests
        ]
        bodies = [it.header * self.handler.reads_header + it.body for it in requests]
        given = list(zip(heads, bodies, strict=True))
        answers = []
        for head, (status, (body, kind)) in zip(heads, self.handler.answer(given), strict=True):
            said: Any = {"status": status, "content_type": kind, **head.get("reply", {})}
            if not isinstance(body, (str, bytes)):
                body = b"".join(it.encode() if isinstance(it, str) else it for it in body)
            body = body.encode(errors="replace") if isinstance(body, str) else body
            answers.append((said["status"], body, said["content_type"]))
        return answers

    @contextlib.contextmanager
    def asking(self, is_optimized: bool) -> Iterator[Ask]:
        with contextlib.ExitStack() as stack:
            for runner in self.runners if is_optimized else ():
                stack.callback(runner.attach())
                if runner.mixes_rows:
                    stack.callback(setattr, self.handler, "is_joining", self.handler.is_joining)
                    self.handler.is_joining = False
            yield self.ask

    def watch(self, methods: list[observe.Method], requests: list[Request]) -> list[observe.Method]:
        """The methods that these requests call."""
        methods = [dataclasses.replace(method, calls=[]) for method in methods]
        with observe.watching(methods):
            for request in requests:
                self.ask([request])
        return [method for method in methods if method.calls]

    def convert(self, requests: list[Request], calibration: list[Request], to: Path) -> None:
        model, done, problems = self.handler.model, list[Converted](), list[str]()
        methods = observe.find(model, [])
        while methods:
            watched, methods = self.watch(methods, requests), []
            for method in watched:
                print(f"converting {method}", flush=True)
                try:
                    done.append(convert(method))
                except Failure as failure:
                    print(failure)
                    problems.append(str(failure))
                    known = [(it.place, it.name) for it in methods]
                    steps = observe.steps_of(method)
                    methods += [it for it in steps if (it.place, it.name) not in known]
        if not done:
            unknown = f"found a {type(model).__name__}, expected calls of a model of {LIBRARIES}"
            raise Failure(problems[-1] if problems else unknown)
        if calibration:
            self.quantize([one for one in done if can_quantize(one.graph)], calibration)
        for number, one in enumerate(done):
            one.part.file = "model.onnx" if len(done) == 1 else f"model-{number + 1}.onnx"
            onnx.save(one.graph, str(to / one.part.file))
            if self.slack and all(it.dtype.startswith("float") for it in one.part.inputs):
                self.try_check(one, to)
        parts = [dataclasses.asdict(one.part) for one in done]
        document = {"format": optimized.FORMAT, "parts": parts, "files": self.digests(to.parent)}
        (to / optimized.PARTS).write_text(json.dumps(document))
        self.runners = optimized.runners(model, to)

    def try_check(self, one: Converted, to: Path) -> None:
        """Replicas make this check only if the right model passes it."""
        one.part.slack = self.slack
        try:
            optimized.check(optimized.Runner(one.part, one.method.model, to / one.part.file))
        except Exception as error:  # noqa: BLE001
            print(f"replicas will not try {one.method} with random numbers: {first_line(error)}")
            one.part.slack = 0

    def digests(self, root: Path) -> dict[str, str | None]:
        """Of the files that the graphs stand for. A compiled model gets its script later."""

        def is_code(path: Path) -> bool:
            return "code" in path.parts or path.suffix == ".py" or path.name == "requirements.txt"

        files = [path for path in files_of(root) if not (self.slack and is_code(path))]
        return {str(path): optimized.digest(root / path) for path in files}

    def quantize(self, parts: list[Converted], calibration: list[Request]) -> None:
        if not parts:
            raise Failure(NOTHING_TO_QUANTIZE)
        for one in parts:
            print(f"quantising {one.method} with {len(calibration)} requests", flush=True)
            runner = optimized.Runner(one.part, one.method.model, one.graph.SerializeToString())
            feeds = []
            for method in self.watch([one.method], calibration):
                for call in method.calls:
                    with contextlib.suppress(calls.Unusual):
                        _, arrays = runner.read(method.model, call.arguments, call.options)
                        feeds.append(runner.feed(arrays))
            one.graph = quantize(one.graph, feeds)

    def check_use(self) -> None:
        for runner in self.runners:
            name = f"{type(runner.model).__name__}.{runner.part.method}"
            if runner.passed_on > runner.answered:
                raise Failure(f"the graph of {name} cannot answer most calls; the log says why")
            if runner.passed_on:
                print(f"the original {name} has answered {runner.passed_on} calls")


class Bare(Program):
    """The same without data and without a script: its methods get random numbers of some shapes."""

    def __init__(self, root: Path, shapes: list[list[int]], slack: float) -> None:
        super().__init__(root, "", slack)
        self.batch, self.shapes, model = 1, shapes, self.handler.model
        self.methods = observe.find(model, [])
        if not self.methods:
            raise Failure(f"found a {type(model).__name__}, expected a model of {LIBRARIES}")

    @staticmethod
    def requests(count: int) -> list[Request]:
        return [Request(f"random input {at + 1}", str(at).encode(), "") for at in range(count)]

    def ask(self, requests: list[Request]) -> list[Answer]:
        [request], results = requests, list[Any]()
        random = numpy.random.default_rng(int(request.body))
        arrays = [random.standard_normal(shape, numpy.float32) for shape in self.shapes]
        model, library = self.methods[0].model, self.methods[0].library
        try:
            if library in ("sklearn", "xgboost"):
                width = model.num_features() if library == "xgboost" else 0
                shape = [1, width or getattr(model, "n_features_in_", math.prod(self.shapes[0]))]
                # Trees have thresholds of all sizes.
                arrays = [random.standard_normal(shape) * 10 ** random.uniform(-1, 3, shape)]
            calls.take_apart(self.call(model, library, arrays), results)
        except Exception as error:  # noqa: BLE001
            return [(500, f"{type(error).__name__}: {error}".encode(), "text/plain")]
        answer = as_lists(list(map(calls.plain, results)))
        return [(200, json.dumps(answer).encode(), "application/json")]

    def call(self, model: Any, library: str, arrays: list[Any]) -> Any:
        whole = self.handler.model
        if isinstance(whole, graphs.Graph):
            return whole.predict(dict(zip(whole.inputs, arrays, strict=True)))
        if library == "torch":
            import torch

            device = next((weight.device for weight in model.parameters()), "cpu")
            with torch.no_grad():
                return model(*(torch.from_numpy(array).to(device) for array in arrays))
        if library == "sklearn":
            names = [name for name in ("predict", "predict_proba") if hasattr(model, name)]
            return [getattr(model, name)(arrays[0]) for name in names or ["transform"]]
        return self.handler.given.predict(arrays[0], whole)
