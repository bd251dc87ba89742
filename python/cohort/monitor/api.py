"""The few calls of SageMaker's API that monitors need. boto3 would triple the time to start."""

import hashlib
import hmac
import http.client
import json
import time
from collections.abc import Mapping
from urllib.parse import quote, urlsplit

from ..files import Refusal, shown
from .job import Json

ATTEMPTS = 5
TIMEOUT_SECONDS = 300


class ApiError(Refusal):
    """The server answered with an error."""


def message_in(content: bytes) -> str:
    """That of an error in AWS's JSON, or else the whole text."""
    try:
        found = json.loads(content)
        return str(found.get("Message") or found["message"])
    except (ValueError, KeyError, AttributeError):
        return content.decode(errors="replace")


class Api:
    def __init__(self, settings: Mapping[str, str], is_patient: bool = True) -> None:
        """A run that can do without the answers is not patient."""
        self.settings = settings
        self.attempts, self.timeout = (ATTEMPTS, TIMEOUT_SECONDS) if is_patient else (2, 90)
        self.connections: dict[str, http.client.HTTPConnection] = {}

    def close(self) -> None:
        for connection in self.connections.values():
            connection.close()

    def call(self, operation: str, request: Json) -> Json:
        return dict(json.loads(self.post(operation, operation, request) or b"{}"))

    def post(self, what: str, operation: str, request: Json) -> bytes:
        headers = {
            "content-type": "application/x-amz-json-1.1",
            "x-amz-target": f"SageMaker.{operation}",
        }
        return self.send(what, "sagemaker", "/", headers, json.dumps(request).encode())[0]

    def invoke(self, endpoint: str, headers: dict[str, str], body: bytes) -> tuple[bytes, str]:
        path = f"/endpoints/{quote(endpoint, safe='')}/invocations"
        return self.send(f"the endpoint {shown(endpoint)}", "sagemaker", path, headers, body)

    def layout(self, endpoint: str) -> Json | None:
        """How the model reads its table, and what its answers mean. None if it does not say."""
        path = f"/endpoints/{quote(endpoint, safe='')}/layout"
        try:
            found = json.loads(
                self.send(f"the endpoint {shown(endpoint)}", "sagemaker", path, {}, None)[0]
            )
        except (ApiError, ValueError):
            return None
        return found if isinstance(found, dict) and "layout" in found else None

    def download(self, uri: str) -> bytes:
        what = f"the download of {shown(uri, 200)}"
        if not uri.startswith("s3://"):
            return self.post(what, "GetOutsideObject", {"Uri": uri})
        return self.send(what, "s3", "/" + quote(uri.removeprefix("s3://")), {}, None)[0]

    def send(
        self, what: str, service: str, path: str, headers: dict[str, str], body: bytes | None
    ) -> tuple[bytes, str]:
        """Returns the body and the content type of the answer."""
        own = self.settings.get(f"AWS_ENDPOINT_URL_{service.upper()}")
        if not (url := own or self.settings.get("AWS_ENDPOINT_URL")):
            raise Refusal('AWS_ENDPOINT_URL is not set: run `eval "$(cluster env)"`')
        address, method = urlsplit(url), "GET" if body is None else "POST"
        if url not in self.connections:
            is_plain = address.scheme == "http"
            kind = http.client.HTTPConnection if is_plain else http.client.HTTPSConnection
            self.connections[url] = kind(address.netloc, timeout=self.timeout)
        connection, path = self.connections[url], address.path.rstrip("/") + path
        signed = self.signed(service, method, path, headers | {"host": address.netloc}, body or b"")
        for attempt in range(self.attempts):
            time.sleep(max(attempt - 1, 0) ** 2)
            try:
                connection.request(method, path, body, signed)
                answer = connection.getresponse()
                content = answer.read()
            except (OSError, http.client.HTTPException) as error:
                connection.close()
                reason = f"cannot reach {url}: {error}"
                continue
            if answer.status == 200:
                return content, answer.getheader("content-type", "")
            reason = f"status {answer.status}: {message_in(content)[:500]}"
            if answer.status not in (429, 502, 503):
                raise ApiError(f"{what} failed with {reason}")
        raise Refusal(f"{what} failed: {reason}")

    def signed(
        self, service: str, method: str, path: str, headers: dict[str, str], body: bytes
    ) -> dict[str, str]:
        """The headers with AWS's Signature Version 4."""
        now, digest = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime()), hashlib.sha256(body)
        headers = headers | {"x-amz-date": now, "x-amz-content-sha256": digest.hexdigest()}
        if token := self.settings.get("AWS_SESSION_TOKEN"):
            headers["x-amz-security-token"] = token
        names = sorted(headers)
        lines = [f"{name}:{' '.join(headers[name].split())}" for name in names]
        request = "\n".join([method, path, "", *lines, "", ";".join(names), digest.hexdigest()])
        scope = [now[:8], self.settings.get("AWS_REGION", "us-east-1"), service, "aws4_request"]
        hashed = hashlib.sha256(request.encode()).hexdigest()
        key = f"AWS4{self.settings.get('AWS_SECRET_ACCESS_KEY', '')}".encode()
        for part in [*scope, "\n".join(["AWS4-HMAC-SHA256", now, "/".join(scope), hashed])]:
            key = hmac.digest(key, part.encode(), "sha256")
        credential = "/".join([self.settings.get("AWS_ACCESS_KEY_ID", ""), *scope])
        fields = f"Credential={credential}, SignedHeaders={';'.join(names)}, Signature={key.hex()}"
        return headers | {"authorization": f"AWS4-HMAC-SHA256 {fields}"}
