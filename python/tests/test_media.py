"""Tests the guard on media URLs in inference requests. Even if the guard fails, these tests can reach only their
own server.
"""

import http.server
import os
import socket
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from cohort.serving import media, pipelines
from cohort.serving.formats import RequestError
from cohort.serving.hub.sentences import SentenceModel

LINK_LOCAL_HOSTS = [
    "169.254.7.7",
    "169.254.7.7.",
    "169.254.1799",
    "2851997447",
    "0xa9fe0707",
    "0251.0376.7.7",
    "%31%36%39.254.7.7",
    "169\u3002254\u30027\u30027",
    "files.test@169.254.7.7:8080",
    "[::ffff:169.254.7.7]",
    "[::ffff:a9fe:707]",
    "[64:ff9b::a9fe:707]",
    "[2002:a9fe:707::1]",
    "[FE80::7]",
    "[fe80::7%25lo]",
    "inner.test",
    "mixed.test",
]


class MediaRequestHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.server.paths.append(self.path)
        target = "/loop" if self.path == "/loop" else self.path.partition("?to=")[2]
        self.send_response(302 if target else 200)
        self.send_header("Location", target)
        self.send_header("Content-Length", "9" if self.path == "/cut" else "6")
        self.end_headers()
        self.wfile.write(b"pixels")


@pytest.fixture(autouse=True)
def server(monkeypatch):
    """Starts a loopback server, mocks DNS, and blocks connections to any other address."""
    server = http.server.HTTPServer(("127.0.0.1", 0), MediaRequestHandler)
    server.url = f"http://files.test:{server.server_port}"
    server.paths = []
    server.lookups = []

    dns_records = {
        "files.test": ["127.0.0.1"],
        "inner.test": ["169.254.7.7"],
        "mixed.test": ["127.0.0.1", "169.254.7.7"],
    }
    real_lookup = socket.getaddrinfo
    real_connect = socket.socket.connect

    def lookup(host, port, *_, **__):
        server.lookups.append(host)
        options = {"type": socket.SOCK_STREAM, "flags": socket.AI_NUMERICHOST}
        return [
            real_lookup(address, port, **options)[0] for address in dns_records.get(host, [host])
        ]

    def connect(self, address):
        if address != server.server_address:
            pytest.fail(f"the guard has let {address} pass")
        real_connect(self, address)

    monkeypatch.setattr(socket, "getaddrinfo", lookup)
    monkeypatch.setattr(socket.socket, "connect", connect)
    for name in list(os.environ):
        if name.lower().endswith("_proxy"):
            monkeypatch.delenv(name)
    monkeypatch.setenv(media.HOSTS_VARIABLE, "files.test,far.test")

    threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
    yield server
    server.shutdown()
    server.server_close()


def predict(inputs, respond=lambda path: Path(path).read_bytes(), task="image-classification"):
    def model(given):
        return respond(given)

    model.processor = object()
    model.task = task
    return pipelines.predict({"inputs": inputs}, model)


@pytest.mark.parametrize(
    ("host", "addresses", "rules", "is_allowed"),
    [
        ("a.test", ["10.0.0.1", "::1"], ["a.test"], True),
        ("a.test", ["169.254.169.254"], ["a.test"], False),
        ("a.test", ["fd00:ec2::254"], ["a.test"], False),
        ("a.test", ["100.100.100.200"], ["a.test"], False),
        ("a.test", ["169.254.7.7"], ["a.test", "0.0.0.0/0"], False),
        ("a.test", ["8.8.8.8"], [], False),
        ("a.test", ["8.8.8.8"], ["public"], True),
        ("a.test", ["8.8.8.8", "::ffff:127.0.0.1"], ["public"], False),
        ("a.test", [], ["public"], False),
        ("a.test", ["10.1.2.3"], ["public", "10.1.0.0/16"], True),
        ("B.a.test.", [], ["*.a.test"], True),
        ("ba.test", ["8.8.8.8"], ["*.a.test", "a.test"], False),
    ],
)
def test_host_rules_allow_or_reject_addresses(host, addresses, rules, is_allowed):
    assert (media.rejection_reason(host, addresses, rules) is None) == is_allowed


@pytest.mark.parametrize("host", LINK_LOCAL_HOSTS)
def test_link_local_addresses_are_rejected_even_after_a_redirect(server, host):
    with pytest.raises(RequestError, match="link-local"):
        predict(f"HTTPS://{host}/a.png")
    with pytest.raises(RequestError, match="link-local"):
        predict(f"{server.url}/?to=http://{host}/a.png")
    assert len(server.paths) == 1


def test_private_addresses_are_rejected_by_default(server, monkeypatch):
    monkeypatch.delenv(media.HOSTS_VARIABLE)
    with pytest.raises(RequestError, match="media_hosts"):
        predict(server.url)
    assert server.paths == []
    assert media.rejection_reason("a.test", ["8.8.8.8"], media.configured_rules()) is None


def test_only_the_hosts_in_the_setting_are_requested(server, monkeypatch):
    assert predict(f"{server.url}/?to=/a b.png") == b"pixels"
    # Each request resolves its host once, because a second lookup could return a different address.
    assert server.lookups.count("files.test") == len(server.paths) == 2
    assert not Path(predict(server.url, respond=str)).exists()

    monkeypatch.setenv(media.HOSTS_VARIABLE, "public,files.test")
    assert predict(server.url) == b"pixels"
    with pytest.raises(RequestError, match="media_hosts"):
        predict(f"{server.url}/?to=http://127.0.0.1:{server.server_port}/")


def test_only_allowed_hosts_are_requested_through_a_proxy(server, monkeypatch):
    monkeypatch.setenv("http_proxy", server.url)
    assert predict("http://far.test/a.png") == b"pixels"
    for host in [*LINK_LOCAL_HOSTS, "169.254.7.7%2f.far.test"]:
        with pytest.raises(RequestError):
            predict(f"http://{host}/")
    assert server.paths == ["http://far.test/a.png"]


def test_bad_downloads_are_rejected(server, monkeypatch):
    monkeypatch.setattr(media, "BYTES_MAX", 10)
    for inputs, expected in [
        (f"concat:{__file__}", "expected an http"),
        ("tcp://inner.test:80", "expected an http"),
        ("async:http://inner.test/", "expected an http"),
        (f"{server.url}/?to=file://{__file__}", "expected an http"),
        (f"{server.url}/loop", "redirects"),
        (f"{server.url}/cut", "incomplete"),
        ([server.url, server.url], "at most 10 bytes"),
    ]:
        with pytest.raises(RequestError, match=expected):
            predict(inputs)


def test_text_inputs_are_not_fetched_and_nested_urls_are_checked():
    url = "http://inner.test/a.png"
    assert predict({"question": url}, respond=dict) == {"question": url}
    assert predict(url, respond=str, task="text-to-audio") == url
    chat = [{"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}]
    with pytest.raises(RequestError, match="link-local"):
        predict({"text": chat})

    sentences = SentenceModel("sentence-similarity", "model", {})
    sentences.embedder = SimpleNamespace(modalities=["text"], encode=lambda texts, **_: texts)
    assert sentences.embed([url]) == [url]
    sentences.embedder.modalities.append("image")
    assert sentences.embed(["http://inner.test/page"]) == ["http://inner.test/page"]
    with pytest.raises(RequestError, match="link-local"):
        sentences.embed([url])
