"""Downloads the images, recordings and videos that a request names by URL.

The libraries would fetch any address, some of them through FFmpeg. So they only get local copies.
Every host is resolved once, and the connection goes to the addresses that were checked.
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

from .formats import Refused

# The worker sets it from `worker.media_hosts`.
HOSTS_VARIABLE = "COHORT_MEDIA_HOSTS"
# Link-local addresses, and the other metadata services of AWS, Google, Alibaba and Azure.
FORBIDDEN_NETWORKS = (
    "169.254.0.0/16",
    "fe80::/10",
    "fd00:ec2::/32",
    "fd20:ce::254",
    "100.100.100.200",
    "168.63.129.16",
)
# IPv6 addresses that end with an IPv4 address: mapped, translated, compatible, and NAT64.
EMBEDDING_NETWORKS = ("::ffff:0:0/96", "::ffff:0:0:0/96", "::/96", "64:ff9b::/32")
# The strings below these keys are never opened.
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
# Also FFmpeg's protocols, which can be nested and need no slashes.
URL_START = re.compile(
    r"\s*[A-Za-z][^\s/]*://|(file|concatf?|subfile|async|cache|crypto|pipe|fd|unix|tcp|udp|https?)[:,+]\S"
)
# sentence-transformers opens a text if it is a URL with such an ending.
MEDIA_SUFFIX = re.compile(
    r"\.(jpe?g|png|gif|bmp|tiff|webp|mp[34]|avi|mov|wmv|flv|mkv|wav|ogg|flac|aac)$", re.IGNORECASE
)
REDIRECTS = (301, 302, 303, 307, 308)
REDIRECTS_MAX = 20
BYTES_MAX = 2**30
SILENCE_SECONDS = 60
DOWNLOAD_SECONDS = 900


def plain_address(text: str) -> ipaddress.IPv4Address | ipaddress.IPv6Address:
    """Parses an address, and unwraps an IPv4 address that is written as IPv6."""
    address = ipaddress.ip_address(text.partition("%")[0])
    if isinstance(address, ipaddress.IPv4Address) or int(address) <= 1:
        return address
    if any(address in ipaddress.ip_network(network) for network in EMBEDDING_NETWORKS):
        return ipaddress.IPv4Address(address.packed[-4:])
    return address.sixtofour or address


def matches(rule: str, host: str, address: str | None) -> bool:
    """Whether an entry of `worker.media_hosts` allows a host at one of its addresses."""
    if rule == "public":
        return address is not None and plain_address(address).is_global
    try:
        network = ipaddress.ip_network(rule, strict=False)
    except ValueError:
        name = host.lower().rstrip(".")
        return name.endswith(rule[1:]) if rule.startswith("*.") else name == rule
    return address is not None and plain_address(address) in network


def refusal(host: str, addresses: Sequence[str], rules: Sequence[str] | None) -> str | None:
    """Says why a host must not be contacted. It has no addresses if only a proxy can resolve it."""
    if any(matches(rule, host, address) for rule in FORBIDDEN_NETWORKS for address in addresses):
        return f"`{host}` is a link-local or metadata address"

    candidates: Sequence[str | None] = addresses or [None]
    if rules is None or all(any(matches(rule, host, it) for rule in rules) for it in candidates):
        return None
    return f"`{host}` is not among the hosts that worker.media_hosts allows"


def configured_rules() -> list[str] | None:
    text = os.environ.get(HOSTS_VARIABLE)
    return None if text is None else text.lower().replace(",", " ").split()


def resolve(host: str) -> list[str]:
    """The resolver also reads the decimal, octal and hexadecimal spellings of an address."""
    try:
        found = socket.getaddrinfo(host.partition("%")[0].rstrip("."), 0, type=socket.SOCK_STREAM)
    except socket.gaierror:
        return []
    return [str(entry[4][0]) for entry in found]


class CheckedHandler(urllib.request.AbstractHTTPHandler):
    """Opens HTTP and HTTPS connections, at which `host` stands for the checked `addresses`."""

    def __init__(self, host: str, addresses: list[str], is_proxied: bool) -> None:
        super().__init__()
        self.host = host
        self.addresses = addresses
        self.is_proxied = is_proxied

    def connect(self, target: tuple[str, int], *_: Any) -> socket.socket:
        failure = OSError(f"the host `{self.host}` is not known")
        for address in [target[0]] if self.is_proxied else self.addresses:
            try:
                return socket.create_connection((address, target[1]), SILENCE_SECONDS)
            except OSError as error:
                failure = error
        raise failure

    def http_open(self, request: urllib.request.Request) -> http.client.HTTPResponse:
        def connection(host: str, *_: Any, **__: Any) -> Any:
            if request.type == "https":
                made: Any = http.client.HTTPSConnection(host, context=tls_context())
            else:
                made = http.client.HTTPConnection(host)
            made._create_connection = self.connect
            return made

        return self.do_open(connection, request)

    https_open = http_open


def tls_context() -> ssl.SSLContext:
    """Trusts the same authorities as the libraries' own clients, besides those of the system."""
    context = ssl.create_default_context()
    with contextlib.suppress(ImportError):
        import certifi

        context.load_verify_locations(os.environ.get("REQUESTS_CA_BUNDLE") or certifi.where())
    return context


def open_checked(url: str) -> Any:
    """Sends one request, and follows no redirect."""
    parts = urlsplit(url)
    if parts.scheme not in ("http", "https") or not parts.hostname:
        raise ValueError("expected an http or https URL")

    host = unquote(parts.hostname).encode("idna").decode()
    addresses = resolve(host)
    if reason := refusal(host, addresses, configured_rules()):
        raise ValueError(reason)
    # A proxy must not read another host out of the name than the one that was checked.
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
    opener.add_handler(CheckedHandler(host, addresses, bool(proxy)))
    return opener.open(request)


def download(url: str, file: IO[bytes], bytes_max: int) -> None:
    deadline = time.monotonic() + DOWNLOAD_SECONDS
    for _ in range(REDIRECTS_MAX + 1):
        with open_checked(url) as response:
            if response.status in REDIRECTS and "Location" in response.headers:
                url = urljoin(url, response.headers["Location"])
                continue
            if response.status >= 300:
                raise ValueError(f"found the status {response.status}, expected 200")

            while chunk := response.read1(2**16):
                file.write(chunk)
                if file.tell() > bytes_max:
                    raise ValueError(f"expected at most {BYTES_MAX} bytes in all files")
                if time.monotonic() > deadline:
                    raise ValueError(f"it takes more than {DOWNLOAD_SECONDS} seconds")
            if response.length:
                raise ValueError("the response is incomplete")
            return
    raise ValueError(f"found more than {REDIRECTS_MAX} redirects")


def media_suffix(url: str) -> str:
    try:
        found = MEDIA_SUFFIX.search(urlparse(url).path)
    except ValueError:
        return ""
    return found[0] if found else ""


@contextlib.contextmanager
def local_copies(value: Any, takes_text: bool = False, needs_suffix: bool = False) -> Iterator[Any]:
    """Yields `value` with the paths of temporary files in the place of its URLs.

    With `takes_text`, plain inputs are texts.
    With `needs_suffix`, a URL stays a text unless it ends like a media file.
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
                # Such an error quotes what another kind of server has sent.
                reason = "no valid HTTP" if isinstance(error, http.client.HTTPException) else error
                text = f"cannot fetch {url!r:.80}: {reason}; send the content of the file instead"
                raise Refused(400, text) from None
            bytes_left -= file.tell()
        return file.name

    def replace(part: Any, is_text: bool) -> Any:
        if isinstance(part, dict):
            # A library that expects a list would take the keys for its items.
            if any(URL_START.match(str(key)) for key in part):
                raise Refused(400, "found a URL as a key, expected it as a value")
            return {key: replace(item, key in text_keys) for key, item in part.items()}
        if isinstance(part, list):
            return [replace(item, is_text) for item in part]
        if is_text or not isinstance(part, str) or not URL_START.match(part):
            return part
        return part if needs_suffix and not media_suffix(part) else fetch(part)

    with contextlib.ExitStack() as cleanup:
        yield replace(value, takes_text)
