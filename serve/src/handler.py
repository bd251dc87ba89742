"""Answers requests with a model. Cohort starts this script with the model's packages; `handlers.rs` sends the requests.

The functions model_fn, input_fn, predict_fn, output_fn and transform_fn of the user's `inference.py` are used as
SageMaker does. Where one is missing, `python/cohort/serving` has a default.

A message is the length of its head (4 bytes, little endian), the head as JSON, and the bodies. The first message to this
script has the sources of that package. Its own first message says how many requests it takes at once.
"""

import importlib.util
import json
import os
import pathlib
import socket
import struct
import sys
import traceback

__file__ = "<string>"
# Another project has the name `cohort`.
PACKAGE = "_cohort"
ATTRIBUTES = "X-Amzn-SageMaker-Custom-Attributes"


class Sources(dict):
    """Imports modules from their sources, by their paths in the package."""

    def path(self, name):
        stem = name.replace(PACKAGE, ".", 1).replace(".", "/").lstrip("/")
        return next((path for path in (f"{stem}.py", f"{stem}/__init__.py".lstrip("/")) if path in self), None)

    def find_spec(self, name, *_):
        path = name.partition(".")[0] == PACKAGE and self.path(name)
        return importlib.util.spec_from_loader(name, self, is_package=path.endswith("__init__.py")) if path else None

    def create_module(self, spec):
        return None

    def exec_module(self, module):
        exec(compile(self[self.path(module.__name__)], __file__, "exec"), vars(module))


def receive(stream):
    length = stream.read(4)
    return json.loads(stream.read(struct.unpack("<I", length)[0])) if length else None


stream = socket.socket(fileno=int(os.environ.pop("COHORT_SOCKET"))).makefile("rwb")
sys.meta_path.append(Sources(receive(stream)))

from _cohort.serving import defaults, pipelines, script
from _cohort.serving.formats import CSV, JSON, Refused, write_json


class Handler:
    def __init__(self, root):
        image = os.environ.get("COHORT_IMAGE", "")
        path = script.find(root, os.environ, is_strict=bool(image))
        folder = script.model_folder(root, path)
        os.chdir(folder)
        if path:
            print(f"cluster: using the script {path}", file=sys.stderr)
        module = path and script.run(root / path, folder)
        is_own = any(hasattr(module, name) for name in script.FUNCTIONS[1:])
        given = defaults.of_image(image, is_script_mode=is_own or bool(os.environ.get("SAGEMAKER_PROGRAM")))
        self.context = script.Context(folder)
        context = self.context if given.is_torchserve else None
        own = lambda name, count: getattr(module, name, None) and script.adapt(getattr(module, name), count, context)
        self.decode, predict, self.encode = own("input_fn", 2), own("predict_fn", 2), own("output_fn", 2)
        self.transform, load = own("transform_fn", 4), own("model_fn", 1)
        if context and (before := own("pre_model_fn", 1)):
            before(str(folder))
        self.model = model = load(str(folder)) if load else given.load(folder)
        self.is_binary_mutable = given.is_torchserve
        if pipelines.is_pipeline(model) and not (load and (predict or self.transform)):
            given = defaults.HuggingFace()
        given.prepare(model, is_predicting=not predict and not self.transform)
        if context and (warm_up := own("model_warmup_fn", 2)):
            warm_up(str(folder), model)
        # These libraries answer each row by itself, so rows of several requests can be predicted together.
        is_known = type(model).__module__.split(".")[0] in ("sklearn", "xgboost") or isinstance(given, defaults.Boosting) and given.ensemble
        self.batch = getattr(module, "max_batch_size", 256 if is_known and not is_own else 1)
        self.given, self.accept = given, os.environ.get("SAGEMAKER_DEFAULT_INVOCATIONS_ACCEPT") or given.accept(model)
        predict = predict or given.predict
        self.predict = predict if self.decode else lambda data, model: predict(given.convert(data, model), model)

    def answer(self, requests):
        """Pairs of a status and a body with its type."""
        for head, _ in requests:
            head["accept"] = self.accept if head["accept"] in ("", "*/*") else head["accept"]
            head["content_type"] = head["content_type"] or self.given.content_type
        if self.transform:
            return [self.guard(self.answer_whole, *request) for request in requests]
        answers = [self.guard(self.read, *request) for request in requests]
        good = [number for number, (status, _) in enumerate(answers) if status == 200]
        together = self.together([answers[number][1] for number in good]) if len(good) > 1 else None
        for place, number in enumerate(good):
            head = requests[number][0]
            if together is None:
                answers[number] = self.guard(self.finish, head, answers[number][1])
            else:
                answers[number] = self.guard(self.write, head, together[place])
        return answers

    def guard(self, function, head, data):
        """Calls a function for a request. What it says about the answer goes to `head["reply"]`."""
        headers = {"Content-Type": head["content_type"], "Accept": head["accept"], ATTRIBUTES: head.get("attributes")}
        self.context.begin({name: value for name, value in headers.items() if value})
        reply = head.setdefault("reply", {})
        try:
            result = function(head, data)
            said = self.context.answer_headers
            said = {"status": self.context.status, "content_type": said.get("content-type"), "attributes": said.get(ATTRIBUTES.lower())}
            reply.update((name, value) for name, value in said.items() if value)
            return 200, result
        except Refused as refused:
            reply.clear()
            status, text = refused.args
            return status, (text, "text/plain")
        except Exception as error:
            reply.clear()
            trace = error.__traceback__
            while trace.tb_next and trace.tb_frame.f_code.co_filename == __file__:
                # Nobody wants to read about this script.
                trace = trace.tb_next
            text = "".join(traceback.format_exception(type(error), error, trace))
            print(text, file=sys.stderr, flush=True)
            status = self.given.failure
            if any(kind.__module__.startswith(("sagemaker_", "werkzeug.")) for kind in type(error).__mro__):
                # The errors of AWS's toolkits say what to answer.
                status = getattr(error, "status_code", None) or getattr(error, "code", None) or status
                if type(error).__name__ == "UnsupportedFormatError":
                    status = 415 if function in (self.read, self.answer_whole) else 406
            return int(status), (text, "text/plain")

    def answer_whole(self, head, body):
        return self.body_of(self.transform(self.model, self.content(head, body), head["content_type"], head["accept"]), head)

    def read(self, head, body):
        if self.decode:
            return self.decode(self.content(head, body), head["content_type"])
        return self.given.decode(body, head["content_type"], self.model)

    def finish(self, head, data):
        return self.write(head, self.predict(data, self.model))

    def write(self, head, prediction):
        if self.encode:
            return self.body_of(self.encode(prediction, head["accept"]), head)
        return self.given.encode(prediction, head["accept"], self.model)

    def content(self, head, body):
        """A request as the user's functions get it."""
        if head["content_type"] not in (JSON, CSV):
            return bytearray(body) if self.is_binary_mutable else body
        try:
            return Text(body, "utf-8")
        except UnicodeDecodeError as error:
            raise Refused(400, f"the body is not UTF-8: {error}") from None

    def body_of(self, result, head):
        """What output_fn or transform_fn has returned, as bytes and a type."""
        body, kind = result if isinstance(result, tuple) else (result, head["accept"])
        if hasattr(body, "response"):
            # A Response of Flask.
            self.context.status = getattr(body, "status_code", None)
            self.context.set_response_header(0, ATTRIBUTES, dict(getattr(body, "headers", ())).get(ATTRIBUTES, ""))
            body, kind = body.get_data() if hasattr(body, "get_data") else body.response, getattr(body, "mimetype", kind)
        if isinstance(body, str):
            body = body.encode()
        elif not isinstance(body, (bytes, bytearray, memoryview)):
            body = write_json(body).encode()
        return bytes(body), str(kind or head["accept"])

    def together(self, parts):
        """The predictions for several requests at once, or None."""
        try:
            import numpy

            if len({(part.shape[1:], part.dtype) for part in parts}) != 1 or parts[0].ndim < 2:
                return None
            found = self.predict(numpy.concatenate(parts), self.model)
            ends = numpy.cumsum([len(part) for part in parts])
            is_whole = isinstance(found, numpy.ndarray) and len(found) == ends[-1]
            return numpy.split(found, ends[:-1]) if is_whole else None
        except Exception:
            # Each request alone shows which one is the cause.
            return None


class Text(str):
    """Most of SageMaker's images pass JSON and CSV as str, but some as bytes. Scripts for those call `decode`."""

    def decode(self, *arguments, **options):
        return self.encode().decode(*arguments, **options)


def send(stream, head, bodies=()):
    head = json.dumps(head).encode()
    stream.write(struct.pack("<I", len(head)) + head + b"".join(bodies))
    stream.flush()


def main():
    try:
        handler = Handler(pathlib.Path.cwd())
    except script.Unusable as error:
        print(*filter(None, [error.__cause__, f"cluster: {error}"]), sep="\n", file=sys.stderr)
        send(stream, {"error": str(error)})
        sys.exit(1)
    except BaseException as error:
        traceback.print_exc()
        text = "".join(traceback.format_exception_only(type(error), error)).strip()
        if isinstance(error, ModuleNotFoundError):
            text += f" in {sys.executable}; add its package to the requirements"
        files = [frame.filename for frame in traceback.extract_tb(error.__traceback__) if frame.filename.startswith(os.getcwd())]
        send(stream, {"error": text + (f" (in {os.path.relpath(files[-1])})" if files else "")})
        sys.exit(1)
    send(stream, {"batch": int(handler.batch)})
    while heads := receive(stream):
        requests = [(head, stream.read(head["bytes"])) for head in heads]
        replies, bodies = [], []
        for head, (status, (body, kind)) in zip(heads, handler.answer(requests)):
            body = body.encode(errors="replace") if isinstance(body, str) else body
            replies.append({"status": status, "content_type": kind, **head["reply"], "bytes": len(body)})
            bodies.append(body)
        send(stream, replies, bodies)


main()
