"""Serves requests with the functions in a user's `inference.py`, as SageMaker does.

`defaults` supplies model_fn, input_fn, predict_fn or output_fn if the script omits it.
"""

from __future__ import annotations

import functools
import itertools
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from . import boosters, defaults, graphs, models, optimized, pipelines, script, tables
from .formats import CSV, JSON, EncodedResponse, RequestError, plain, write_json
from .hub.forms import OPENAI_EMBEDDINGS_TYPE, HubHandlers
from .tfs.repository import ModelFolders, ModelRepository, find_versions
from .tfs.server import TensorFlowServing

CUSTOM_ATTRIBUTES_HEADER = "X-Amzn-SageMaker-Custom-Attributes"
# The maximum number of requests per batch, unless the deployment overrides it.
DEFAULT_BATCH_SIZE = 256
# This many initial batches are compared with unbatched predictions.
BATCH_CHECK_COUNT = 8
# The allowed rounding error, including on a GPU, relative to a prediction's largest value.
ROUNDING_TOLERANCE = 0.005

# A request's content type, accepted types and custom attributes. `reply` holds the response metadata that a handler
# function has set.
RequestMetadata = dict[str, Any]


class Handler:
    def __init__(self, root: Path, owns_process: bool = False) -> None:
        """Loads the model in `root`. `owns_process` says that the process does nothing but serve it."""
        image = os.environ.get("COHORT_IMAGE", "")
        # Files from the Hugging Face hub are untrusted, so none of them is run as a script.
        is_hub_model = image == pipelines.COHORT_IMAGE_NAME
        path = None if is_hub_model else script.find(root, os.environ)
        folder = script.model_folder(root, path)
        os.chdir(folder)
        if path:
            print(f"cluster: using the script {path}", file=sys.stderr)
        files = [] if is_hub_model else script.list_files(folder)
        is_tensorflow_image = image.startswith("tensorflow-")
        is_tensorflow = is_tensorflow_image or any(it.name == graphs.SAVED_MODEL for it in files)
        module = script.run(root / path, folder, is_tensorflow) if path else None
        tfs_module = module if is_tensorflow and script.has_tfs_functions(module) else None

        # Skip the first entry, model_fn, which does not handle requests.
        has_custom_functions = any(hasattr(module, name) for name in script.HANDLER_FUNCTIONS[1:])
        has_entry_point = bool(os.environ.get("SAGEMAKER_PROGRAM"))
        default_handlers = (
            defaults.HuggingFaceHandlers() if is_hub_model else defaults.handlers_for_model(folder)
        )
        if owns_process and not module and serves_boosters(default_handlers, image, folder, files):
            boosters.import_without_estimators()
        default_handlers = default_handlers or defaults.handlers_for_image(
            image, is_script_mode=has_custom_functions or has_entry_point
        )
        self.has_custom_functions = has_custom_functions
        self.context = script.TorchServeContext(folder)
        context = self.context if default_handlers.is_torchserve else None

        def script_function(name: str, argument_count: int) -> Any:
            function = getattr(module, name, None)
            return function and script.bind_context(function, argument_count, context)

        self.decode = script_function("input_fn", 2)
        self.encode = script_function("output_fn", 2)
        self.transform = script_function("transform_fn", 4)
        load = script_function("model_fn", 1)
        predict = script_function("predict_fn", 2)
        if context and (pre_model_hook := script_function("pre_model_fn", 1)):
            pre_model_hook(str(folder))

        # AWS's TensorFlow image loads only SavedModels, whatever else the archive has.
        prefers_saved_model = bool(tfs_module) or (is_tensorflow_image and not has_custom_functions)
        versions = {} if load else find_saved_models(folder, files, prefers_saved_model)
        repository = ModelRepository(folder, versions) if versions else None
        if repository:
            model = repository.default_model
        else:
            model = load(str(folder)) if load else default_handlers.load(folder)
        self.model = model

        self.passes_bytearray = default_handlers.is_torchserve
        # A model may have stored the context from model_fn. A Flask Response also passes its status through the
        # context.
        self.has_context = bool(self.encode or self.transform or (context and module))
        if pipelines.is_pipeline(model) and not (load and (predict or self.transform)):
            default_handlers = (
                defaults.HuggingFaceHandlers() if has_custom_functions else HubHandlers(model)
            )
            if not load and pipelines.is_cohort_image():
                pipelines.check_trained(model)
        self.embeds = isinstance(default_handlers, HubHandlers) and default_handlers.embeds

        default_handlers.prepare(model, is_predicting=not predict and not self.transform)
        runners = optimized.attach(model, root)
        if context and (warm_up := script_function("model_warmup_fn", 2)):
            warm_up(str(folder), model)

        # These libraries predict each row independently, so requests can be batched.
        has_independent_rows = type(model).__module__.split(".")[0] in ("sklearn", "xgboost")
        has_independent_rows |= isinstance(default_handlers, defaults.XGBoostHandlers) and bool(
            default_handlers.ensemble
        )
        has_independent_rows |= graphs.supports_batching(model) or default_handlers.answers_each_row
        declared_batch_size = getattr(module, "max_batch_size", None)
        # Whether several requests may be joined into one batch.
        self.is_joining = not any(runner.mixes_rows for runner in runners)
        self.batch = (
            choose_batch_size(declared_batch_size, has_custom_functions, has_independent_rows)
            if self.is_joining
            else 1
        )
        self.remaining_checks = BATCH_CHECK_COUNT if declared_batch_size is None else 0

        self.tfs = None
        # Whether TensorFlow Serving's requests can be passed to the model as they are.
        self.has_plain_graph = isinstance(model, graphs.Graph) and not has_custom_functions
        if is_tensorflow_image or isinstance(model, graphs.SavedModel):
            encode_bare = functools.partial(default_handlers.encode, model=model)
            self.tfs = TensorFlowServing(
                repository or ModelRepository(folder, {}, model),
                tfs_module,
                None if is_tensorflow_image else encode_bare,
            )
        if tfs_module:
            if not (self.tfs and self.has_plain_graph):
                raise script.Unusable(
                    f"the functions of {path} need a SavedModel, found a {type(model).__name__}"
                )
            self.batch = 1

        self.default_handlers = default_handlers
        self.layout = None
        # A script's own functions receive the columns exactly as the client sent them.
        uses_default_decoder = not (self.decode or self.transform)
        if uses_default_decoder:
            self.layout = default_handlers.layout(model)
        self.reads_header = uses_default_decoder and (
            default_handlers.reads_header or bool(self.layout)
        )
        if self.layout and (predict or self.encode):
            self.layout = self.layout | {"answers": {"kind": "other"}}

        self.accept = os.environ.get(
            "SAGEMAKER_DEFAULT_INVOCATIONS_ACCEPT"
        ) or default_handlers.accept(model)
        predict = predict or default_handlers.predict
        self.predict = predict
        if not self.decode:
            self.predict = lambda data, model: predict(default_handlers.convert(data, model), model)

    def answer(self, requests: list[tuple[RequestMetadata, bytes]]) -> list[tuple[int, Any]]:
        """Returns (status, (body, content type)) for each request. A body can be an iterator of bytes."""
        if any(metadata.get("is_layout") for metadata, _ in requests):
            invocations = [request for request in requests if not request[0].get("is_layout")]
            invocation_responses = iter(self.answer(invocations))
            return [
                self.describe() if it.get("is_layout") else next(invocation_responses)
                for it, _ in requests
            ]

        for metadata, _ in requests:
            if metadata["accept"] in ("", "*/*"):
                metadata["accept"] = self.accept
            if not metadata["content_type"]:
                metadata["content_type"] = self.default_handlers.content_type

        if not (self.tfs and self.has_plain_graph):
            return self.answer_with_functions(requests)

        is_for_tfs = [self.tfs.handles(*request) for request in requests]
        others = [
            request for request, is_tfs in zip(requests, is_for_tfs, strict=True) if not is_tfs
        ]
        other_responses = iter(self.answer_with_functions(others))
        return [
            self.guard(self.run_tfs, *request) if is_tfs else next(other_responses)
            for request, is_tfs in zip(requests, is_for_tfs, strict=True)
        ]

    def answer_with_functions(
        self, requests: list[tuple[RequestMetadata, bytes]]
    ) -> list[tuple[int, Any]]:
        call_guarded = self.guard
        if self.transform:
            return [call_guarded(self.run_transform, *request) for request in requests]

        responses = [call_guarded(self.read, *request) for request in requests]
        valid_indices = [index for index, (status, _) in enumerate(responses) if status == 200]
        inputs = [responses[index][1] for index in valid_indices]
        batch_predictions = (
            self.predict_batch(inputs) if len(valid_indices) > 1 and self.is_joining else None
        )
        function = self.finish if batch_predictions is None else self.write
        for index, data in zip(valid_indices, batch_predictions or inputs):  # noqa: B905
            responses[index] = call_guarded(function, requests[index][0], data)
        return responses

    def describe(self) -> tuple[int, Any]:
        """Returns the response to `GET /layout`."""
        if not self.layout:
            return 404, ("the model does not know its input columns", "text/plain")
        return 200, (write_json(self.layout), JSON)

    def guard(
        self, function: Callable[[RequestMetadata, Any], Any], metadata: RequestMetadata, data: Any
    ) -> tuple[int, Any]:
        """Calls a function for one request, and converts exceptions to error responses."""
        try:
            if not self.has_context:
                return 200, function(metadata, data)

            headers = {"Content-Type": metadata["content_type"], "Accept": metadata["accept"]}
            headers[CUSTOM_ATTRIBUTES_HEADER] = metadata.get("attributes")
            self.context.begin({name: value for name, value in headers.items() if value})
            result = function(metadata, data)

            response_headers = self.context.response_headers
            fields = {
                "status": self.context.status,
                "content_type": response_headers.get("content-type"),
                "attributes": response_headers.get(CUSTOM_ATTRIBUTES_HEADER.lower()),
            }
            metadata.setdefault("reply", {}).update(pair for pair in fields.items() if pair[1])
            return 200, result
        except RequestError as rejection:
            status, text = rejection.args
        except Exception as error:  # noqa: BLE001
            status, text = self.default_handlers.failure, log(error)
            modules = [base_class.__module__ for base_class in type(error).__mro__]
            if any(name.startswith(("sagemaker_", "werkzeug.")) for name in modules):
                # Errors from AWS's toolkits carry their own HTTP status.
                code = getattr(error, "status_code", None) or getattr(error, "code", None)
                status = code or status
                if type(error).__name__ == "UnsupportedFormatError":
                    status = 415 if function in (self.read, self.run_transform) else 406

        metadata.pop("reply", None)
        if metadata["content_type"] == OPENAI_EMBEDDINGS_TYPE:
            fields = {"message": text, "type": "invalid_request_error", "param": None, "code": None}
            return int(status), (write_json({"error": fields}), JSON)
        return int(status), (text, "text/plain")

    def run_tfs(self, metadata: RequestMetadata, body: bytes) -> EncodedResponse:
        assert self.tfs
        return self.normalize_response(self.tfs.answer(metadata, body), metadata)

    def run_transform(self, metadata: RequestMetadata, body: bytes) -> EncodedResponse:
        if self.tfs:
            self.tfs.check_applicable(metadata, body, has_own_decoder=True)
        content = self.content(metadata, body)
        result = self.transform(self.model, content, metadata["content_type"], metadata["accept"])
        return self.normalize_response(result, metadata)

    def read(self, metadata: RequestMetadata, body: bytes) -> Any:
        if self.tfs and not self.has_plain_graph:
            self.tfs.check_applicable(metadata, body, has_own_decoder=bool(self.decode))
        if self.decode:
            return self.decode(self.content(metadata, body), metadata["content_type"])
        try:
            return self.default_handlers.decode(body, metadata["content_type"], self.model)
        finally:
            if headers := tables.take_headers():
                metadata.setdefault("reply", {}).update(headers)

    def finish(self, metadata: RequestMetadata, data: Any) -> EncodedResponse:
        return self.write(metadata, self.predict(data, self.model))

    def write(self, metadata: RequestMetadata, prediction: object) -> EncodedResponse:
        if self.encode:
            return self.normalize_response(self.encode(prediction, metadata["accept"]), metadata)
        if self.has_custom_functions and isinstance(prediction, Iterator):
            return self.normalize_response(prediction, metadata)
        return self.default_handlers.encode(prediction, metadata["accept"], self.model)

    def content(self, metadata: RequestMetadata, body: bytes) -> Any:
        """Converts a request body to the type that the user's functions receive."""
        if metadata["content_type"] not in (JSON, CSV):
            return bytearray(body) if self.passes_bytearray else body
        try:
            return Text(body, "utf-8")
        except UnicodeDecodeError as error:
            raise RequestError(400, f"the body is not UTF-8: {error}") from None

    def normalize_response(self, result: Any, metadata: RequestMetadata) -> EncodedResponse:
        """Converts the result of output_fn or transform_fn to bytes (or chunks) and a content type."""
        body, content_type = result if isinstance(result, tuple) else (result, metadata["accept"])
        if hasattr(body, "response"):
            # The function returned a Flask Response.
            self.context.status = getattr(body, "status_code", None)
            attributes = dict(getattr(body, "headers", ())).get(CUSTOM_ATTRIBUTES_HEADER, "")
            self.context.set_response_header(0, CUSTOM_ATTRIBUTES_HEADER, attributes)
            content_type = getattr(body, "mimetype", content_type)
            if getattr(body, "is_streamed", False):
                body = iter(body.response)
            else:
                body = body.get_data() if hasattr(body, "get_data") else body.response

        if isinstance(body, Iterator):
            chunks = self.stream_chunks(body, self.context.headers)
            # Fetch the first chunk now, so that an early error can still become an error response.
            return itertools.chain([next(chunks, b"")], chunks), str(
                content_type or metadata["accept"]
            )
        return as_bytes(body), str(content_type or metadata["accept"])

    def stream_chunks(self, body: Iterator[Any], headers: dict[str, str]) -> Iterator[bytes]:
        for part in body:
            yield as_bytes(part, "\n")
            # Restore the headers, because other requests in the batch share the context.
            self.context.headers = headers

    def predict_batch(self, inputs: list[Any]) -> list[Any] | None:
        """Predicts several requests in one call. Returns None if they must be predicted separately."""
        try:
            import numpy

            if isinstance(self.default_handlers, HubHandlers):
                return self.default_handlers.predict_batch(inputs)
            if len({(part.shape[1:], part.dtype) for part in inputs}) != 1 or inputs[0].ndim < 2:
                return None

            batch_output = self.predict(numpy.concatenate(inputs), self.model)
            ends = list(itertools.accumulate(map(len, inputs)))
            is_array = isinstance(batch_output, numpy.ndarray) or hasattr(batch_output, "detach")
            if not is_array:
                self.is_joining = False
            if not is_array or len(batch_output) != ends[-1]:
                return None

            predictions = [
                batch_output[end - len(inputs[index]) : end] for index, end in enumerate(ends)
            ]
            if self.remaining_checks:
                self.check(inputs, predictions)
            return predictions if self.is_joining else None
        except Exception:  # noqa: BLE001
            # Retrying each request separately reveals which one caused the error.
            return None

    def check(self, inputs: list[Any], predictions: list[Any]) -> None:
        """Disables batching if the first or last request gets a different prediction on its own."""
        # Identical requests, as in a load test, would hide most interference between rows.
        if (
            self.remaining_checks < BATCH_CHECK_COUNT
            and inputs[0].tobytes() == inputs[-1].tobytes()
        ):
            return

        # Copy the results, because the model may reuse its output array.
        predictions[:] = [it.clone() if hasattr(it, "detach") else it.copy() for it in predictions]
        for index in (0, -1):
            single_prediction = self.predict(inputs[index].copy(), self.model)
            self.is_joining &= is_close(plain(predictions[index]), plain(single_prediction))

        self.remaining_checks -= 1
        if not self.is_joining:
            text = "the model predicts differently in a batch, so requests are no longer batched"
            print(f"cluster: {text}", file=sys.stderr)


def serves_boosters(
    model_handlers: defaults.DefaultHandlers | None, image: str, folder: Path, files: list[Path]
) -> bool:
    """Returns whether a model without a script is loaded as XGBoost Boosters."""
    if model_handlers:
        is_supported = isinstance(model_handlers, defaults.XGBoostHandlers)
    else:
        is_supported = not image or image.startswith("sagemaker-xgboost:")
    return is_supported and models.has_only_boosters(folder, files)


def find_saved_models(folder: Path, files: list[Path], is_preferred: bool) -> ModelFolders:
    """Returns the numbered SavedModels to serve. Unless they are preferred, another model file comes first."""
    if not any(path.name == graphs.SAVED_MODEL for path in files):
        return {}

    candidates = models.find_model_files(folder, files)
    if is_preferred or (all(map(graphs.is_graph, candidates)) and pipelines.find(files) is None):
        return find_versions(files if is_preferred else candidates)
    return {}


def is_close(first: Any, second: Any) -> bool:
    import numpy

    first = numpy.array(first)
    second = numpy.array(second)
    if first.shape != second.shape or first.dtype.kind != "f":
        return bool(numpy.array_equal(first, second))
    largest = abs(first[numpy.isfinite(first)]).max(initial=0)
    return bool(
        numpy.allclose(first, second, rtol=0, atol=ROUNDING_TOLERANCE * largest, equal_nan=True)
    )


def choose_batch_size(
    declared_batch_size: int | None, has_custom_functions: bool, has_independent_rows: bool
) -> int:
    """Returns the maximum number of requests per batch.

    `declared_batch_size` is the script's limit. Without it, a script with its own functions gets no batching,
    because they could mix rows from different clients.
    """
    configured_size = int(os.environ.get("COHORT_BATCH_MAX", "0"))
    if declared_batch_size is not None:
        return min(int(declared_batch_size), configured_size or int(declared_batch_size))
    if not has_custom_functions:
        return configured_size or (DEFAULT_BATCH_SIZE if has_independent_rows else 1)
    if configured_size > 1:
        text = "the script has custom functions and no max_batch_size, so requests are not batched"
        print(f"cluster: {text}", file=sys.stderr)
    return 1


def as_bytes(value: object, end: str = "") -> bytes:
    """Encodes a body or a chunk. `end` is appended to a value that is encoded as JSON."""
    if isinstance(value, (bytes, bytearray, memoryview)):
        return bytes(value)
    return (value if isinstance(value, str) else write_json(value) + end).encode()


def log(error: Exception) -> str:
    """Writes the traceback to the log, and returns it."""
    trace = error.__traceback__
    # Skip this file's frames, which are of no use to the script's author.
    this_file = log.__code__.co_filename
    while trace and trace.tb_next and trace.tb_frame.f_code.co_filename == this_file:
        trace = trace.tb_next
    text = "".join(traceback.format_exception(type(error), error, trace))
    print(text, file=sys.stderr, flush=True)
    return text


class Text(str):
    """A string that also has a `decode` method.

    Most SageMaker images pass JSON and CSV as str, but some pass bytes, and scripts written for those call
    `decode`.
    """

    def decode(self, *arguments: Any, **options: Any) -> str:
        return self.encode().decode(*arguments, **options)
