"""The editor's HTTP server, which forwards only the requests needed for labeling to Label Studio.

Label Studio has no roles. Without this filter, anyone could delete the project, read other labelers' answers, or
make it contact other hosts.
"""

import json
import re
import threading
from collections.abc import Callable, Iterable
from typing import Any
from urllib.parse import parse_qs

import waitress

from ... import app
from . import media
from .studio import EmbeddedStudio

QUEUE_PATH = "/projects/1/data"
ALLOWED_REQUESTS = re.compile(
    r"GET /(react-app|static)/.*"
    r"|GET /api/(current-user/whoami|projects/1|projects/1/label-stream-history|version)/?"
    r"|GET /api/(dm/(project|columns|views|actions)|label_links|users)/?"
    r"|GET /api/(projects/1/next|tasks/\d+)/?"
    r"|POST /api/tasks/\d+(/annotations/\d+)?/drafts/?|(PATCH|DELETE) /api/drafts/\d+/?"
    r"|POST /api/tasks/\d+/annotations/?|(PATCH|DELETE) /api/annotations/\d+/?"
)
# The page also requests these. The real task list would reveal other labelers' answers.
STUB_RESPONSES = {"GET /api/ml": [], "GET /api/tasks": {"tasks": [], "total": 0}}
# Stops the browser from contacting other hosts, whatever a page contains.
CONTENT_SECURITY_POLICY = "default-src 'self' 'unsafe-inline' 'unsafe-eval' data: blob:"
MAX_BODY_BYTES = 16 << 20
THREADS = 16

StartResponse = Callable[..., Any]


def json_response(status: str, value: object) -> media.HttpResponse:
    return status, [("Content-Type", "application/json")], [json.dumps(value).encode()]


def error_response(status: str, message: str) -> media.HttpResponse:
    """Builds an error response in the format that the editor displays."""
    return json_response(status, {"detail": message})


def intercept_request(studio: EmbeddedStudio, request: dict[str, Any]) -> media.HttpResponse | None:
    """Handles or rejects a request, or returns None to forward it to Label Studio."""
    path = request["PATH_INFO"]
    query = parse_qs(request.get("QUERY_STRING", ""))
    request_line = f"{request['REQUEST_METHOD']} {path}"
    items = studio.answers.items

    is_next_task_action = request_line.rstrip("/") == "POST /api/dm/actions" and query.get(
        "id"
    ) == ["next_task"]
    if studio.is_closed and (
        is_next_task_action or request_line.rstrip("/") == "GET /api/projects/1/next"
    ):
        return error_response("404 Not Found", "No items are left.")
    if is_next_task_action:
        # Reroute, because the action endpoint ignores which items other labelers have open.
        request.update(REQUEST_METHOD="GET", PATH_INFO="/api/projects/1/next/")
        request.update(QUERY_STRING="", CONTENT_LENGTH="0")
        return None

    id_match = re.match(r"/(?:api/(?:tasks|annotations|drafts)|items)/(\d{1,18})", path)
    # A lower ID comes from a page that was loaded before the editor restarted.
    if id_match and int(id_match[1]) < studio.first_id:
        return error_response("409 Conflict", "The editor has restarted. Reload this page.")

    if ALLOWED_REQUESTS.fullmatch(request_line) or (
        request_line == f"GET {QUEUE_PATH}" and "labeling" in query
    ):
        return None
    if request_line in STUB_RESPONSES:
        return json_response("200 OK", STUB_RESPONSES[request_line])

    index = (
        studio.item_by_task_id.get(int(id_match[1]))
        if id_match and request_line.startswith("GET /items/")
        else None
    )
    if index is not None and (file := items[index].path):
        try:
            if studio.task.kind == "video-classes":
                return media.video_response(file, request.get("HTTP_RANGE", ""))
            return media.image_response(file)
        except Exception as error:  # noqa: BLE001
            print(f"cannot show {file}, so people can only skip it: {error}")
            return error_response("422 Unprocessable Content", "This file cannot be shown.")

    if request_line.startswith("GET ") and not path.startswith(("/api/", "/items/", "/sw.js")):
        return "302 Found", [("Location", f"{studio.prefix}{QUEUE_PATH}?labeling=1")], []
    return error_response("403 Forbidden", "This part of Label Studio is disabled.")


def serve(studio: EmbeddedStudio) -> int:
    """Starts the server on background threads and returns its port."""

    def application(request: dict[str, Any], start_response: StartResponse) -> Iterable[bytes]:
        def start_with_security_headers(
            status: str, headers: list[tuple[str, str]], *exc_info: Any
        ) -> Any:
            security_headers = [
                ("Content-Security-Policy", CONTENT_SECURITY_POLICY),
                ("X-Content-Type-Options", "nosniff"),
            ]
            return start_response(status, headers + security_headers, *exc_info)

        person = app.user_of(lambda name: request.get("HTTP_" + name.upper().replace("-", "_")))
        request["PATH_INFO"] = request["PATH_INFO"].removeprefix(studio.prefix)
        request["SCRIPT_NAME"] = studio.prefix

        forbidden = error_response("403 Forbidden", "Open the editor from the cluster's console.")
        response = intercept_request(studio, request) if person else forbidden
        if response is None:
            body: Iterable[bytes] = studio.respond(
                person or "", request, start_with_security_headers
            )
            return body
        start_with_security_headers(response[0], response[1])
        return response[2]

    server = waitress.create_server(
        application,
        host="127.0.0.1",
        port=0,
        threads=THREADS,
        max_request_body_size=MAX_BODY_BYTES,
        clear_untrusted_proxy_headers=False,
    )
    threading.Thread(target=server.run, daemon=True).start()
    return int(server.effective_port)
