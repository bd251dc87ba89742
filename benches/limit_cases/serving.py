"""Checks the documented serving limits on bodies, queues and connections.

`row` selects a row of docs/reference/limits.md. Each check after it quotes a limit from that row, and
`rejects_above` also takes the expected error text. See `table.py` for options such as `at`, `step` and `config`.
"""

import base64
import contextlib
import json
import socket
import time
from typing import Any

from .rig import LimitsCluster, RejectedError, read_response
from .samples import (
    HANDLER_SOURCE,
    MIB,
    black_png,
    create_model_with_files,
    deploy,
    fetch_curves,
    handler_endpoint,
    handler_model,
    invoke,
    numbered_names,
    train,
    zero_chunks,
)
from .table import (
    AT_MOST_MESSAGE,
    assert_rejected,
    check_limit,
    covered_by_test,
    rejects_above,
    row,
    section,
    skip_limit,
)

section("Serving")
BINARY_HEADERS = {"content_type": "application/octet-stream"}
LARGE_BODY_CONFIG = "serve = { body_max = '200MiB', queue_bytes = '1GiB' }"


def send_zeros(cluster: LimitsCluster, name: str, count: int, route: str = "invocations") -> str:
    return invoke(cluster, name, zero_chunks(count), route, content_length=count, **BINARY_HEADERS)


def check_body_limit(cluster: LimitsCluster, _: int) -> None:
    send_zeros(cluster, handler_endpoint(cluster), 8 * MIB)
    assert_rejected(
        "serve.body_max", lambda: send_zeros(cluster, handler_endpoint(cluster), 8 * MIB + 1)
    )


def many(cluster: LimitsCluster, path: str, code: str = HANDLER_SOURCE) -> None:
    name = deploy(
        cluster,
        str(cluster.file("", "slow").parent),
        "--many",
        f"--code={cluster.file(code, 'a.py')}",
    )
    started_at = time.monotonic()
    try:
        invoke(cluster, name, b"1", x_amzn_sagemaker_target_model=path)
    except RejectedError as error:
        raise RejectedError(f"{error} after {time.monotonic() - started_at:.0f} s") from None


SLOW_LOADING_HANDLER = "import time\ndef model_fn(folder): time.sleep(99)"
row("body of a request")
check_limit("serve.body_max", check_body_limit)
row("path of one of many")
rejects_above(
    "1,024",
    "at most {n} bytes",
    lambda cluster, n: many(cluster, ("a" * 99 + "/") * 10 + "a" * (n - 1000)),
    at="passes",
)
check_limit(
    "50 s",
    lambda cluster, n: assert_rejected(
        f"after {n} s", lambda: many(cluster, "slow", SLOW_LOADING_HANDLER)
    ),
    waits=True,
)
skip_limit("15 minutes", "it would wait for as long")


def invoke_via_sagemaker(cluster: LimitsCluster, count: int) -> None:
    cluster.aws("sagemaker-runtime").invoke_endpoint(
        EndpointName=handler_endpoint(cluster), Body=bytes(count)
    )


row("body of a request to SageMaker")
rejects_above("25 MiB", "{n}", invoke_via_sagemaker, config=LARGE_BODY_CONFIG)

ASYNC_FLAGS = "--async", "--async-output=s3://bucket/answers"


def invoke_async(cluster: LimitsCluster, **request: Any) -> None:
    request = {"EndpointName": handler_endpoint(cluster, *ASYNC_FLAGS), "Body": b"1", **request}
    cluster.aws("sagemaker-runtime").invoke_endpoint_async(**request)


def announce_async_body(cluster: LimitsCluster, count: int) -> None:
    route = f"/endpoints/{handler_endpoint(cluster, *ASYNC_FLAGS)}/async-invocations"
    cluster.http("POST", route, b"", content_length=count, expect="100-continue")


def fetch_async_output(cluster: LimitsCluster, count: int) -> None:
    name = handler_endpoint(cluster, *ASYNC_FLAGS)
    invocation = json.loads(
        invoke(cluster, name, b"bytes %d" % count, "async-invocations", **BINARY_HEADERS)
    )
    route = f"/endpoints/{name}/async-invocations/{invocation['id']}"
    cluster.wait_until(lambda: cluster.send("GET", route).getresponse().status != 202)
    cluster.http("GET", route)


row("input and output of an asynchronous")
rejects_above("1 GiB", "{n}", announce_async_body, at="untried")
rejects_above("1 GiB", "{n}", fetch_async_output, at="untried", is_slow=True, gib=3)
rejects_above("128,000", AT_MOST_MESSAGE, lambda cluster, n: invoke_async(cluster, Body=bytes(n)))
row("time of an asynchronous")
skip_limit("1 hour for its upload", "it would wait for as long")
rejects_above("6 hours", "{n}", lambda cluster, n: invoke_async(cluster, RequestTTLSeconds=n))
rejects_above("1 hour", "{n}", lambda cluster, n: invoke_async(cluster, InvocationTimeoutSeconds=n))
row("backlog of an endpoint")
rejects_above(
    "100,000",
    "{n}",
    lambda cluster, n: handler_endpoint(cluster, *ASYNC_FLAGS, f"--async-backlog={n}"),
)
skip_limit(
    "1,000,000", "it needs as many requests; the store's limit on a listing is tried for artifacts"
)


def wait_for_outcome(
    cluster: LimitsCluster, name: str, success_metric: str, failure_metric: str
) -> None:
    """Waits until either metric counts a request, and raises if it is the failure metric."""

    def nonzero_metrics() -> list[str]:
        metrics = fetch_curves(cluster, name, "--endpoint")
        return [
            it for it in (success_metric, failure_metric) if it in metrics and metrics[it]["max"]
        ]

    if failure_metric in cluster.wait_until(nonzero_metrics):
        raise RejectedError(failure_metric)


def capture(cluster: LimitsCluster, request: bytes) -> None:
    name = handler_endpoint(cluster, "--capture=100", f"--capture-to=s3://bucket/{cluster.name()}")
    invoke(cluster, name, request, **BINARY_HEADERS)
    wait_for_outcome(cluster, name, "capture:written", "capture:lost")


row("body and response of a captured")
rejects_above(
    "25 MiB",
    "lost",
    lambda cluster, n: capture(cluster, bytes(n)),
    config=LARGE_BODY_CONFIG,
    is_slow=True,
)
rejects_above("25 MiB", "lost", lambda cluster, n: capture(cluster, b"bytes %d" % n), is_slow=True)


def request_recommendation(
    cluster: LimitsCluster, count: int = 1, body: int = 4, **extra_fields: Any
) -> None:
    settings = [{"replicas": 1, "threads": 1, "batch_max": n + 1} for n in range(count)]
    samples = {"content_type": "text/csv", "bodies": [base64.b64encode(bytes(body)).decode()]}
    spec = {
        "model": handler_model(cluster),
        "duration": "1s",
        "settings": settings,
        "samples": samples,
    }
    cluster.command(
        "stop", kind="recommendation", name=cluster.apply("recommendation", spec | extra_fields)
    )


row("a recommendation")
rejects_above("100 settings", "1 to {n}", request_recommendation)
rejects_above(
    "700 KiB",
    "1 to {n}",
    lambda cluster, n: request_recommendation(cluster, body=n // 3 * 3),
    step=3,
)
rejects_above("20,000", AT_MOST_MESSAGE, lambda cluster, n: request_recommendation(cluster, rate=n))
rejects_above(
    "10 minutes", "to 10m", lambda cluster, n: request_recommendation(cluster, duration=f"{n}s")
)
row("containers of a model")
rejects_above(
    "15",
    AT_MOST_MESSAGE,
    lambda cluster, n: cluster.cli(
        "combine --name",
        cluster.name(),
        *(f"{it}={handler_model(cluster)}" for it in numbered_names(n)),
    ),
)

STREAMING_HANDLER = """def model_fn(folder): pass
def input_fn(body, kind): return int(body)
def predict_fn(count, model): return count
def output_fn(count, accept): return iter([bytes(count // 2), bytes(count - count // 2)])
"""


def check_intermediate_response_limit(cluster: LimitsCluster, _: int) -> None:
    cluster.cli(
        "combine --name both",
        create_model_with_files(cluster, {"inference.py": STREAMING_HANDLER}),
        handler_model(cluster),
    )
    assert invoke(cluster, deploy(cluster, "both"), b"%d" % MIB) == str(MIB)
    assert_rejected(
        "serve.queue_bytes", lambda: invoke(cluster, deploy(cluster, "both"), b"%d" % (MIB + 1))
    )


SMALL_QUEUE_CONFIG = "serve = { body_max = '1MiB', queue_bytes = '1MiB' }"
row("response of a container")
check_limit("serve.queue_bytes", check_intermediate_response_limit, config=SMALL_QUEUE_CONFIG)
row("waiting requests")
HTTP_TESTS = "serve/tests/http/main.rs"
covered_by_test(
    "serve.queue_max",
    HTTP_TESTS,
    "queued_requests_are_batched_and_overflow_is_rejected",
)
covered_by_test(
    "serve.queue_bytes",
    HTTP_TESTS,
    "bodies_over_the_byte_budget_are_rejected_unread",
)


def classify_padded_image(cluster: LimitsCluster, count: int) -> None:
    table = cluster.file("label,p0,p1,p2,p3\n" + "a,0,0,0,9\nb,9,0,0,0\n" * 9, "a.csv")
    model = train(cluster, "image-classification", table, "stop.max_steps = 1", stages=1, width=8)
    invoke(
        cluster,
        deploy(cluster, model),
        black_png(2, 2).ljust(count, b"\0"),
        content_type="image/png",
    )


row("image file in a request")
rejects_above("16 MiB", AT_MOST_MESSAGE, classify_padded_image, config=LARGE_BODY_CONFIG)


def check_connection_limit(cluster: LimitsCluster, limit: int) -> None:
    def is_closed(peer: socket.socket) -> bool:
        with contextlib.suppress(BlockingIOError):
            return not peer.recv(1, socket.MSG_DONTWAIT)
        return False

    open_connections: list[Any] = []
    for _ in range(limit + 1):
        assert not any(is_closed(it.sock) for it in open_connections[:1])
        read_response(connection := cluster.send("GET", "/ping"))
        open_connections.append(connection)

    cluster.wait_until(lambda: is_closed(open_connections[0].sock))
    assert not any(is_closed(it.sock) for it in open_connections[1:])


row("connections to the HTTP port")
check_limit("384", check_connection_limit, config="")
row("requests that a coordinator has forwarded")
covered_by_test("384", "serve/gateway/src/load.rs", "running_requests_are_limited")

section("Clusters")


def invoke_with_shadow(cluster: LimitsCluster, copies: int) -> None:
    """Sends one body that is large enough to count as `copies` shadow requests."""
    cluster.cli("deploy", handler_model(cluster), "--name", name := cluster.name())
    cluster.cli(
        "deploy",
        create_model_with_files(cluster, {"inference.py": HANDLER_SOURCE}),
        "--name",
        name,
        "--shadow=100",
    )
    send_zeros(cluster, name, (copies - 1) * MIB)
    wait_for_outcome(cluster, name, "shadow:equal", "shadow:skipped")


row("copies for shadows")
rejects_above("128", "skipped", invoke_with_shadow, config=LARGE_BODY_CONFIG, is_slow=True)
