"""Answers requests with the functions of a user's `inference.py`, as SageMaker does.

Where model_fn, input_fn, predict_fn or output_fn is missing, `defaults` has one.
"""

from __future__ import annotations

import itertools
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from . import defaults, graphs, optimized, pipelines, script, tables
from .formats import CSV, JSON, Answer, Refused, plain, write_json
from .hub.forms import OPENAI, Forms

ATTRIBUTES = "X-Amzn-SageMaker-Custom-Attributes"
# The requests that are joined, unless the deployment says otherwise.
BATCH = 256
# So many of the first batches are compared with the answers to single requests.
CHECKS = 8
# What rounding may change, also on a GPU, as a share of the largest number of an answer.
ROUNDING = 0.005

# The content type, the accepted types and the attributes of a request. `reply` is what a function
# has said about the answer.
Head = dict[str, Any]


class Handler:
    def __init__(self, root: Path) -> None:
        image = os.environ.get("COHORT_IMAGE", "")
        # The files of the hub are a stranger's, so none of them is a script.
        is_published = image == pipelines.IMAGE
        path = None if is_published else script.find(root, os.environ, is_strict=bool(image))
        folder = script.model_folder(root, path)
        os.chdir(folder)
        if path:
            print(f"cluster: using the script {path}", file=sys.stderr)
        module = path and script.run(root / path, folder)
        is_own = any(hasattr(module, name) for name in script.FUNCTIONS[1:])
        is_named = bool(os.environ.get("SAGEMAKER_PROGRAM"))
        given = defaults.HuggingFace() if is_published else defaults.of_model(folder)
        given = given or defaults.of_image(image, is_script_mode=is_own or is_named)
        self.is_own, self.context = is_own, script.Context(folder)
        context = self.context if given.is_torchserve else None

        def own(name: str, count: int) -> Any:
            function = getattr(module, name, None)
            return function and script.adapt(function, count, context)

        self.decode, self.encode = own("input_fn", 2), own("output_fn", 2)
        self.transform = own("transform_fn", 4)
        load, predict = own("model_fn", 1), own("predict_fn", 2)
        if context and (before := own("pre_model_fn", 1)):
            before(str(folder))
        self.model = model = load(str(folder)) if load else given.load(folder)
        self.is_binary_mutable = given.is_torchserve
        # A model can have kept the context of model_fn. A Response of Flask also goes through it.
        self.has_context = bool(self.encode or self.transform or (context and module))
        if pipelines.is_pipeline(model) and not (load and (predict or self.transform)):
            given = defaults.HuggingFace() if is_own else Forms(model)
            if not load and pipelines.is_own_image():
                pipelines.check_trained(model)
        self.embeds = isinstance(given, Forms) and given.embeds
        given.prepare(model, is_predicting=not predict and not self.transform)
        runners = optimized.attach(model, root)
        if context and (warm_up := own("model_warmup_fn", 2)):
            warm_up(str(folder), model)
        # These libraries answer each row by itself, so rows of several requests can be joined.
        is_known = type(model).__module__.split(".")[0] in ("sklearn", "xgboost")
        is_known |= isinstance(given, defaults.Boosting) and bool(given.ensemble)
        is_known |= graphs.is_batching(model) or given.answers_each_row
        declared = getattr(module, "max_batch_size", None)
        self.is_joining = not any(runner.mixes_rows for runner in runners)
        self.batch = batch_size(declared, is_own, is_known) if self.is_joining else 1
        self.checks = CHECKS if declared is None else 0
        self.given, self.layout = given, None
        # A script's own functions get the columns as the caller has sent them.
        is_reading = not (self.decode or self.transform)
        if is_reading:
            self.layout = given.layout(model)
        self.reads_header = is_reading and (given.reads_header or bool(self.layout))
        if self.layout and (predict or self.encode):
            self.layout = self.layout | {"answers": {"kind": "other"}}
        self.accept = os.environ.get("SAGEMAKER_DEFAULT_INVOCATIONS_ACCEPT") or given.accept(model)
        predict = predict or given.predict
        self.predict = predict
        if not self.decode:
            self.predict = lambda data, model: predict(given.convert(data, model), model)

    def answer(self, requests: list[tuple[Head, bytes]]) -> list[tuple[int, Any]]:
        """Pairs of a status and a body with its type. A body can be an iterator of bytes."""
        if any(head.get("is_layout") for head, _ in requests):
            others = [request for request in requests if not request[0].get("is_layout")]
            rest = iter(self.answer(others))
            return [self.describe() if it.get("is_layout") else next(rest) for it, _ in requests]
        for head, _ in requests:
            if head["accept"] in ("", "*/*"):
                head["accept"] = self.accept
            if not head["content_type"]:
                head["content_type"] = self.given.content_type
        guard = self.guard
        if self.transform:
            return [guard(self.answer_whole, *request) for request in requests]
        answers = [guard(self.read, *request) for request in requests]
        good = [number for number, (status, _) in enumerate(answers) if status == 200]
        inputs = [answers[number][1] for number in good]
        together = self.together(inputs) if len(good) > 1 and self.is_joining else None
        function = self.finish if together is None else self.write
        for number, data in zip(good, together or inputs):  # noqa: B905
            answers[number] = guard(function, requests[number][0], data)
        return answers

    def describe(self) -> tuple[int, Any]:
        """The answer to `GET /layout`."""
        if not self.layout:
            return 404, ("the model does not know the columns of its requests", "text/plain")
        return 200, (write_json(self.layout), JSON)

    def guard(self, function: Callable[[Head, Any], Any], head: Head, data: Any) -> tuple[int, Any]:
        """Calls a function for a request."""
        try:
            if not self.has_context:
                return 200, function(head, data)
            headers = {"Content-Type": head["content_type"], "Accept": head["accept"]}
            headers[ATTRIBUTES] = head.get("attributes")
            self.context.begin({name: value for name, value in headers.items() if value})
            result = function(head, data)
            own = self.context.answer_headers
            said = {
                "status": self.context.status,
                "content_type": own.get("content-type"),
                "attributes": own.get(ATTRIBUTES.lower()),
            }
            head.setdefault("reply", {}).update(pair for pair in said.items() if pair[1])
            return 200, result
        except Refused as refused:
            status, text = refused.args
        except Exception as error:  # noqa: BLE001
            status, text = self.given.failure, log(error)
            modules = [kind.__module__ for kind in type(error).__mro__]
            if any(name.startswith(("sagemaker_", "werkzeug.")) for name in modules):
                # The errors of AWS's toolkits say what to answer.
                code = getattr(error, "status_code", None) or getattr(error, "code", None)
                status = code or status
                if type(error).__name__ == "UnsupportedFormatError":
                    status = 415 if function in (self.read, self.answer_whole) else 406
        head.pop("reply", None)
        if head["content_type"] == OPENAI:
            said = {"message": text, "type": "invalid_request_error", "param": None, "code": None}
            return int(status), (write_json({"error": said}), JSON)
        return int(status), (text, "text/plain")

    def answer_whole(self, head: Head, body: bytes) -> Answer:
        content = self.content(head, body)
        result = self.transform(self.model, content, head["content_type"], head["accept"])
        return self.body_of(result, head)

    def read(self, head: Head, body: bytes) -> Any:
        if self.decode:
            return self.decode(self.content(head, body), head["content_type"])
        try:
            return self.given.decode(body, head["content_type"], self.model)
        finally:
            if headers := tables.take_headers():
                head.setdefault("reply", {}).update(headers)

    def finish(self, head: Head, data: Any) -> Answer:
        return self.write(head, self.predict(data, self.model))

    def write(self, head: Head, prediction: Any) -> Answer:
        if self.encode:
            return self.body_of(self.encode(prediction, head["accept"]), head)
        if self.is_own and isinstance(prediction, Iterator):
            return self.body_of(prediction, head)
        return self.given.encode(prediction, head["accept"], self.model)

    def content(self, head: Head, body: bytes) -> Any:
        """A request as the user's functions get it."""
        if head["content_type"] not in (JSON, CSV):
            return bytearray(body) if self.is_binary_mutable else body
        try:
            return Text(body, "utf-8")
        except UnicodeDecodeError as error:
            raise Refused(400, f"the body is not UTF-8: {error}") from None

    def body_of(self, result: Any, head: Head) -> Answer:
        """What output_fn or transform_fn has returned, as bytes or their parts, and a type."""
        body, kind = result if isinstance(result, tuple) else (result, head["accept"])
        if hasattr(body, "response"):
            # A Response of Flask.
            self.context.status = getattr(body, "status_code", None)
            attributes = dict(getattr(body, "headers", ())).get(ATTRIBUTES, "")
            self.context.set_response_header(0, ATTRIBUTES, attributes)
            kind = getattr(body, "mimetype", kind)
            if getattr(body, "is_streamed", False):
                body = iter(body.response)
            else:
                body = body.get_data() if hasattr(body, "get_data") else body.response
        if isinstance(body, Iterator):
            parts = self.parts_of(body, self.context.headers)
            # An error before the first part can still be the answer.
            return itertools.chain([next(parts, b"")], parts), str(kind or head["accept"])
        return as_bytes(body), str(kind or head["accept"])

    def parts_of(self, body: Iterator[Any], headers: dict[str, str]) -> Iterator[bytes]:
        for part in body:
            yield as_bytes(part, "\n")
            # Other requests of the batch have had the context meanwhile.
            self.context.headers = headers

    def together(self, parts: list[Any]) -> list[Any] | None:
        """The predictions for several requests at once, or None."""
        try:
            import numpy

            if isinstance(self.given, Forms):
                return self.given.together(parts)
            if len({(part.shape[1:], part.dtype) for part in parts}) != 1 or parts[0].ndim < 2:
                return None
            found = self.predict(numpy.concatenate(parts), self.model)
            ends = list(itertools.accumulate(map(len, parts)))
            is_array = isinstance(found, numpy.ndarray) or hasattr(found, "detach")
            if not is_array:
                self.is_joining = False
            if not is_array or len(found) != ends[-1]:
                return None
            answers = [found[end - len(parts[at]) : end] for at, end in enumerate(ends)]
            if self.checks:
                self.check(parts, answers)
            return answers if self.is_joining else None
        except Exception:  # noqa: BLE001
            # Each request alone shows which one is the cause.
            return None

    def check(self, parts: list[Any], answers: list[Any]) -> None:
        """Ends the joining if the first or the last request gets another answer alone."""
        # Equal requests, as those of a load test, hide most mixing.
        if self.checks < CHECKS and parts[0].tobytes() == parts[-1].tobytes():
            return
        # The model may write its next prediction to the same array.
        answers[:] = [it.clone() if hasattr(it, "detach") else it.copy() for it in answers]
        for at in (0, -1):
            alone = self.predict(parts[at].copy(), self.model)
            self.is_joining &= is_close(plain(answers[at]), plain(alone))
        self.checks -= 1
        if not self.is_joining:
            text = "the model answers otherwise in a batch, so requests are no longer joined"
            print(f"cluster: {text}", file=sys.stderr)


def is_close(one: Any, other: Any) -> bool:
    import numpy

    one, other = numpy.array(one), numpy.array(other)
    if one.shape != other.shape or one.dtype.kind != "f":
        return bool(numpy.array_equal(one, other))
    largest = abs(one[numpy.isfinite(one)]).max(initial=0)
    return bool(numpy.allclose(one, other, rtol=0, atol=ROUNDING * largest, equal_nan=True))


def batch_size(declared: int | None, is_own: bool, is_known: bool) -> int:
    """The most requests that are joined. `declared`: what the script allows.

    `is_own`: it has functions that could mix the rows of several callers.
    """
    asked = int(os.environ.get("COHORT_BATCH_MAX", "0"))
    if declared is not None:
        return min(int(declared), asked or int(declared))
    if not is_own:
        return asked or (BATCH if is_known else 1)
    if asked > 1:
        text = (
            "the script has functions of its own and no max_batch_size, so requests are not joined"
        )
        print(f"cluster: {text}", file=sys.stderr)
    return 1


def as_bytes(value: Any, end: str = "") -> bytes:
    """A body or one of its parts. `end` follows a value that is written as JSON."""
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    return (value if isinstance(value, str) else write_json(value) + end).encode()


def log(error: Exception) -> str:
    """Writes the traceback to the log, and returns it."""
    trace = error.__traceback__
    # Nobody wants to read about this package.
    ours = log.__code__.co_filename
    while trace and trace.tb_next and trace.tb_frame.f_code.co_filename == ours:
        trace = trace.tb_next
    text = "".join(traceback.format_exception(type(error), error, trace))
    print(text, file=sys.stderr, flush=True)
    return text


class Text(str):
    """Most of SageMaker's images pass JSON and CSV as str, but some as bytes.

    Scripts for those call `decode`.
    """

    def decode(self, *arguments: Any, **options: Any) -> str:
        return self.encode().decode(*arguments, **options)
