"""The editor's HTTP server. It lets only those requests through to Label Studio that labeling needs.

Label Studio has no roles. Without this, everybody could delete the project, read the answers of
others, or make it call other hosts.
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
from .studio import Studio

QUEUE = "/projects/1/data"
ALLOWED = re.compile(
    r"GET /(react-app|static)/.*"
    r"|GET /api/(current-user/whoami|projects/1|projects/1/label-stream-history|version)/?"
    r"|GET /api/(dm/(project|columns|views|actions)|label_links|users)/?"
    r"|GET /api/(projects/1/next|tasks/\d+)/?"
    r"|POST /api/tasks/\d+(/annotations/\d+)?/drafts/?|(PATCH|DELETE) /api/drafts/\d+/?"
    r"|POST /api/tasks/\d+/annotations/?|(PATCH|DELETE) /api/annotations/\d+/?"
)
# What the page also asks for. The list of all tasks would show the answers of others.
EMPTY = {"GET /api/ml": [], "GET /api/tasks": {"tasks": [], "total": 0}}
# The browser asks no other host, whatever a page contains.
POLICY = "default-src 'self' 'unsafe-inline' 'unsafe-eval' data: blob:"
BODY_BYTES_MAX = 16 << 20
THREADS = 16

Start = Callable[..., Any]


def document(status: str, value: object) -> media.Reply:
    return status, [("Content-Type", "application/json")], [json.dumps(value).encode()]


def refusal(status: str, message: str) -> media.Reply:
    """In the form that the editor shows to the person."""
    return document(status, {"detail": message})


def own_reply(studio: Studio, request: dict[str, Any]) -> media.Reply | None:
    """None: Label Studio answers."""
    path, query = request["PATH_INFO"], parse_qs(request.get("QUERY_STRING", ""))
    line, items = f"{request['REQUEST_METHOD']} {path}", studio.answers.items
    is_action = line.rstrip("/") == "POST /api/dm/actions" and query.get("id") == ["next_task"]
    if studio.is_closed and (is_action or line.rstrip("/") == "GET /api/projects/1/next"):
        return refusal("404 Not Found", "No item is left.")
    if is_action:
        # That way of asking ignores which items other people have open.
        request.update(REQUEST_METHOD="GET", PATH_INFO="/api/projects/1/next/")
        request.update(QUERY_STRING="", CONTENT_LENGTH="0")
        return None
    named = re.match(r"/(?:api/(?:tasks|annotations|drafts)|items)/(\d{1,18})", path)
    if named and int(named[1]) < studio.first_id:
        return refusal("409 Conflict", "The editor has started again. Load this page again.")
    if ALLOWED.fullmatch(line) or (line == f"GET {QUEUE}" and "labeling" in query):
        return None
    if line in EMPTY:
        return document("200 OK", EMPTY[line])
    index = studio.offered.get(int(named[1])) if named and line.startswith("GET /items/") else None
    if index is not None and (file := items[index].path):
        try:
            if studio.task.kind == "video-classes":
                return media.video(file, request.get("HTTP_RANGE", ""))
            return media.image(file)
        except Exception as error:  # noqa: BLE001
            print(f"cannot show {file}, so people can only skip it: {error}")
            return refusal("422 Unprocessable Content", "This file cannot be shown.")
    if line.startswith("GET ") and not path.startswith(("/api/", "/items/", "/sw.js")):
        return "302 Found", [("Location", f"{studio.prefix}{QUEUE}?labeling=1")], []
    return refusal("403 Forbidden", "This part of Label Studio is switched off.")


def serve(studio: Studio) -> int:
    """Answers in other threads. Returns the port."""

    def application(request: dict[str, Any], start: Start) -> Iterable[bytes]:
        def guarded(status: str, headers: list[tuple[str, str]], *more: Any) -> Any:
            added = [("Content-Security-Policy", POLICY), ("X-Content-Type-Options", "nosniff")]
            return start(status, headers + added, *more)

        person = app.user_of(lambda name: request.get("HTTP_" + name.upper().replace("-", "_")))
        request["PATH_INFO"] = request["PATH_INFO"].removeprefix(studio.prefix)
        request["SCRIPT_NAME"] = studio.prefix
        denied = refusal("403 Forbidden", "Open the editor from the cluster's console.")
        reply = own_reply(studio, request) if person else denied
        if reply is None:
            answer: Iterable[bytes] = studio.respond(person or "", request, guarded)
            return answer
        guarded(reply[0], reply[1])
        return reply[2]

    server = waitress.create_server(
        application,
        host="127.0.0.1",
        port=0,
        threads=THREADS,
        max_request_body_size=BODY_BYTES_MAX,
        clear_untrusted_proxy_headers=False,
    )
    threading.Thread(target=server.run, daemon=True).start()
    return int(server.effective_port)
