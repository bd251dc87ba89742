"""Answers requests with a model. Cohort starts this script with the model's packages; `handlers.rs` sends the requests.

A message is the length of its head (4 bytes, little endian), the head as JSON, and the bodies. The first message to this
script has the sources of `python/cohort`. Its own first message says how many requests it takes at once.

Then each message with requests gets one with their answers. Answers that come in parts follow it, one after another: a
message for each part, and one for the end. After each part, one byte says whether the caller is still there.
"""

import gc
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
# A larger answer is sent in parts of the second size.
WHOLE_BYTES_MAX, PART_BYTES_MAX = 4 << 20, 1 << 20
GO_ON = b"+"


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


connection = socket.socket(fileno=int(os.environ.pop("COHORT_SOCKET")))
stream = connection.makefile("rwb", 1 << 16)
sys.meta_path.append(Sources(receive(stream)))

from _cohort.serving import script
from _cohort.serving.handler import Handler, log


def send(stream, head, bodies=()):
    head = json.dumps(head).encode()
    stream.write(b"".join((struct.pack("<I", len(head)), head, *bodies)))
    stream.flush()


def pieces(parts):
    """The parts of an answer, none of them too large or empty."""
    for part in map(memoryview, parts):
        for start in range(0, len(part), PART_BYTES_MAX):
            yield part[start : start + PART_BYTES_MAX]


def send_parts(stream, parts):
    failure = None
    try:
        for piece in pieces(parts):
            send(stream, {"bytes": len(piece)}, [piece])
            if stream.read(1) != GO_ON:
                break
    except Exception as error:
        log(error)
        failure = "".join(traceback.format_exception_only(type(error), error)).strip()[:1000]
        failure = failure.encode(errors="replace").decode()
    send(stream, {"end": failure})


def answer(stream, handler, heads):
    requests = [(head, stream.read(head["bytes"])) for head in heads]
    # Such a request comes alone.
    if heads[0].get("is_streamed") and stream.read(1) != GO_ON:
        answers = [(400, ("the body of the request has broken off", "text/plain"))]
    else:
        answers = handler.answer(requests)
    replies, bodies, later = [], [], []
    for head, (status, (body, kind)) in zip(heads, answers):
        reply = {"status": status, "content_type": kind}
        if "reply" in head:
            reply.update(head["reply"])
        replies.append(reply)
        if isinstance(body, str):
            body = body.encode(errors="replace")
        if isinstance(body, bytes):
            reply["bytes"] = len(body)
            if len(body) <= WHOLE_BYTES_MAX:
                bodies.append(body)
                continue
            body = [body]
        reply["has_parts"] = True
        later.append(body)
    send(stream, replies, bodies)
    for parts in later:
        send_parts(stream, parts)


def main(stream):
    try:
        kind = lambda root: Handler(root, owns_process=True)
        if os.environ.get("COHORT_IMAGE", "").startswith("sagemaker-tritonserver"):
            from _cohort.serving.triton.server import Server as kind
        handler = kind(pathlib.Path.cwd())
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
    # Otherwise requests would now and then wait while the collector visits all objects of the model and its libraries.
    gc.freeze()
    kind = "embedder" if getattr(handler, "embeds", False) else "table" if handler.reads_header else "batch"
    send(stream, {kind: int(handler.batch)})
    while heads := receive(stream):
        answer(stream, handler, heads)


if os.environ.pop("COHORT_MANY", None):
    from _cohort.serving import many

    stream.close()
    stream = many.serve(connection).makefile("rwb", 1 << 16)
main(stream)
