"""Answers the invocations that use TensorFlow Serving's features.

A request that is only rows of numbers for the default model stays with the default handlers, which can batch it.
"""

from __future__ import annotations

import csv
import io
import json
import re
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from .. import formats, graphs, tables
from ..formats import CSV, JSON, JSON_LINES, NPY, EncodedResponse, RequestError
from . import protocol
from .repository import ModelRepository
from .scripts import Script

JSON_TYPES = (JSON, JSON_LINES, "application/jsons")
ATTRIBUTE = re.compile(r"(tfs-[a-z\-]+)=([^,]+)")
KNOWN_ATTRIBUTES = ("tfs-model-name", "tfs-model-version", "tfs-method")
REQUEST_KEYS = {"instances", "inputs", "examples"}
ROWS_START = re.compile(rb'\s*(\{\s*"instances"\s*:|\[)')
# Matches the place where one JSON value ends and another begins.
VALUE_BOUNDARY = re.compile(rb"[}\]]\s*[\[{]")
# Bounds the memory for remembering which notes have been logged.
MAX_LOGGED_NOTES = 100

Metadata = dict[str, Any]


def parse_attributes(metadata: Metadata) -> dict[str, str]:
    return {
        name: value.strip() for name, value in ATTRIBUTE.findall(metadata.get("attributes") or "")
    }


def is_json(metadata: Metadata) -> bool:
    return formats.media_type(metadata["content_type"]) in JSON_TYPES


def is_numeric_rows(metadata: Metadata, body: bytes) -> bool:
    """Returns, without parsing it, whether a JSON body has nothing but rows of numbers."""
    start = ROWS_START.match(body)
    if not start or body.find(b'"', start.end()) >= 0:
        return False
    if formats.media_type(metadata["content_type"]) == JSON_LINES:
        return start[1] == b"["
    return formats.media_type(metadata["content_type"]) == JSON and not VALUE_BOUNDARY.search(body)


class TensorFlowServing:
    def __init__(
        self,
        repository: ModelRepository,
        module: ModuleType | None,
        encode_bare: Callable[[Any, str], EncodedResponse] | None,
    ) -> None:
        """`module` is a script with TensorFlow Serving's functions, if any.

        `encode_bare` writes predictions without TensorFlow Serving's wrapper, as `cluster deploy` does.
        """
        self.repository = repository
        self.encode_bare = encode_bare
        self.logged_notes: set[str] = set()
        self.script = module and Script(module, repository, self.notify)

    def notify(self, note: str) -> None:
        """Reports a note in the response's header, and once in the log."""
        tables.notes.append(note)
        if note not in self.logged_notes and len(self.logged_notes) < MAX_LOGGED_NOTES:
            self.logged_notes.add(note)
            print(f"cluster: {json.dumps(note)[1:-1]}", file=sys.stderr)

    def handles(self, metadata: Metadata, body: bytes) -> bool:
        if (
            self.script
            or parse_attributes(metadata)
            or not self.repository.default_model.is_numeric
        ):
            return True
        return is_json(metadata) and not is_numeric_rows(metadata, body)

    def answer(self, metadata: Metadata, body: bytes) -> Any:
        """Returns a body and its content type."""
        attributes = parse_attributes(metadata)
        try:
            if self.script:
                return self.script.run(metadata, attributes, body)
            return self.answer_without_script(metadata, attributes, body)
        finally:
            if headers := tables.take_headers():
                metadata.setdefault("reply", {}).update(headers)

    def answer_without_script(
        self, metadata: Metadata, attributes: dict[str, str], body: bytes
    ) -> EncodedResponse:
        protocol.note_unused(attributes, KNOWN_ATTRIBUTES, self.notify)
        model = self.repository.load(
            attributes.get("tfs-model-name"), attributes.get("tfs-model-version")
        )
        method = attributes.get("tfs-method", "predict")
        request = read_request(model, metadata, body)
        if method != "predict":
            return json.dumps(protocol.answer(model, method, request, self.notify)), JSON

        outputs = protocol.predict(model, request, self.notify)
        accept = metadata["accept"]
        if not self.encode_bare:
            return encode(outputs, accept, is_columnar="inputs" in request)
        return self.encode_bare(without_single_name(outputs), accept)

    def check_applicable(self, metadata: Metadata, body: bytes, has_own_decoder: bool) -> None:
        """Refuses a choice of model, method or signature that a script's `predict_fn` would not see."""
        attributes = parse_attributes(metadata)
        folder = self.repository.find_folder(
            attributes.get("tfs-model-name"), attributes.get("tfs-model-version")
        )
        is_default = folder == self.repository.find_folder(None, None)
        is_default &= attributes.get("tfs-method", "predict") == "predict"

        if not has_own_decoder and is_json(metadata) and b"signature_name" in body:
            request = protocol.parse_json(body)[0]
            signature = request.get("signature_name") if isinstance(request, dict) else None
            is_default &= signature in (None, "", graphs.DEFAULT_SIGNATURE)

        if not is_default:
            raise RequestError(
                400,
                "the request chooses a signature_name, model, version or method, but this model is served by functions "
                "such as input_fn and predict_fn: use a SavedModel, and input_handler and output_handler",
            )


def read_request(model: graphs.Graph, metadata: Metadata, body: bytes) -> protocol.Document:
    """Converts the formats that AWS's image accepts to a request for TensorFlow Serving."""
    if not is_json(metadata):
        takes_text = any(dtype == "object" for dtype, _ in model.inputs.values())
        if takes_text and formats.media_type(metadata["content_type"]) == CSV:
            return {"instances": read_text_rows(body)}
        return {"instances": formats.read_rows(body, metadata["content_type"])}

    values = protocol.parse_json(body)
    if len(values) == 1 and isinstance(values[0], dict) and values[0].keys() & REQUEST_KEYS:
        return values[0]
    if any(isinstance(it, dict) and "signature_name" in it for it in values):
        raise RequestError(
            400, "signature_name needs a single JSON object with 'instances' or 'inputs'"
        )

    has_one_row_per_value = len(values) > 1 or formats.media_type(metadata["content_type"]) != JSON
    return {"instances": values if has_one_row_per_value else values[0]}


def read_text_rows(body: bytes) -> list[Any]:
    try:
        rows = [row for row in csv.reader(io.StringIO(body.decode("utf-8-sig"), newline="")) if row]
    except (ValueError, csv.Error) as error:
        raise RequestError(400, f"the body is not valid {CSV}: {error}") from None
    return [row[0] if len(row) == 1 else row for row in rows]


def without_single_name(outputs: dict[str, Any]) -> Any:
    """Returns the only output, or else all by name. Strings are converted as for JSON."""
    values = {
        name: protocol.to_json(name, it) if getattr(it, "dtype", "object") == "object" else it
        for name, it in outputs.items()
    }
    return values if len(values) > 1 else next(iter(values.values()))


def encode(outputs: dict[str, Any], accept: str, is_columnar: bool) -> EncodedResponse:
    """Formats a model's outputs as AWS's image does. CSV and NPY have no wrapper."""
    content_type = formats.negotiate(accept, (JSON, CSV, NPY, JSON_LINES))
    if content_type in (CSV, NPY):
        return formats.write_values(without_single_name(outputs), content_type)
    return formats.write_json(protocol.format_outputs(outputs, is_columnar)), content_type
