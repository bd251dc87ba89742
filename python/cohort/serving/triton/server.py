"""Handles Triton's routes and SageMaker invocations. `serve/src/triton.rs` translates the headers."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from ..formats import JSON, EncodedResponse, RequestError
from ..handler import RequestMetadata, log
from ..script import Unusable
from . import tensors
from .models import Model, ModelRepository

BINARY_CONTENT_TYPE = "application/vnd.sagemaker-triton.binary+json;json-header-size="
# The groups are the model name, the optional version and the action.
MODEL_ROUTE = re.compile(r"/v2/models/([^/]+)(?:/versions/(\d{1,18}))?(|/ready|/config|/infer)")
EXTENSIONS = ["binary_tensor_data", "model_configuration"]
DEFAULT_MODEL_VARIABLE = "SAGEMAKER_TRITON_DEFAULT_MODEL_NAME"


class Server:
    """Replaces the standard request handler when serving a Triton repository."""

    # Requests are handled one at a time.
    batch = 1
    reads_header = False

    def __init__(self, root: Path) -> None:
        if os.environ.get("SAGEMAKER_TRITON_INFERENCE_TYPE", "") not in ("", "infer"):
            raise Unusable("SAGEMAKER_TRITON_INFERENCE_TYPE must be `infer`")
        if "--model-config-name" in os.environ.get("SAGEMAKER_TRITON_ADDITIONAL_ARGS", ""):
            raise Unusable("--model-config-name is not supported: name that file config.pbtxt")

        self.repository = ModelRepository(root)
        names = list(self.repository.folders)
        if os.environ.get("SAGEMAKER_MULTI_MODEL") != "true" and (
            name := os.environ.get(DEFAULT_MODEL_VARIABLE)
        ):
            if name not in names:
                raise Unusable(
                    f"{DEFAULT_MODEL_VARIABLE} is `{name}`, expected one of {', '.join(names)}"
                )
            names = [name]

        models = [self.repository.find(name) for name in names]
        ensembles = [it for it in models if "ensemble_scheduling" in it.config]
        members = {step[0].name for it in ensembles for step in getattr(it.backend, "steps", ())}
        # A SageMaker invocation names no model. The candidates are the outermost ensembles, or all models if there
        # is no ensemble.
        self.default_models = [it for it in ensembles if it.name not in members] or models

    def answer(
        self, requests: list[tuple[RequestMetadata, bytes]]
    ) -> list[tuple[int, EncodedResponse]]:
        try:
            return [(200, self.route(*requests[0]))]
        except RequestError as rejection:
            status, message = rejection.args
        except Unusable as error:
            status, message = 500, str(error)
        except Exception as error:  # noqa: BLE001
            # Report the traceback's last exception. ONNX Runtime's messages span several lines.
            status, message = 500, " ".join(re.split(r"\n(?=[\w.]+: )", log(error))[-1].split())
        return [(status, (json.dumps({"error": message}), JSON))]

    def route(self, head: RequestMetadata, body: bytes) -> EncodedResponse:
        path = head.get("route", "")
        repository = self.repository
        if head.get("is_layout"):
            raise RequestError(404, "the model has no layout")

        if not path:
            if len(self.default_models) > 1:
                names = ", ".join(it.name for it in self.default_models)
                raise RequestError(
                    400,
                    f"specify one of {names} in {DEFAULT_MODEL_VARIABLE}, or in /v2/models/NAME/infer",
                )
            return infer(self.default_models[0], head["content_type"], body)

        if path == "/v2":
            return json.dumps({"name": "cohort", "version": "2", "extensions": EXTENSIONS}), JSON
        if not (route_match := MODEL_ROUTE.fullmatch(path)):
            raise RequestError(404, f"Triton's route {path:.200} is not supported")
        model = repository.find(unquote(route_match[1]), int(route_match[2] or -1))
        if route_match[3] == "/infer":
            return infer(model, head["content_type"], body)

        metadata = {
            "name": model.name,
            "versions": [route_match[2]]
            if route_match[2]
            else [*map(str, repository.versions(model.name))],
            "platform": model.config["platform"] or model.config["backend"],
            "inputs": [*map(model.describe, model.inputs.values())],
            "outputs": [*map(model.describe, model.outputs.values())],
        }
        return json.dumps({"": metadata, "/config": model.config}.get(route_match[3], {})), JSON


def is_well_formed(value: Any, key: str = "name", expected_type: type = str) -> bool:
    """Returns whether a request or tensor is an object with `key` of the right type and valid `parameters`."""
    is_object = isinstance(value, dict) and isinstance(value.get("parameters", {}), dict)
    return is_object and isinstance(value.get(key), expected_type)


def read(content_type: str, body: bytes) -> tuple[dict[str, Any], tensors.NamedArrays]:
    """Returns a request's JSON header and its input arrays."""
    json_size = content_type.replace(" ", "").partition(BINARY_CONTENT_TYPE)[2] or str(len(body))
    if not re.fullmatch(r"[0-9]{1,18}", json_size) or not 0 < (offset := int(json_size)) <= len(
        body
    ):
        raise RequestError(
            400, f"the JSON's size is {json_size:.40}, but the body has {len(body)} bytes"
        )

    try:
        request = json.loads(body[:offset])
    except (ValueError, RecursionError) as error:
        raise RequestError(400, f"expected JSON, and its size if tensors follow: {error}") from None

    is_valid = is_well_formed(request, "inputs", list) and isinstance(
        request.get("outputs", []), list
    )
    if not is_valid or not all(map(is_well_formed, request["inputs"] + request.get("outputs", []))):
        example = '{"inputs": [{"name": …, "shape": […], "datatype": …, "data": […]}]}'
        raise RequestError(400, f"expected a request such as {example}")

    arrays = {}
    for tensor in request["inputs"]:
        binary = None
        byte_count = tensor.get("parameters", {}).get("binary_data_size")
        if byte_count is not None:
            if type(byte_count) is not int or not 0 <= byte_count <= len(body) - offset:
                message = f"input `{tensor['name']}` should have {byte_count!r:.40} bytes"
                raise RequestError(400, f"{message}, but the body has {len(body) - offset} left")
            binary = body[offset : offset + byte_count]
            offset = offset + byte_count
        if tensor["name"] in arrays:
            raise RequestError(400, f"the request has the input `{tensor['name']}` twice")
        arrays[tensor["name"]] = tensors.read(tensor, binary)

    if offset < len(body):
        raise RequestError(400, f"the body has {len(body) - offset} bytes that belong to no input")
    return request, arrays


def infer(model: Model, content_type: str, body: bytes) -> EncodedResponse:
    request, arrays = read(content_type, body)
    output_parameters = {it["name"]: it.get("parameters", {}) for it in request.get("outputs", [])}
    if unsupported := {"shared_memory_region", "classification"} & set().union(
        *output_parameters.values()
    ):
        raise RequestError(
            400, f"`{min(unsupported)}` is not supported: request the output as it is"
        )

    request_info = {
        "request_id": request.get("id", ""),
        "parameters": request.get("parameters", {}),
    }
    is_binary = request_info["parameters"].pop("binary_data_output", False)
    outputs = []
    binary_parts = []
    for name, array in model.infer(arrays, list(output_parameters), request_info).items():
        output = {"name": name, "datatype": tensors.datatype_of(array), "shape": array.shape}
        if output_parameters.get(name, {}).get("binary_data", is_binary):
            binary_parts.append(tensors.pack(array))
            output["parameters"] = {"binary_data_size": len(binary_parts[-1])}
        else:
            array = tensors.decode_strings(array) if array.dtype == object else array
            output["data"] = array.ravel().tolist()
        outputs.append(output)

    response = {"id": request["id"]} if "id" in request else {}
    response |= {"model_name": model.name, "model_version": str(model.version), "outputs": outputs}
    json_header = json.dumps(response, separators=(",", ":")).encode()
    return b"".join(
        [json_header, *binary_parts]
    ), f"{BINARY_CONTENT_TYPE}{len(json_header)}" if binary_parts else JSON
