"""Tests Cohort's S3 client against a proxy that mimics AWS. The server behind the proxy verifies the signatures."""

import http.client
import json
import os
import shlex
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

import boto3

cluster = sys.argv[1]
home = Path(sys.argv[2])
key = os.environ["AWS_ACCESS_KEY_ID"]
secret = os.environ["AWS_SECRET_ACCESS_KEY"]
ALLOWED_PREFIXES = ("set/train/", "store/")
large_object = os.urandom(200_000)

s3 = boto3.client("s3")
s3.create_bucket(Bucket="far")
s3.put_object(Bucket="far", Key="set/train/a+b", Body=large_object)
s3.put_object(Bucket="far", Key="set/other/x", Body=b"x")
requested_ranges = []
session_tokens = set()


class MockAwsHandler(BaseHTTPRequestHandler):
    """Simulates a bucket in another region, a policy that allows two prefixes, and truncated downloads."""

    def answer(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        url = urlsplit(self.path)
        authorization = self.headers["authorization"]
        name = unquote(url.path)[len("/far/") :] or parse_qs(url.query).get("prefix", [""])[0]

        if "/eu-west-3/s3/" not in authorization:
            return self.send(301, [("x-amz-bucket-region", "eu-west-3")], b"")
        if "=STALE/" in authorization:
            return self.reject(400, "ExpiredToken")
        if not name.startswith(ALLOWED_PREFIXES):
            return self.reject(403, "AccessDenied")

        session_tokens.add(self.headers["x-amz-security-token"])
        upstream = http.client.HTTPConnection(urlsplit(os.environ["AWS_ENDPOINT_URL"]).netloc)
        upstream.request(self.command, self.path, body, dict(self.headers))
        response = upstream.getresponse()
        content = response.read()

        if response.status == 404:
            return self.reject(403, "AccessDenied")
        if self.command == "GET" and name == "set/train/a+b":
            requested_ranges.append(self.headers["range"])
            content = content[:50_000]
        return self.send(response.status, response.getheaders(), content)

    def reject(self, status, code):
        self.send(status, [], f"<Error><Code>{code}</Code></Error>".encode())

    def send(self, status, headers, content):
        self.send_response_only(status)
        for name, value in headers:
            if name != "transfer-encoding":
                self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(content)


for method in ("GET", "HEAD", "PUT", "POST", "DELETE"):
    setattr(MockAwsHandler, f"do_{method}", MockAwsHandler.answer)
ThreadingHTTPServer.request_queue_size = 64
proxy = ThreadingHTTPServer(("127.0.0.1", 0), MockAwsHandler)
threading.Thread(target=proxy.serve_forever, daemon=True).start()
endpoint = f"endpoint_url = http://127.0.0.1:{proxy.server_port}"

# A mock credential helper. The first credentials that it gives each process are stale.
mock_aws_cli = home / "bin" / "aws"
mock_aws_cli.parent.mkdir()
keys = {
    "Version": 1,
    "SecretAccessKey": secret,
    "SessionToken": "printed",
    "Expiration": "2999-01-01T00:00:00Z",
}
stale_credentials, valid_credentials = (
    shlex.quote(json.dumps(keys | {"AccessKeyId": key_id})) for key_id in ("STALE", key)
)
mock_aws_cli.write_text(
    f'#!/bin/sh\nif mkdir "$HOME/asked-$PPID" 2>/dev/null; then echo {stale_credentials}; else echo {valid_credentials}; fi\n'
)
mock_aws_cli.chmod(0o755)

(home / ".aws").mkdir()
(home / ".aws/credentials").write_text(
    f"[default]\naws_access_key_id = {key}\naws_secret_access_key = {secret}\naws_session_token = written\n"
)
(home / ".aws/config").write_text(
    f"[default]\n{endpoint}\n[profile tool]\n{endpoint}\ncredential_process = aws\n"
    f"[profile sso]\n{endpoint}\nsso_session = work\n"
)
(home / "cluster.toml").write_text('[store]\nuri = "s3://far/store"\n')
(home / "work").mkdir()

environment = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
environment |= {
    "HOME": str(home),
    "PATH": f"{mock_aws_cli.parent}:{os.environ['PATH']}",
    "AWS_EC2_METADATA_DISABLED": "true",
}


def run_cluster(profile, *args, **extra_env):
    variables = (
        environment | {"AWS_PROFILE": profile, "COHORT_SCRATCH": str(home / "scratch")} | extra_env
    )
    result = subprocess.run(
        [cluster, *args], env=variables, cwd=home / "work", capture_output=True, check=False
    )
    return result.returncode, (result.stdout + result.stderr).decode()


script = 'cp "$CLUSTER_DATA_TRAIN/a+b" "$CLUSTER_MODEL_DIR/copy"'
code, output = run_cluster(
    "tool",
    "run",
    "--local",
    "--config=../cluster.toml",
    "--data=train=s3://far/set/train",
    "sh",
    "-c",
    script,
)
assert code == 0, output
assert requested_ranges == [None] + [
    f"bytes={start}-199999" for start in (50_000, 100_000, 150_000)
], requested_ranges
assert session_tokens == {"printed"}, session_tokens
stored_objects = s3.list_objects_v2(Bucket="far", Prefix="store/")["Contents"]
assert any(entry["Size"] >= len(large_object) for entry in stored_objects), stored_objects

for profile, token in (("default", "written"), ("sso", "printed")):
    session_tokens.clear()
    code, output = run_cluster(profile, "data", "check", "s3://far/set/train/none")
    assert "nothing found at" in output, output
    assert session_tokens == {token}, session_tokens

code, output = run_cluster("default", "data", "check", "s3://far/set/other")
assert "credentials refused" in output, output
code, output = run_cluster("sso", "data", "check", "s3://far/set/train", PATH=str(home))
assert "install version 2 of the AWS CLI" in output, output
