"""Checks the documented limits of the console, notebooks and app WebSockets.

`row` selects a row of docs/reference/limits.md. Each check after it quotes a limit from that row, and
`rejects_above` also takes the expected error text. `at` says what to expect exactly at the limit, and `config`,
even if empty, gives the check its own cluster (see `table.py`).
"""

import http.server
import json
import re
import sys
import threading
import time
import urllib.parse
from typing import Any

from .rig import LimitsCluster, RejectedError, free_port, read_response
from .samples import MIB, gzip_repeated, numbered_names, submit_command
from .table import (
    AT_MOST_MESSAGE,
    assert_rejected,
    assert_times_out,
    check_limit,
    rejects_above,
    row,
    section,
    skip_limit,
    truncates_to,
)

section("The console")


def start_upload(cluster: LimitsCluster, name: str, length: int, **query: Any) -> Any:
    path = "/data/upload?" + urllib.parse.urlencode({"uri": f"s3://bucket/{name}", **query})
    return cluster.send("POST", path, b"x", content_length=length, **cluster.browser)


row("an upload")
rejects_above(
    "10 GiB",
    "10.0 GiB",
    lambda cluster, n: read_response(start_upload(cluster, "a", n)),
    at="untried",
)
rejects_above(
    "10 GiB", "10.0 GiB", lambda cluster, n: read_response(start_upload(cluster, "a", 1, check=n))
)
check_limit(
    "2 minutes",
    lambda cluster, n: assert_times_out(
        n, "was interrupted", lambda: read_response(start_upload(cluster, "a", 2))
    ),
    waits=True,
)
rejects_above(
    "255", AT_MOST_MESSAGE, lambda cluster, n: read_response(start_upload(cluster, "a" * n, 1))
)


def measure_preview_bytes(cluster: LimitsCluster, count: int) -> int:
    """Returns how many bytes the preview reads from a table of at least `count` bytes with 1 MiB rows."""
    table = gzip_repeated(b"a\n" + b"x" * (MIB - 3) + b"\n", b"x" * (MIB - 1) + b"\n", count // MIB)
    page = cluster.page("/data", uri=cluster.upload(table, "a.csv.gz"))
    return int(re.findall(r"first (\d+) rows", page)[0]) * MIB


row("a preview of a table")
truncates_to("32 MiB", measure_preview_bytes)
row("columns of the table")
rejects_above(
    "200",
    AT_MOST_MESSAGE,
    lambda cluster, n: cluster.page("/runs", column=numbered_names(n, "tags.t")),
)


def render_figures(cluster: LimitsCluster, figures: list[dict[str, Any]], size: int = 0) -> str:
    text = json.dumps([{"title": "t", **it} for it in figures])
    file = "open(os.environ['CLUSTER_MODEL_DIR'] + '/pictures.json', 'w')"
    page = cluster.page(
        f"/records/model/{cluster.python(f'import os; {file}.write({text!r}.ljust({size}))')}:1"
    )
    if error_match := re.search("visualizations cannot be read.{200}", page):
        raise RejectedError(error_match[0])
    return page


def count_shown_items(cluster: LimitsCluster, *figures: dict[str, Any]) -> int:
    return int(
        re.findall(r"These are the first (\d+) of", render_figures(cluster, list(figures)))[0]
    )


BAR_CHART = {"type": "bars", "bars": [["a", 1]]}
BOUNDING_BOX = {"label": "a", "corners": [0, 0, 1, 1], "score": 1}
row("pictures of a model")
truncates_to("24", lambda cluster, n: count_shown_items(cluster, *[BAR_CHART] * n))
rejects_above("32 MiB", "{n}", lambda cluster, n: render_figures(cluster, [BAR_CHART], n))
truncates_to(
    "2,500",
    lambda cluster, n: count_shown_items(cluster, {"type": "residuals", "points": [[1, 2]] * n}),
)
truncates_to(
    "50",
    lambda cluster, n: count_shown_items(
        cluster, {"type": "confusion", "labels": numbered_names(n), "counts": [[1] * n] * n}
    ),
)
truncates_to(
    "200", lambda cluster, n: count_shown_items(cluster, BAR_CHART | {"bars": [["a", 1]] * n})
)
truncates_to(
    "500",
    lambda cluster, n: count_shown_items(
        cluster, {"type": "boxes", "jpeg": "", "size": [9, 9], "boxes": [BOUNDING_BOX] * n}
    ),
)


def sign_in(cluster: LimitsCluster, size: int = 0, delay: int = 0) -> Any:
    """Starts a sign-in with a mock OpenID provider that pads or delays its discovery document."""
    issuer = re.findall("issuer = '(.*?)'", (cluster.folder / "cluster.toml").read_text())[0]
    endpoint_keys = ("authorization_endpoint", "token_endpoint", "jwks_uri")
    discovery_document = (
        json.dumps({"issuer": issuer} | dict.fromkeys(endpoint_keys, issuer)).ljust(size).encode()
    )

    class MockProvider(http.server.BaseHTTPRequestHandler):
        def handle(self) -> None:
            self.connection.recv(9999)
            time.sleep(delay)
            if not delay:
                self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + discovery_document)

    with http.server.HTTPServer(("127.0.0.1", int(issuer.split(":")[2])), MockProvider) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        response = cluster.send("GET", "/sign-in/openid").getresponse()

    if response.status >= 400:
        raise RejectedError(re.sub("<.*?>", " ", response.read().decode()))
    return response


def openid_config() -> str:
    return f"openid = {{ issuer = 'http://127.0.0.1:{free_port()}', client_id = 'c' }}"


def check_sign_in_expiry(cluster: LimitsCluster, seconds: int) -> None:
    """Checks the cookie's lifetime. A pending sign-in is stored only in that cookie, and not on the server."""
    assert f"Max-Age={seconds}" in sign_in(cluster).headers["set-cookie"]


row("a response of the OpenID")
rejects_above("1 MiB", "more than 1 MiB", sign_in, config=openid_config())
check_limit(
    "15 seconds",
    lambda cluster, n: assert_times_out(n, "provider", lambda: sign_in(cluster, delay=n + 20)),
    waits=True,
    config=openid_config(),
)
row("a sign-in at the provider")
check_limit("15 minutes", check_sign_in_expiry, config=openid_config())


def create_key_in_console(cluster: LimitsCluster, seconds: int) -> None:
    cluster.cli("user add", user := cluster.name(), "--role=default=member", "--without-roles")
    user_key = cluster.json("key create --expires=365d --user", user)["key"]
    cluster.cli("user add", cluster.name(), "--administrator")
    cluster.cli("roles on --strict=false")

    headers = {"content_type": "application/x-www-form-urlencoded", **cluster.browser}
    response = cluster.send("POST", "/sign-in", f"key={user_key}".encode(), **headers).getresponse()
    headers["cookie"] = response.headers["set-cookie"].split(";")[0]
    cluster.http("POST", "/team/keys", f"label=k&expires={seconds}s".encode(), **headers)


row("a key that a user creates")
rejects_above("90 days", "at most 90d", create_key_in_console, config="")


def compare_runs(cluster: LimitsCluster, count: int) -> None:
    experiment = cluster.mlflow("experiments/create", name=cluster.name())["experiment_id"]
    cluster.map_parallel(
        range(count), lambda _: cluster.mlflow("runs/create", experiment_id=experiment)
    )
    cluster.page("/compare", all=1, experiment=experiment)


def count_shown_parameters(cluster: LimitsCluster, runs: int, parameters_per_run: int) -> int:
    """Returns how many parameters the comparison page shows."""
    ids = [cluster.create_run() for _ in range(runs)]
    cluster.map_parallel(
        ids,
        lambda it: cluster.command(
            "log", run=it, parameters=dict.fromkeys(numbered_names(parameters_per_run, "shown"), it)
        ),
    )
    return len(
        set(re.findall(r"shown\d+", cluster.page("/compare", run=ids).partition("differences")[2]))
    )


row("runs in one comparison")
rejects_above("1,000", "more than {n} runs", compare_runs, is_slow=True)
skip_limit("200", "only a script in the browser counts the ticks")
row("values of one section")
truncates_to("1,500", lambda cluster, n: 2 * count_shown_parameters(cluster, 2, n // 2 + 1))
truncates_to("at least 6", lambda cluster, n: count_shown_parameters(cluster, 300, n), is_slow=True)

section("Notebooks")


def render_notebook_output(cluster: LimitsCluster, count: int) -> None:
    cell: Any = {
        "cell_type": "code",
        "source": f"from IPython.display import HTML; HTML('x' * {count})",
        "metadata": {},
        "outputs": [],
        "execution_count": None,
    }
    kernel = {"kernelspec": {"name": "python3", "display_name": "Python"}}
    notebook = {"nbformat": 4, "nbformat_minor": 4, "metadata": kernel, "cells": [cell]}

    folder = cluster.file(json.dumps(notebook), "a.ipynb").parent
    cluster.cli("run --name", name := cluster.name(), "a.ipynb", cwd=folder)
    cluster.page(f"/notebook-runs/{name}")


row("a script that runs")
rejects_above(
    "64 KiB",
    AT_MOST_MESSAGE,
    lambda cluster, n: cluster.apply("lifecycle-config", {"on_start": "#" * n}),
)
skip_limit("30 minutes", "it would wait for as long")
row("the result of cluster run")
rejects_above("64 MiB", "{n}", render_notebook_output, at="untried", is_slow=True, gib=2)
row("files in its folder")
skip_limit(
    "about 500,000; the worker lists them every 2 seconds", "it is advice, and nothing is refused"
)

section("Clusters")
WEBSOCKET_APP = """import os, socket
server, peers = socket.create_server(("127.0.0.1", 0)), []
print(server.getsockname()[1], file=open(os.environ["COHORT_APP_PORT_FILE"], "w"), flush=True)
while peer := server.accept()[0]:
    peers.append(peer)
    peer.recv(9999)
    peer.send(b"HTTP/1.1 101 OK\\r\\nconnection: upgrade\\r\\nupgrade: websocket\\r\\n\\r\\n")
"""


def check_websocket_limit(cluster: LimitsCluster, limit: int) -> None:
    def sign_in_to_app(name: str) -> tuple[str, dict[str, Any]]:
        def redirect_location() -> Any:
            return (
                cluster.send("GET", f"/apps/{name}", **cluster.browser)
                .getresponse()
                .headers["location"]
            )

        link = urllib.parse.urlsplit(cluster.wait_until(redirect_location))
        response = cluster.send("GET", f"{link.path}?{link.query}", port=link.port).getresponse()
        headers = {"cookie": response.headers["set-cookie"].split(";")[0], "authorization": ""}
        headers |= {"origin": f"http://{link.netloc}", "connection": "upgrade"}
        return f"/apps/{name}/", headers | {"upgrade": "websocket", "port": link.port}

    def connect(number: int) -> Any:
        path, headers = apps[number % len(apps)]
        while (
            response := (connection := cluster.send("GET", path, **headers)).getresponse()
        ).status != 101:
            if "not ready yet" not in (text := response.read().decode()):
                raise RejectedError(text)
            time.sleep(0.2)
        return connection, response

    apps = [
        sign_in_to_app(
            submit_command(cluster, app=True, argv=[sys.executable, "-c", WEBSOCKET_APP])
        )
        for _ in range(8)
    ]
    open_sockets = [connect(number) for number in range(limit)]
    assert_rejected(f"{limit} WebSockets", lambda: connect(len(open_sockets)))


row("open WebSockets")
check_limit("1,024", check_websocket_limit, config="")
