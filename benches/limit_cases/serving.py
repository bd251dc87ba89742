"""Serving: bodies, queues and connections."""

import base64
import contextlib
import json
import socket
import time
from typing import Any

from .rig import Cluster, Refused, answer
from .samples import (
    HANDLER,
    MIB,
    curves,
    deploy,
    endpoint,
    handler,
    invoke,
    png,
    saved,
    train,
    words,
    zeros,
)
from .table import MOST, holds, refusal, refuses, row, section, tested, untried

section("Serving")
BYTES = {"content_type": "application/octet-stream"}
LARGE = "serve = { body_max = '200MiB', queue_bytes = '1GiB' }"


def send(c: Cluster, name: str, count: int, route: str = "invocations") -> str:
    return invoke(c, name, zeros(count), route, content_length=count, **BYTES)


def body(c: Cluster, _: int) -> None:
    send(c, endpoint(c), 8 * MIB)
    refusal("serve.body_max", lambda: send(c, endpoint(c), 8 * MIB + 1))


def many(c: Cluster, path: str, code: str = HANDLER) -> None:
    name = deploy(c, str(c.file("", "slow").parent), "--many", f"--code={c.file(code, 'a.py')}")
    began = time.monotonic()
    try:
        invoke(c, name, b"1", x_amzn_sagemaker_target_model=path)
    except Refused as refused:
        raise Refused(f"{refused} after {time.monotonic() - began:.0f} s") from None


SLOW = "import time\ndef model_fn(folder): time.sleep(99)"
row("body of a request")
holds("serve.body_max", body)
row("path of one of many")
refuses(
    "1,024",
    "at most {n} bytes",
    lambda c, n: many(c, ("a" * 99 + "/") * 10 + "a" * (n - 1000)),
    at="passes",
)
holds("50 s", lambda c, n: refusal(f"after {n} s", lambda: many(c, "slow", SLOW)), waits=True)
untried("15 minutes", "it would wait for as long")


def through_aws(c: Cluster, count: int) -> None:
    c.aws("sagemaker-runtime").invoke_endpoint(EndpointName=endpoint(c), Body=bytes(count))


row("body of a request to SageMaker")
refuses("25 MiB", "{n}", through_aws, config=LARGE)

ASYNC = "--async", "--async-output=s3://bucket/answers"


def queue(c: Cluster, **request: Any) -> None:
    request = {"EndpointName": endpoint(c, *ASYNC), "Body": b"1", **request}
    c.aws("sagemaker-runtime").invoke_endpoint_async(**request)


def claim(c: Cluster, count: int) -> None:
    route = f"/endpoints/{endpoint(c, *ASYNC)}/async-invocations"
    c.http("POST", route, b"", content_length=count, expect="100-continue")


def output(c: Cluster, count: int) -> None:
    name = endpoint(c, *ASYNC)
    taken = json.loads(invoke(c, name, b"bytes %d" % count, "async-invocations", **BYTES))
    c.until(
        lambda: (
            c.send("GET", route := f"/endpoints/{name}/async-invocations/{taken['id']}")
            .getresponse()
            .status
            != 202
            and route
        )
    )
    c.http("GET", f"/endpoints/{name}/async-invocations/{taken['id']}")


row("input and output of an asynchronous")
refuses("1 GiB", "{n}", claim, at="untried")
refuses("1 GiB", "{n}", output, at="untried", is_slow=True, gib=3)
refuses("128,000", MOST, lambda c, n: queue(c, Body=bytes(n)))
row("time of an asynchronous")
untried("1 hour for its upload", "it would wait for as long")
refuses("6 hours", "{n}", lambda c, n: queue(c, RequestTTLSeconds=n))
refuses("1 hour", "{n}", lambda c, n: queue(c, InvocationTimeoutSeconds=n))
row("backlog of an endpoint")
refuses("100,000", "{n}", lambda c, n: endpoint(c, *ASYNC, f"--async-backlog={n}"))
untried(
    "1,000,000", "it needs as many requests; the store's limit on a listing is tried for artifacts"
)


def counted(c: Cluster, name: str, good: str, bad: str) -> None:
    """Waits until one request is counted in one of these metrics."""

    def found() -> list[str]:
        all = curves(c, name, "--endpoint")
        return [it for it in (good, bad) if it in all and all[it]["max"]]

    if bad in c.until(found):
        raise Refused(bad)


def capture(c: Cluster, request: bytes) -> None:
    name = endpoint(c, "--capture=100", f"--capture-to=s3://bucket/{c.name()}")
    invoke(c, name, request, **BYTES)
    counted(c, name, "capture:written", "capture:lost")


row("body and response of a captured")
refuses("25 MiB", "lost", lambda c, n: capture(c, bytes(n)), config=LARGE, is_slow=True)
refuses("25 MiB", "lost", lambda c, n: capture(c, b"bytes %d" % n), is_slow=True)


def recommend(c: Cluster, count: int = 1, body: int = 4, **more: Any) -> None:
    settings = [{"replicas": 1, "threads": 1, "batch_max": n + 1} for n in range(count)]
    samples = {"content_type": "text/csv", "bodies": [base64.b64encode(bytes(body)).decode()]}
    spec = {"model": handler(c), "duration": "1s", "settings": settings, "samples": samples}
    c.command("stop", kind="recommendation", name=c.apply("recommendation", spec | more))


row("a recommendation")
refuses("100 settings", "1 to {n}", recommend)
refuses("700 KiB", "1 to {n}", lambda c, n: recommend(c, body=n // 3 * 3), step=3)
refuses("20,000", MOST, lambda c, n: recommend(c, rate=n))
refuses("10 minutes", "to 10m", lambda c, n: recommend(c, duration=f"{n}s"))
row("containers of a model")
refuses(
    "15",
    MOST,
    lambda c, n: c.cli("combine --name", c.name(), *(f"{it}={handler(c)}" for it in words(n))),
)

STREAMS = """def model_fn(folder): pass
def input_fn(body, kind): return int(body)
def predict_fn(count, model): return count
def output_fn(count, accept): return iter([bytes(count // 2), bytes(count - count // 2)])
"""


def between(c: Cluster, _: int) -> None:
    c.cli("combine --name both", saved(c, {"inference.py": STREAMS}), handler(c))
    assert invoke(c, deploy(c, "both"), b"%d" % MIB) == str(MIB)
    refusal("serve.queue_bytes", lambda: invoke(c, deploy(c, "both"), b"%d" % (MIB + 1)))


SMALL = "serve = { body_max = '1MiB', queue_bytes = '1MiB' }"
row("response of a container")
holds("serve.queue_bytes", between, config=SMALL)
row("waiting requests")
HTTP = "serve/tests/http/main.rs"
tested(
    "serve.queue_max", HTTP, "waiting_requests_are_computed_together_and_a_full_queue_is_refused"
)
tested("serve.queue_bytes", HTTP, "bodies_beyond_the_byte_budget_are_refused_before_they_are_read")


def image(c: Cluster, count: int) -> None:
    table = c.file("label,p0,p1,p2,p3\n" + "a,0,0,0,9\nb,9,0,0,0\n" * 9, "a.csv")
    model = train(c, "image-classification", table, "stop.max_steps = 1", stages=1, width=8)
    invoke(c, deploy(c, model), png(2, 2).ljust(count, b"\0"), content_type="image/png")


row("image file in a request")
refuses("16 MiB", MOST, image, config=LARGE)


def connections(c: Cluster, limit: int) -> None:
    def is_closed(peer: socket.socket) -> bool:
        with contextlib.suppress(BlockingIOError):
            return not peer.recv(1, socket.MSG_DONTWAIT)
        return False

    links: list[Any] = []
    for _ in range(limit + 1):
        assert not any(is_closed(it.sock) for it in links[:1])
        answer(link := c.send("GET", "/ping"))
        links.append(link)
    c.until(lambda: is_closed(links[0].sock))
    assert not any(is_closed(it.sock) for it in links[1:])


row("connections to the HTTP port")
holds("384", connections, config="")
row("requests that a coordinator has forwarded")
tested("384", "serve/gateway/src/load.rs", "running_requests_are_limited")

section("Clusters")


def shadow(c: Cluster, copies: int) -> None:
    """One body that counts as so many copies."""
    c.cli("deploy", handler(c), "--name", name := c.name())
    c.cli("deploy", saved(c, {"inference.py": HANDLER}), "--name", name, "--shadow=100")
    send(c, name, (copies - 1) * MIB)
    counted(c, name, "shadow:equal", "shadow:skipped")


row("copies for shadows")
refuses("128", "skipped", shadow, config=LARGE, is_slow=True)
