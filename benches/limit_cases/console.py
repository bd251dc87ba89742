"""The console, notebooks and the WebSockets of apps."""

import http.server
import json
import re
import sys
import threading
import time
import urllib.parse
from typing import Any

from .rig import Cluster, Refused, answer, free_port
from .samples import MIB, packed, submit, words
from .table import MOST, holds, keeps, refusal, refuses, row, section, times_out, untried

section("The console")


def upload(c: Cluster, name: str, length: int, **query: Any) -> Any:
    path = "/data/upload?" + urllib.parse.urlencode({"uri": f"s3://bucket/{name}", **query})
    return c.send("POST", path, b"x", content_length=length, **c.browser)


row("an upload")
refuses("10 GiB", "10.0 GiB", lambda c, n: answer(upload(c, "a", n)), at="untried")
refuses("10 GiB", "10.0 GiB", lambda c, n: answer(upload(c, "a", 1, check=n)))
holds(
    "2 minutes",
    lambda c, n: times_out(n, "broke off", lambda: answer(upload(c, "a", 2))),
    waits=True,
)
refuses("255", MOST, lambda c, n: answer(upload(c, "a" * n, 1)))


def preview(c: Cluster, count: int) -> int:
    """How much of a table with rows of 1 MiB is read, if that is at least as much."""
    table = packed(b"a\n" + b"x" * (MIB - 3) + b"\n", b"x" * (MIB - 1) + b"\n", count // MIB)
    page = c.page("/data", uri=c.upload(table, "a.csv.gz"))
    return int(re.findall(r"first (\d+) rows", page)[0]) * MIB


row("a preview of a table")
keeps("32 MiB", preview)
row("columns of the table")
refuses("200", MOST, lambda c, n: c.page("/runs", column=words(n, "tags.t")))


def pictures(c: Cluster, figures: list[dict[str, Any]], size: int = 0) -> str:
    text = json.dumps([{"title": "t", **it} for it in figures])
    file = "open(os.environ['CLUSTER_MODEL_DIR'] + '/pictures.json', 'w')"
    page = c.page(
        f"/records/model/{c.python(f'import os; {file}.write({text!r}.ljust({size}))')}:1"
    )
    if found := re.search("pictures cannot be read.{200}", page):
        raise Refused(found[0])
    return page


def shown(c: Cluster, *figures: dict[str, Any]) -> int:
    return int(re.findall(r"These are the first (\d+) of", pictures(c, list(figures)))[0])


BARS = {"type": "bars", "bars": [["a", 1]]}
BOX = {"label": "a", "corners": [0, 0, 1, 1], "score": 1}
row("pictures of a model")
keeps("24", lambda c, n: shown(c, *[BARS] * n))
refuses("32 MiB", "{n}", lambda c, n: pictures(c, [BARS], n))
keeps("2,500", lambda c, n: shown(c, {"type": "residuals", "points": [[1, 2]] * n}))
keeps(
    "50", lambda c, n: shown(c, {"type": "confusion", "labels": words(n), "counts": [[1] * n] * n})
)
keeps("200", lambda c, n: shown(c, BARS | {"bars": [["a", 1]] * n}))
keeps(
    "500", lambda c, n: shown(c, {"type": "boxes", "jpeg": "", "size": [9, 9], "boxes": [BOX] * n})
)


def sign_in(c: Cluster, size: int = 0, delay: int = 0) -> Any:
    """Begins to sign in at a provider that pads and delays its description."""
    issuer = re.findall("issuer = '(.*?)'", (c.folder / "cluster.toml").read_text())[0]
    places = ("authorization_endpoint", "token_endpoint", "jwks_uri")
    about = json.dumps({"issuer": issuer} | dict.fromkeys(places, issuer)).ljust(size).encode()

    class Provider(http.server.BaseHTTPRequestHandler):
        def handle(self) -> None:
            self.connection.recv(9999)
            time.sleep(delay)
            if not delay:
                self.wfile.write(b"HTTP/1.0 200 OK\r\n\r\n" + about)

    with http.server.HTTPServer(("127.0.0.1", int(issuer.split(":")[2])), Provider) as server:
        threading.Thread(target=server.handle_request, daemon=True).start()
        response = c.send("GET", "/sign-in/openid").getresponse()
    if response.status >= 400:
        raise Refused(re.sub("<.*?>", " ", response.read().decode()))
    return response


def provider() -> str:
    return f"openid = {{ issuer = 'http://127.0.0.1:{free_port()}', client_id = 'c' }}"


def attempt_ends(c: Cluster, seconds: int) -> None:
    """Only the browser remembers an attempt."""
    assert f"Max-Age={seconds}" in sign_in(c).headers["set-cookie"]


row("a response of the OpenID")
refuses("1 MiB", "more than 1 MiB", sign_in, config=provider())
holds(
    "15 seconds",
    lambda c, n: times_out(n, "provider", lambda: sign_in(c, delay=n + 20)),
    waits=True,
    config=provider(),
)
row("a sign-in at the provider")
holds("15 minutes", attempt_ends, config=provider())


def key(c: Cluster, seconds: int) -> None:
    c.cli("user add", user := c.name(), "--role=default=member")
    own = c.json("key create --expires=365d --user", user)["key"]
    c.cli("user add", c.name(), "--administrator")
    c.cli("roles on")
    form = {"content_type": "application/x-www-form-urlencoded", **c.browser}
    response = c.send("POST", "/sign-in", f"key={own}".encode(), **form).getresponse()
    form["cookie"] = response.headers["set-cookie"].split(";")[0]
    c.http("POST", "/team/keys", f"label=k&expires={seconds}s".encode(), **form)


row("a key that a user creates")
refuses("90 days", "at most 90d", key, config="")


def compare(c: Cluster, count: int) -> None:
    experiment = c.mlflow("experiments/create", name=c.name())["experiment_id"]
    c.each(range(count), lambda _: c.mlflow("runs/create", experiment_id=experiment))
    c.page("/compare", all=1, experiment=experiment)


def values(c: Cluster, runs: int, each: int) -> int:
    """How many of the parameters are shown."""
    ids = [c.run() for _ in range(runs)]
    c.each(
        ids, lambda it: c.command("log", run=it, parameters=dict.fromkeys(words(each, "shown"), it))
    )
    return len(
        set(re.findall(r"shown\d+", c.page("/compare", run=ids).partition("differences")[2]))
    )


row("runs in one comparison")
refuses("1,000", "more than {n} runs", compare, is_slow=True)
untried("200", "only a script in the browser counts the ticks")
row("values of one section")
keeps("1,500", lambda c, n: 2 * values(c, 2, n // 2 + 1))
keeps("at least 6", lambda c, n: values(c, 300, n), is_slow=True)

section("Notebooks")


def result(c: Cluster, count: int) -> None:
    cell: Any = {
        "cell_type": "code",
        "source": f"from IPython.display import HTML; HTML('x' * {count})",
        "metadata": {},
        "outputs": [],
        "execution_count": None,
    }
    kernel = {"kernelspec": {"name": "python3", "display_name": "Python"}}
    notebook = {"nbformat": 4, "nbformat_minor": 4, "metadata": kernel, "cells": [cell]}
    folder = c.file(json.dumps(notebook), "a.ipynb").parent
    c.cli("run --name", name := c.name(), "a.ipynb", cwd=folder)
    c.page(f"/notebook-runs/{name}")


row("a script that runs")
refuses("64 KiB", MOST, lambda c, n: c.apply("lifecycle-config", {"on_start": "#" * n}))
untried("30 minutes", "it would wait for as long")
row("the result of cluster run")
refuses("64 MiB", "{n}", result, at="untried", is_slow=True, gib=2)
row("files in its folder")
untried(
    "about 500,000; the worker lists them every 2 seconds", "it is advice, and nothing is refused"
)

section("Clusters")
APP = """import os, socket
server, peers = socket.create_server(("127.0.0.1", 0)), []
print(server.getsockname()[1], file=open(os.environ["COHORT_APP_PORT_FILE"], "w"), flush=True)
while peer := server.accept()[0]:
    peers.append(peer)
    peer.recv(9999)
    peer.send(b"HTTP/1.1 101 OK\\r\\nconnection: upgrade\\r\\nupgrade: websocket\\r\\n\\r\\n")
"""


def sockets(c: Cluster, limit: int) -> None:
    def enter(name: str) -> tuple[str, dict[str, Any]]:
        def moved() -> Any:
            return c.send("GET", f"/apps/{name}", **c.browser).getresponse().headers["location"]

        link = urllib.parse.urlsplit(c.until(moved))
        response = c.send("GET", f"{link.path}?{link.query}", port=link.port).getresponse()
        headers = {"cookie": response.headers["set-cookie"].split(";")[0], "authorization": ""}
        headers |= {"origin": f"http://{link.netloc}", "connection": "upgrade"}
        return f"/apps/{name}/", headers | {"upgrade": "websocket", "port": link.port}

    def connect(number: int) -> Any:
        path, headers = apps[number % len(apps)]
        while (response := (link := c.send("GET", path, **headers)).getresponse()).status != 101:
            if "not ready yet" not in (text := response.read().decode()):
                raise Refused(text)
            time.sleep(0.2)
        return link, response

    apps = [enter(submit(c, app=True, argv=[sys.executable, "-c", APP])) for _ in range(8)]
    held = [connect(number) for number in range(limit)]
    refusal(f"{limit} WebSockets", lambda: connect(len(held)))


row("open WebSockets")
holds("1,024", sockets, config="")
