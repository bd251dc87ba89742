#!/usr/bin/env python3
"""Compares Cohort's token requests for federated and impersonated Google credentials with those of
Google's own client library. Both talk to a mock on loopback.

    python3 benches/compatibility/google_credentials.py CLUSTER

Needs `openssl`, and the packages `google-auth` and `requests`.
"""

import base64
import json
import subprocess
import sys
import tempfile
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

import requests
from google.auth import external_account_authorized_user, identity_pool, impersonated_credentials
from google.auth.transport.requests import Request

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
import google_storage
import results
from harness.cluster import Cluster

SCOPE = "https://www.googleapis.com/auth/cloud-platform"
IAM_URL = "https://iamcredentials.googleapis.com"
IMPERSONATION_PATH = f"/v1/projects/-/serviceAccounts/{google_storage.ACCOUNT}:generateAccessToken"
SOURCE_ACCOUNT = "source@test.invalid"
JOB_TOML = """
name = "tiny"
algorithm = "transformer"
channels.train.uri = "gs://box/text.txt"
hyperparameters = { layers = 1, width = 16, heads = 1, sequence_length = 16 }
stop.max_steps = 1
"""
Json = dict[str, Any]


def make_token(issuer: str) -> str:
    claims = base64.urlsafe_b64encode(json.dumps({"iss": issuer}).encode()).decode()
    return f"header.{claims}.signature"


def describe_authorization(header: str) -> str:
    """Replaces a bearer token by its issuer, because a signed token differs each time."""
    if not header.startswith("Bearer "):
        return header
    claims = base64.urlsafe_b64decode(header.split(".")[1] + "==")
    return f"Bearer {json.loads(claims)['iss']}"


class TokenServices(ThreadingHTTPServer):
    """An identity provider, and Google's token and IAM services."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), TokenHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.requests: list[Json] = []
        # The account for which the token service issues tokens.
        self.account = SOURCE_ACCOUNT


class TokenHandler(BaseHTTPRequestHandler):
    server: TokenServices

    def log_message(self, format: str, *args: object) -> None:
        pass

    def respond(self, request_fields: Json, document: Json) -> None:
        authorization = describe_authorization(self.headers.get("authorization", ""))
        fields = {name: value for name, value in request_fields.items() if value}
        self.server.requests.append({"path": self.path, "authorization": authorization, **fields})

        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(document).encode())

    def do_GET(self) -> None:
        self.respond({"metadata": self.headers["metadata"]}, {"id_token": "from a URL"})

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["content-length"])).decode()
        if self.path == IMPERSONATION_PATH:
            token = make_token(google_storage.ACCOUNT)
            response = {"accessToken": token, "expireTime": "2100-01-01T00:00:00Z"}
            self.respond(json.loads(body), response)
            return

        fields: Json = dict(parse_qsl(body))
        # Google's Python library encodes this field twice.
        if "options" in fields:
            fields["options"] = json.loads(unquote(fields["options"]))
        # For a token that only impersonates, that library asks for a narrower scope, or for none.
        if self.server.account == SOURCE_ACCOUNT:
            fields.pop("scope", None)
        self.respond(fields, {"access_token": make_token(self.server.account), "expires_in": 3600})


class LoopbackRequest(Request):  # type: ignore[misc]
    """Sends all of the library's requests to the mock, even those with a built-in address."""

    def __init__(self, mock_url: str) -> None:
        session = requests.Session()
        session.trust_env = False
        super().__init__(session)
        self.mock_url = mock_url

    def __call__(self, url: str, *args: Any, **options: Any) -> Any:
        return super().__call__(self.mock_url + urlsplit(url).path, *args, **options)


def credential_files(url: str, folder: Path) -> dict[str, Json]:
    token_file = folder / "subject-token"
    token_file.write_text("from+a/file=")
    workload = {
        "type": "external_account",
        "audience": "//iam.googleapis.com/projects/1/locations/global/workloadIdentityPools/a/providers/b",
        "subject_token_type": "urn:ietf:params:oauth:token-type:jwt",
        "token_url": f"{url}/token",
        "credential_source": {"file": str(token_file)},
    }
    url_source = {
        "url": f"{url}/identity",
        "headers": {"Metadata": "True"},
        "format": {"type": "json", "subject_token_field_name": "id_token"},
    }
    workforce = workload | {
        "audience": "//iam.googleapis.com/locations/global/workforcePools/a/providers/b",
        "workforce_pool_user_project": "billed",
    }

    client = {"client_id": "client", "client_secret": "secret"}
    login = {"refresh_token": "refresh", **client}
    user = {"type": "authorized_user", "token_uri": f"{url}/token", **login}
    workforce_user = {
        "type": "external_account_authorized_user",
        "token_url": f"{url}/token",
        **login,
    }
    service_account = {
        "type": "service_account",
        "client_email": SOURCE_ACCOUNT,
        "token_uri": f"{url}/token",
        "private_key_id": "1",
        "private_key": subprocess.check_output(["openssl", "genrsa", "2048"], text=True),
    }

    impersonation = {"service_account_impersonation_url": url + IMPERSONATION_PATH}
    lifetime = {"service_account_impersonation": {"token_lifetime_seconds": 900}}
    impersonated = {"type": "impersonated_service_account", "delegates": ["go"], **impersonation}
    return {
        "a token in a file": workload,
        "a token at a URL": workload | {"credential_source": url_source},
        "federation with impersonation": workload | impersonation | lifetime,
        "a workforce pool": workforce,
        "a workforce pool with a client": workforce | client,
        "a workforce login": workforce_user,
        "impersonation by a user": impersonated | {"source_credentials": user},
        "impersonation by a key": impersonated | {"source_credentials": service_account},
    }


def compare(name: str, file: Path, cluster: Cluster, services: TokenServices) -> None:
    document = json.loads(file.read_text())
    impersonates = "service_account_impersonation_url" in document
    services.account = SOURCE_ACCOUNT if impersonates else google_storage.ACCOUNT

    # The library accepts only Google's host here. `LoopbackRequest` replaces it again.
    if impersonates:
        document["service_account_impersonation_url"] = IAM_URL + IMPERSONATION_PATH

    # Google's general loader would also look up the project.
    loaders = {
        "external_account": identity_pool.Credentials.from_info,
        "external_account_authorized_user": (
            external_account_authorized_user.Credentials.from_info
        ),
        "impersonated_service_account": (
            impersonated_credentials.Credentials.from_impersonated_service_account_info
        ),
    }
    credentials = loaders[document["type"]](document)
    if hasattr(credentials, "with_scopes"):
        credentials = credentials.with_scopes([SCOPE])

    services.requests = []
    credentials.refresh(LoopbackRequest(services.url))
    # The library exchanges a key's signature for a token. Cohort uses the signed token directly,
    # as Google's AIP-4111 allows.
    expected = [request for request in services.requests if "assertion" not in request]

    services.requests = []
    run = cluster.try_run("data", "check", "job.toml")
    actual = services.requests
    results.check(f"{name}: the bucket is read", run.returncode == 0)

    # Each client of the bucket fetches its own token.
    is_same = bool(actual) and actual == expected * (len(actual) // len(expected))
    results.check(f"{name}: the requests are the same", is_same)
    if run.returncode or not is_same:
        print(run.stderr, f"expected {expected}", f"found    {actual}", sep="\n")


def main(program: str, folder: Path) -> None:
    services = TokenServices()
    storage = google_storage.Server("box")
    storage.objects["text.txt"] = google_storage.StoredObject(b"some text\n" * 500, {})
    for server in (services, storage):
        threading.Thread(target=server.serve_forever, daemon=True).start()

    file = folder / "credentials.json"
    (folder / "cluster.toml").write_text(
        f"[store.gcs]\nendpoint = 'http://127.0.0.1:{storage.server_port}'\n"
        f"allow_http = true\ncredentials_file = '{file}'\n"
    )
    (folder / "job.toml").write_text(JOB_TOML)
    cluster = Cluster(program, folder, "--config", "cluster.toml")

    for name, document in credential_files(services.url, folder).items():
        file.write_text(json.dumps(document))
        compare(name, file, cluster, services)


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        main(sys.argv[1], Path(scratch))
    results.finish()
