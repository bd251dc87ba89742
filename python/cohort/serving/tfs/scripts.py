"""Runs the `handler`, `input_handler` and `output_handler` of a script for AWS's TensorFlow image.

These functions reach the model through TensorFlow Serving's REST API, so it is served on a loopback port.
"""

from __future__ import annotations

import io
import json
import os
import re
import secrets
import threading
import traceback
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from types import ModuleType
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

from ..formats import JSON, RequestError
from . import protocol
from .repository import ModelRepository

ROUTE = re.compile(
    r"/v1/models/(?P<name>[^/:]+)(/versions/(?P<version>[^/:]+))?(:(?P<method>\w+))?"
)
NO_GRPC = "TensorFlow Serving's gRPC API is not available: post the request to context.rest_uri"


class Context(NamedTuple):
    """Describes a request to the script, with the fields of AWS's image."""

    model_name: str | None
    model_version: str | None
    method: str | None
    rest_uri: str
    custom_attributes: str | None
    request_content_type: str
    accept_header: str
    content_length: int

    @property
    def grpc_port(self) -> int:
        raise NotImplementedError(NO_GRPC)

    @property
    def channel(self) -> object:
        raise NotImplementedError(NO_GRPC)


def answer_rest(
    repository: ModelRepository, verb: str, path: str, body: bytes, notify: protocol.Notify
) -> protocol.Document:
    route = ROUTE.fullmatch(path)
    if not route or (verb == "POST") != bool(route["method"]):
        raise RequestError(
            400,
            f"Malformed request: {verb} {path:.200}; only predictions and a model's status are served",
        )

    name = unquote(route["name"])
    if verb == "GET":
        folder = route["version"] and repository.find_folder(name, route["version"])
        versions = [
            number for number, it in repository.versions(name).items() if folder in (None, it)
        ]
        status = {"state": "AVAILABLE", "status": {"error_code": "OK", "error_message": ""}}
        return {
            "model_version_status": [
                {"version": str(it), **status} for it in sorted(versions, reverse=True)
            ]
        }

    requests = protocol.parse_json(body)
    if len(requests) > 1:
        raise RequestError(400, "the request must be a single JSON object")
    return protocol.answer(
        repository.load(name, route["version"]), route["method"], requests[0], notify
    )


def start_rest_api(repository: ModelRepository, notify: protocol.Notify) -> str:
    """Serves the REST API in the background, and returns its base URL."""
    # Other users of this host can reach the port, but do not know this path.
    prefix = f"/{secrets.token_hex(16)}"

    class RestHandler(BaseHTTPRequestHandler):
        def respond(self) -> None:
            status = 200
            try:
                if not secrets.compare_digest(self.path[: len(prefix)].encode(), prefix.encode()):
                    raise RequestError(404, "build the URL from context.rest_uri")
                body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
                document = answer_rest(
                    repository, self.command, self.path.removeprefix(prefix), body, notify
                )
            except RequestError as error:
                status, document = error.args[0], {"error": error.args[1]}
            except Exception as error:  # noqa: BLE001
                traceback.print_exc()
                status, document = 500, {"error": str(error)}

            content = json.dumps(document).encode()
            self.send_response(status)
            self.send_header("Content-Type", JSON)
            self.send_header("Content-Length", str(len(content)))
            self.end_headers()
            self.wfile.write(content)

        do_GET = do_POST = respond

        def log_message(self, *_: object) -> None:
            pass

    server = ThreadingHTTPServer(("127.0.0.1", 0), RestHandler)
    threading.Thread(target=server.serve_forever, daemon=True).start()

    # The script's own HTTP client must not send these requests to a proxy.
    exempt_hosts = os.environ.get("no_proxy") or os.environ.get("NO_PROXY", "")
    if exempt_hosts != "*":
        os.environ["no_proxy"] = f"{exempt_hosts},127.0.0.1".lstrip(",")
    return f"http://127.0.0.1:{server.server_port}{prefix}"


class Script:
    def __init__(
        self, module: ModuleType, repository: ModelRepository, notify: protocol.Notify
    ) -> None:
        self.module = module
        self.default_name = repository.default_name
        self.base_url = start_rest_api(repository, notify)

    def run(self, metadata: dict[str, Any], attributes: dict[str, str], body: bytes) -> Any:
        """Returns the script's response: a body and its content type."""
        name = attributes.get("tfs-model-name")
        version = attributes.get("tfs-model-version")
        method = attributes.get("tfs-method")

        path = f"/v1/models/{quote(name or self.default_name, '')}"
        if version:
            path += f"/versions/{quote(version, '')}"
        context = Context(
            name,
            version,
            method,
            rest_uri=f"{self.base_url}{path}:{quote(method or 'predict', '')}",
            custom_attributes=metadata.get("attributes") or None,
            request_content_type=metadata["content_type"] or JSON,
            accept_header=metadata["accept"],
            content_length=len(body),
        )

        if hasattr(self.module, "handler"):
            return self.module.handler(io.BytesIO(body), context)
        return self.run_pair(body, context)

    def run_pair(self, body: bytes, context: Context) -> Any:
        # TensorFlow depends on this package, and `output_handler` expects its type of response.
        import requests

        request: Any = body
        if hasattr(self.module, "input_handler"):
            request = self.module.input_handler(io.BytesIO(body), context)
        response = requests.post(
            context.rest_uri, data=request.encode() if isinstance(request, str) else request
        )

        if hasattr(self.module, "output_handler"):
            return self.module.output_handler(response, context)
        if not response.ok:
            raise RequestError(response.status_code, response.text)
        return response.content, JSON
