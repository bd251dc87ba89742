"""A minimal SageMaker API client for monitors. Importing boto3 would triple their startup time."""

import hashlib
import hmac
import http.client
import json
import time
from collections.abc import Mapping
from urllib.parse import quote, urlsplit
from xml.etree import ElementTree

from ..files import InputError, format_value
from .job import Json

ATTEMPTS = 5
TIMEOUT_SECONDS = 300


class ApiError(InputError):
    """The server returned an error response."""


def error_message(content: bytes) -> str:
    """Returns the message of an AWS JSON error, or else the whole body."""
    try:
        document = json.loads(content)
        return str(document.get("Message") or document["message"])
    except (ValueError, KeyError, AttributeError):
        return content.decode(errors="replace")


class SageMakerClient:
    def __init__(self, settings: Mapping[str, str], is_required: bool = True) -> None:
        """Creates a client. A client for optional calls makes fewer attempts and has a shorter timeout."""
        self.settings = settings
        self.attempts, self.timeout = (ATTEMPTS, TIMEOUT_SECONDS) if is_required else (2, 90)
        self.connections: dict[str, http.client.HTTPConnection] = {}

    def close(self) -> None:
        for connection in self.connections.values():
            connection.close()

    def call(self, operation: str, request: Json) -> Json:
        return dict(json.loads(self.post(operation, operation, request) or b"{}"))

    def post(self, description: str, operation: str, request: Json) -> bytes:
        headers = {
            "content-type": "application/x-amz-json-1.1",
            "x-amz-target": f"SageMaker.{operation}",
        }
        return self.send(description, "sagemaker", "/", headers, json.dumps(request).encode())[0]

    def invoke(self, endpoint: str, headers: dict[str, str], body: bytes) -> tuple[bytes, str]:
        path = f"/endpoints/{quote(endpoint, safe='')}/invocations"
        return self.send(f"the endpoint {format_value(endpoint)}", "sagemaker", path, headers, body)

    def layout(self, endpoint: str) -> Json | None:
        """Returns the model's description of its inputs and responses, or None if it has none."""
        path = f"/endpoints/{quote(endpoint, safe='')}/layout"
        try:
            document = json.loads(
                self.send(f"the endpoint {format_value(endpoint)}", "sagemaker", path, {}, None)[0]
            )
        except (ApiError, ValueError):
            return None
        return document if isinstance(document, dict) and "layout" in document else None

    def download(self, uri: str) -> bytes:
        description = f"the download of {format_value(uri, 200)}"
        if not uri.startswith("s3://"):
            return self.post(description, "GetOutsideObject", {"Uri": uri})
        return self.send(description, "s3", "/" + quote(uri.removeprefix("s3://")), {}, None)[0]

    def list_folder(self, uri: str) -> list[str]:
        """Returns the paths of the objects below an `s3://` URI, relative to it."""
        bucket, _, key = uri.removeprefix("s3://").partition("/")
        prefix = key.rstrip("/") + "/" if key else ""
        description = f"the listing of {format_value(uri, 200)}"

        paths = list[str]()
        continuation = ""
        while True:
            # A signed query has its parameters in alphabetical order.
            query = f"{continuation}list-type=2&prefix={quote(prefix, safe='')}"
            content, _ = self.send(description, "s3", f"/{quote(bucket)}?{query}", {}, None)
            page = ElementTree.fromstring(content)
            keys = (it.text or "" for it in page.iterfind("{*}Contents/{*}Key"))
            paths += (it.removeprefix(prefix) for it in keys if not it.endswith("/"))

            if not (token := page.findtext("{*}NextContinuationToken")):
                return paths
            continuation = f"continuation-token={quote(token, safe='')}&"

    def send(
        self, description: str, service: str, path: str, headers: dict[str, str], body: bytes | None
    ) -> tuple[bytes, str]:
        """Sends a request with retries, and returns the response body and content type."""
        service_url = self.settings.get(f"AWS_ENDPOINT_URL_{service.upper()}")
        if not (url := service_url or self.settings.get("AWS_ENDPOINT_URL")):
            raise InputError('AWS_ENDPOINT_URL is not set: run `eval "$(cluster env)"`')

        parsed_url = urlsplit(url)
        method = "GET" if body is None else "POST"
        if url not in self.connections:
            is_http = parsed_url.scheme == "http"
            connection_class = (
                http.client.HTTPConnection if is_http else http.client.HTTPSConnection
            )
            self.connections[url] = connection_class(parsed_url.netloc, timeout=self.timeout)

        connection = self.connections[url]
        path = parsed_url.path.rstrip("/") + path
        signed_headers = self.sign(
            service, method, path, headers | {"host": parsed_url.netloc}, body or b""
        )

        for attempt in range(self.attempts):
            # The first retry is immediate. Later retries back off quadratically.
            time.sleep(max(attempt - 1, 0) ** 2)
            try:
                connection.request(method, path, body, signed_headers)
                response = connection.getresponse()
                content = response.read()
            except (OSError, http.client.HTTPException) as error:
                connection.close()
                reason = f"cannot reach {url}: {error}"
                continue

            if response.status == 200:
                return content, response.getheader("content-type", "")
            reason = f"status {response.status}: {error_message(content)[:500]}"
            if response.status not in (429, 502, 503):
                raise ApiError(f"{description} failed with {reason}")
        raise InputError(f"{description} failed: {reason}")

    def sign(
        self, service: str, method: str, path: str, headers: dict[str, str], body: bytes
    ) -> dict[str, str]:
        """Returns the headers with an AWS Signature Version 4 added."""
        now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
        digest = hashlib.sha256(body)
        headers = headers | {"x-amz-date": now, "x-amz-content-sha256": digest.hexdigest()}
        if token := self.settings.get("AWS_SESSION_TOKEN"):
            headers["x-amz-security-token"] = token

        names = sorted(headers)
        lines = [f"{name}:{' '.join(headers[name].split())}" for name in names]
        resource, _, query = path.partition("?")
        canonical_request = "\n".join(
            [method, resource, query, *lines, "", ";".join(names), digest.hexdigest()]
        )
        scope = [now[:8], self.settings.get("AWS_REGION", "us-east-1"), service, "aws4_request"]
        request_hash = hashlib.sha256(canonical_request.encode()).hexdigest()

        key = f"AWS4{self.settings.get('AWS_SECRET_ACCESS_KEY', '')}".encode()
        for part in [*scope, "\n".join(["AWS4-HMAC-SHA256", now, "/".join(scope), request_hash])]:
            key = hmac.digest(key, part.encode(), "sha256")

        credential = "/".join([self.settings.get("AWS_ACCESS_KEY_ID", ""), *scope])
        fields = f"Credential={credential}, SignedHeaders={';'.join(names)}, Signature={key.hex()}"
        return headers | {"authorization": f"AWS4-HMAC-SHA256 {fields}"}
