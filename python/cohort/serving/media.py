"""Downloads the images, audio and video that a request references by URL.

The ML libraries would fetch any URL, some through FFmpeg, so they receive only local copies. Each host is resolved
once, and the connection uses the same IP addresses that were checked.
"""

from __future__ import annotations

import base64
import contextlib
import http.client
import ipaddress
import os
import re
import socket
import ssl
import string
import tempfile
import time
import urllib.request
from collections.abc import Iterator, Sequence
from typing import IO, Any
from urllib.parse import quote, unquote, urljoin, urlparse, urlsplit

from .formats import RequestError

# The worker sets this variable from `worker.media_hosts`.
HOSTS_VARIABLE = "COHORT_MEDIA_HOSTS"
# Link-local addresses, and the metadata services of AWS, Google, Alibaba and Azure that lie outside those ranges.
FORBIDDEN_NETWORKS = (
    "169.254.0.0/16",
    "fe80::/10",
    "fd00:ec2::/32",
    "fd20:ce::254",
    "100.100.100.200",
    "168.63.129.16",
)
# IPv6 addresses that end with an IPv4 address: mapped, translated, compatible, and NAT64.
IPV4_EMBEDDING_NETWORKS = ("::ffff:0:0/96", "::ffff:0:0:0/96", "::/96", "64:ff9b::/32")
# Strings under these keys are never opened as URLs.
TEXT_KEYS = (
    "text",
    "content",
    "question",
    "prompt",
    "candidate_labels",
    "word_boxes",
    "hypothesis_template",
    "prefix",
    "stop_sequence",
    "stop_strings",
)
# Also matches FFmpeg's protocols, which can be nested and need no slashes.
URL_START = re.compile(
    r"\s*[A-Za-z][^\s/]*://|(file|concatf?|subfile|async|cache|crypto|pipe|fd|unix|tcp|udp|https?)[:,+]\S"
)
# sentence-transformers fetches any string that is a URL with one of these extensions.
MEDIA_SUFFIX = re.compile(
    r"\.(jpe?g|png|gif|bmp|tiff|webp|mp[34]|avi|mov|wmv|flv|mkv|wav|ogg|flac|aac)$", re.IGNORECASE
)
REDIRECT_STATUSES = (301, 302, 303, 307, 308)
MAX_REDIRECTS = 20
BYTES_MAX = 2**30
IDLE_TIMEOUT_SECONDS = 60
DOWNLOAD_TIMEOUT_SECONDS = 900


def normalize_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parses an address, and unwraps an IPv4 address that is written as IPv6."""
    address = ipaddress.ip_address(text.partition("%")[0])
    # `::` and `::1` match `::/96`, but are not IPv4 addresses.
    if isinstance(address, ipaddress.IPv4Address) or int(address) <= 1:
        return address
    if any(address in ipaddress.ip_network(network) for network in IPV4_EMBEDDING_NETWORKS):
        return ipaddress.IPv4Address(address.packed[-4:])
    return address.sixtofour or address


def rule_matches(rule: str, host: str, address: str | None) -> bool:
    """Returns whether an entry of `worker.media_hosts` matches a host at one of its addresses."""
    if rule == "public":
        return address is not None and normalize_address(address).is_global
    try:
        network = ipaddress.ip_network(rule, strict=False)
    except ValueError:
        name = host.lower().rstrip(".")
        return name.endswith(rule[1:]) if rule.startswith("*.") else name == rule
    return address is not None and normalize_address(address) in network


def rejection_reason(host: str, addresses: Sequence[str], rules: Sequence[str]) -> str | None:
    """Returns the reason that a host must not be contacted, or None.

    `addresses` is empty if only a proxy can resolve the host.
    """
    if any(
        rule_matches(rule, host, address) for rule in FORBIDDEN_NETWORKS for address in addresses
    ):
        return f"`{host}` is a link-local or metadata address"

    candidates: Sequence[str | None] = addresses or [None]
    if all(any(rule_matches(rule, host, it) for rule in rules) for it in candidates):
        return None
    return (
        f"`{host}` is not among the hosts that worker.media_hosts allows "
        "(by default, those with a public address)"
    )


def configured_rules() -> list[str]:
    return os.environ.get(HOSTS_VARIABLE, "public").lower().replace(",", " ").split()


def resolve(host: str) -> list[str]:
    """Returns a host's IP addresses. Also resolves decimal, octal and hexadecimal address notations."""
    try:
        entries = socket.getaddrinfo(host.partition("%")[0].rstrip("."), 0, type=socket.SOCK_STREAM)
    except socket.gaierror:
        return []
    return [str(entry[4][0]) for entry in entries]


class PinnedAddressHandler(urllib.request.AbstractHTTPHandler):
    """Opens HTTP and HTTPS connections to the checked `addresses`, without resolving `host` again."""

    def __init__(self, host: str, addresses: list[str], is_proxied: bool) -> None:
        super().__init__()
        self.host = host
        self.addresses = addresses
        self.is_proxied = is_proxied

    def connect(self, target: tuple[str, int], *_: Any) -> socket.socket:
        failure = OSError(f"the host `{self.host}` is not known")
        for address in [target[0]] if self.is_proxied else self.addresses:
            try:
                return socket.create_connection((address, target[1]), IDLE_TIMEOUT_SECONDS)
            except OSError as error:
                failure = error
        raise failure

    def http_open(self, request: urllib.request.Request) -> http.client.HTTPResponse:
        def create_connection(host: str, *_: Any, **__: Any) -> Any:
            if request.type == "https":
                http_connection: Any = http.client.HTTPSConnection(host, context=tls_context())
            else:
                http_connection = http.client.HTTPConnection(host)
            http_connection._create_connection = self.connect
            return http_connection

        return self.do_open(create_connection, request)

    https_open = http_open


def tls_context() -> ssl.SSLContext:
    """Creates a context that trusts the system's CAs and those that the libraries' own clients trust."""
    context = ssl.create_default_context()
    with contextlib.suppress(ImportError):
        import certifi

        context.load_verify_locations(os.environ.get("REQUESTS_CA_BUNDLE") or certifi.where())
    return context


def open_checked(url: str) -> Any:
    """Checks the URL's host and sends one request, without following redirects."""
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError("expected an http or https URL")

    host = unquote(parts.hostname).encode("idna").decode()
    addresses = resolve(host)
    if reason := rejection_reason(host, addresses, configured_rules()):
        raise ValueError(reason)
    # Restrict the characters, so that a proxy cannot parse a different host than the one checked.
    if not re.fullmatch(r"[\w.-]+|[0-9a-f:.]+", host):
        raise ValueError("the host name is not valid")

    authority = (f"[{host}]" if ":" in host else host) + (f":{parts.port}" if parts.port else "")
    checked_url = quote(parts._replace(netloc=authority).geturl(), safe=string.punctuation)
    request = urllib.request.Request(checked_url, headers={"User-Agent": "cohort", "Accept": "*/*"})
    if parts.username:
        login = unquote(f"{parts.username}:{parts.password or ''}").encode()
        request.add_header("Authorization", f"Basic {base64.b64encode(login).decode()}")

    proxies = {} if urllib.request.proxy_bypass(authority) else urllib.request.getproxies()
    proxy = proxies.get(parts.scheme) or proxies.get("all")
    opener = urllib.request.OpenerDirector()
    opener.add_handler(urllib.request.ProxyHandler({parts.scheme: proxy} if proxy else {}))
    opener.add_handler(urllib.request.UnknownHandler())
    opener.add_handler(PinnedAddressHandler(host, addresses, bool(proxy)))
    return opener.open(request)


def download(url: str, file: IO[bytes], max_bytes: int) -> None:
    deadline = time.monotonic() + DOWNLOAD_TIMEOUT_SECONDS
    for _ in range(MAX_REDIRECTS + 1):
        with open_checked(url) as response:
            if response.status in REDIRECT_STATUSES and "Location" in response.headers:
                url = urljoin(url, response.headers["Location"])
                continue
            if response.status >= 300:
                raise ValueError(f"found the status {response.status}, expected 200")

            while chunk := response.read1(2**16):
                file.write(chunk)
                if file.tell() > max_bytes:
                    raise ValueError(f"expected at most {BYTES_MAX} bytes in all files")
                if time.monotonic() > deadline:
                    raise ValueError(f"it takes more than {DOWNLOAD_TIMEOUT_SECONDS} seconds")
            if response.length:
                raise ValueError("the response is incomplete")
            return
    raise ValueError(f"found more than {MAX_REDIRECTS} redirects")


def media_suffix(url: str) -> str:
    try:
        match = MEDIA_SUFFIX.search(urlparse(url).path)
    except ValueError:
        return ""
    return match[0] if match else ""


@contextlib.contextmanager
def local_copies(value: Any, takes_text: bool = False, needs_suffix: bool = False) -> Iterator[Any]:
    """Yields `value` with its URLs replaced by the paths of temporary files.

    With `takes_text`, plain inputs are treated as text. With `needs_suffix`, a URL is downloaded only if it has a
    media file extension.
    """
    bytes_left = BYTES_MAX
    text_keys = (*TEXT_KEYS, "inputs") if takes_text else TEXT_KEYS

    def fetch(url: str) -> str:
        nonlocal bytes_left
        with tempfile.NamedTemporaryFile(suffix=media_suffix(url), delete=False) as file:
            cleanup.callback(os.unlink, file.name)
            try:
                download(url.strip(), file, bytes_left)
            except (OSError, ValueError, http.client.HTTPException) as error:
                # Hide the details of protocol errors, which quote what a non-HTTP server sent.
                reason = (
                    "invalid HTTP response"
                    if isinstance(error, http.client.HTTPException)
                    else error
                )
                text = f"cannot fetch {url!r:.80}: {reason}; send the content of the file instead"
                raise RequestError(400, text) from None
            bytes_left -= file.tell()
        return file.name

    def replace_urls(part: Any, is_text: bool) -> Any:
        if isinstance(part, dict):
            # A library that expects a list would iterate over the keys and fetch them.
            if any(URL_START.match(str(key)) for key in part):
                raise RequestError(400, "found a URL as a key, expected it as a value")
            return {key: replace_urls(item, key in text_keys) for key, item in part.items()}
        if isinstance(part, list):
            return [replace_urls(item, is_text) for item in part]
        if is_text or not isinstance(part, str) or not URL_START.match(part):
            return part
        return part if needs_suffix and not media_suffix(part) else fetch(part)

    with contextlib.ExitStack() as cleanup:
        yield replace_urls(value, takes_text)
