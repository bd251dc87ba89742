"""Answers Triton's routes and SageMaker's invocations. `serve/src/triton.rs` translates the headers."""

from __future__ import annotations

import json
import os
import re
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from ..formats import JSON, Answer, Refused
from ..handler import Head, log
from ..script import Unusable
from . import tensors
from .models import Model, Repository

BINARY = "application/vnd.sagemaker-triton.binary+json;json-header-size="
ROUTE = re.compile(r"/v2/models/([^/]+)(?:/versions/(\d{1,18}))?(|/ready|/config|/infer)")
EXTENSIONS = ["binary_tensor_data", "model_configuration"]
DEFAULT = "SAGEMAKER_TRITON_DEFAULT_MODEL_NAME"


class Server:
    """Takes the place of `handler.Handler`."""

    batch, reads_header = 1, False

    def __init__(self, root: Path) -> None:
        if os.environ.get("SAGEMAKER_TRITON_INFERENCE_TYPE", "") not in ("", "infer"):
            raise Unusable("SAGEMAKER_TRITON_INFERENCE_TYPE must be `infer`")
        if "--model-config-name" in os.environ.get("SAGEMAKER_TRITON_ADDITIONAL_ARGS", ""):
            raise Unusable("--model-config-name is not supported: name that file config.pbtxt")
        self.repository = Repository(root)
        names = list(self.repository.folders)
        if os.environ.get("SAGEMAKER_MULTI_MODEL") != "true" and (name := os.environ.get(DEFAULT)):
            if name not in names:
                raise Unusable(f"{DEFAULT} is `{name}`, expected one of {', '.join(names)}")
            names = [name]
        models = [self.repository.find(name) for name in names]
        ensembles = [it for it in models if "ensemble_scheduling" in it.config]
        members = {step[0].name for it in ensembles for step in getattr(it.backend, "steps", ())}
        # What SageMaker's invocations may mean.
        self.defaults = [it for it in ensembles if it.name not in members] or models

    def answer(self, requests: list[tuple[Head, bytes]]) -> list[tuple[int, Answer]]:
        try:
            return [(200, self.route(*requests[0]))]
        except Refused as refused:
            status, text = refused.args
        except Unusable as error:
            status, text = 500, str(error)
        except Exception as error:  # noqa: BLE001
            # The last exception of the traceback. Those of ONNX Runtime have several lines.
            status, text = 500, " ".join(re.split(r"\n(?=[\w.]+: )", log(error))[-1].split())
        return [(status, (json.dumps({"error": text}), JSON))]

    def route(self, head: Head, body: bytes) -> Answer:
        path, repository = head.get("route", ""), self.repository
        if head.get("is_layout"):
            raise Refused(404, "the model has no layout")
        if not path:
            if len(self.defaults) > 1:
                names = ", ".join(it.name for it in self.defaults)
                raise Refused(400, f"name one of {names} in {DEFAULT}, or in /v2/models/NAME/infer")
            return infer(self.defaults[0], head["content_type"], body)
        if path == "/v2":
            return json.dumps({"name": "cohort", "version": "2", "extensions": EXTENSIONS}), JSON
        if not (parts := ROUTE.fullmatch(path)):
            raise Refused(404, f"Triton's route {path:.200} is not supported")
        model = repository.find(unquote(parts[1]), int(parts[2] or -1))
        if parts[3] == "/infer":
            return infer(model, head["content_type"], body)
        metadata = {
            "name": model.name,
            "versions": [parts[2]] if parts[2] else [*map(str, repository.versions(model.name))],
            "platform": model.config["platform"] or model.config["backend"],
            "inputs": [*map(model.describe, model.inputs.values())],
            "outputs": [*map(model.describe, model.outputs.values())],
        }
        return json.dumps({"": metadata, "/config": model.config}.get(parts[3], {})), JSON


def has_form(one: Any, key: str = "name", kind: type = str) -> bool:
    """Whether a request or one of its tensors has this key, and parameters that can be read."""
    is_object = isinstance(one, dict) and isinstance(one.get("parameters", {}), dict)
    return is_object and isinstance(one.get(key), kind)


def read(content_type: str, body: bytes) -> tuple[dict[str, Any], tensors.Arrays]:
    """The JSON of a request, and its inputs."""
    size = content_type.replace(" ", "").partition(BINARY)[2] or str(len(body))
    if not re.fullmatch(r"[0-9]{1,18}", size) or not 0 < (end := int(size)) <= len(body):
        raise Refused(400, f"the JSON's size is {size:.40}, but the body has {len(body)} bytes")
    try:
        request = json.loads(body[:end])
    except (ValueError, RecursionError) as error:
        raise Refused(400, f"expected JSON, and its size if tensors follow: {error}") from None
    is_good = has_form(request, "inputs", list) and isinstance(request.get("outputs", []), list)
    if not is_good or not all(map(has_form, request["inputs"] + request.get("outputs", []))):
        form = '{"inputs": [{"name": …, "shape": […], "datatype": …, "data": […]}]}'
        raise Refused(400, f"expected a request such as {form}")
    arrays = {}
    for one in request["inputs"]:
        binary, count = None, one.get("parameters", {}).get("binary_data_size")
        if count is not None:
            if type(count) is not int or not 0 <= count <= len(body) - end:
                text = f"input `{one['name']}` should have {count!r:.40} bytes"
                raise Refused(400, f"{text}, but the body has {len(body) - end} left")
            binary, end = body[end : end + count], end + count
        if one["name"] in arrays:
            raise Refused(400, f"the request has the input `{one['name']}` twice")
        arrays[one["name"]] = tensors.read(one, binary)
    if end < len(body):
        raise Refused(400, f"the body has {len(body) - end} bytes that belong to no input")
    return request, arrays


def infer(model: Model, content_type: str, body: bytes) -> Answer:
    request, arrays = read(content_type, body)
    wishes = {it["name"]: it.get("parameters", {}) for it in request.get("outputs", [])}
    if lacking := {"shared_memory_region", "classification"} & set().union(*wishes.values()):
        raise Refused(400, f"`{min(lacking)}` is not supported: ask for the output as it is")
    about = {"request_id": request.get("id", ""), "parameters": request.get("parameters", {})}
    is_binary = about["parameters"].pop("binary_data_output", False)
    outputs, parts = [], []
    for name, array in model.infer(arrays, list(wishes), about).items():
        output = {"name": name, "datatype": tensors.type_of(array), "shape": array.shape}
        if wishes.get(name, {}).get("binary_data", is_binary):
            parts.append(tensors.pack(array))
            output["parameters"] = {"binary_data_size": len(parts[-1])}
        else:
            array = tensors.as_texts(array) if array.dtype == object else array
            output["data"] = array.ravel().tolist()
        outputs.append(output)
    answer = {"id": request["id"]} if "id" in request else {}
    answer |= {"model_name": model.name, "model_version": str(model.version), "outputs": outputs}
    text = json.dumps(answer, separators=(",", ":")).encode()
    return b"".join([text, *parts]), f"{BINARY}{len(text)}" if parts else JSON
