"""The S3 client, against a proxy that behaves as AWS does. The server behind it checks the signatures."""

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

cluster, home = sys.argv[1], Path(sys.argv[2])
key, secret = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
ALLOWED = ("set/train/", "store/")
large = os.urandom(200_000)
s3 = boto3.client("s3")
s3.create_bucket(Bucket="far")
s3.put_object(Bucket="far", Key="set/train/a+b", Body=large)
s3.put_object(Bucket="far", Key="set/other/x", Body=b"x")
ranges, tokens = [], set()


class Aws(BaseHTTPRequestHandler):
    """The bucket is in another region, the policy allows two prefixes, and downloads break off."""

    def answer(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        address, signed = urlsplit(self.path), self.headers["authorization"]
        name = (
            unquote(address.path)[len("/far/") :] or parse_qs(address.query).get("prefix", [""])[0]
        )
        if "/eu-west-3/s3/" not in signed:
            return self.send(301, [("x-amz-bucket-region", "eu-west-3")], b"")
        if "=STALE/" in signed:
            return self.refuse(400, "ExpiredToken")
        if not name.startswith(ALLOWED):
            return self.refuse(403, "AccessDenied")
        tokens.add(self.headers["x-amz-security-token"])
        server = http.client.HTTPConnection(urlsplit(os.environ["AWS_ENDPOINT_URL"]).netloc)
        server.request(self.command, self.path, body, dict(self.headers))
        found = server.getresponse()
        content = found.read()
        if found.status == 404:
            return self.refuse(403, "AccessDenied")
        if self.command == "GET" and name == "set/train/a+b":
            ranges.append(self.headers["range"])
            content = content[:50_000]
        return self.send(found.status, found.getheaders(), content)

    def refuse(self, status, code):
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
    setattr(Aws, f"do_{method}", Aws.answer)
ThreadingHTTPServer.request_queue_size = 64
proxy = ThreadingHTTPServer(("127.0.0.1", 0), Aws)
threading.Thread(target=proxy.serve_forever, daemon=True).start()
endpoint = f"endpoint_url = http://127.0.0.1:{proxy.server_port}"

# Stands in for a tool that prints keys. The first that each process gets have been revoked.
tool = home / "bin" / "aws"
tool.parent.mkdir()
keys = {
    "Version": 1,
    "SecretAccessKey": secret,
    "SessionToken": "printed",
    "Expiration": "2999-01-01T00:00:00Z",
}
stale, valid = (shlex.quote(json.dumps(keys | {"AccessKeyId": one})) for one in ("STALE", key))
tool.write_text(
    f'#!/bin/sh\nif mkdir "$HOME/asked-$PPID" 2>/dev/null; then echo {stale}; else echo {valid}; fi\n'
)
tool.chmod(0o755)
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
    "PATH": f"{tool.parent}:{os.environ['PATH']}",
    "AWS_EC2_METADATA_DISABLED": "true",
}


def ask(profile, *words, **more):
    variables = (
        environment | {"AWS_PROFILE": profile, "COHORT_SCRATCH": str(home / "scratch")} | more
    )
    ended = subprocess.run(
        [cluster, *words], env=variables, cwd=home / "work", capture_output=True, check=False
    )
    return ended.returncode, (ended.stdout + ended.stderr).decode()


script = 'cp "$CLUSTER_DATA_TRAIN/a+b" "$CLUSTER_MODEL_DIR/copy"'
code, said = ask(
    "tool",
    "run",
    "--local",
    "--config=../cluster.toml",
    "--data=train=s3://far/set/train",
    "sh",
    "-c",
    script,
)
assert code == 0, said
assert ranges == [None] + [f"bytes={start}-199999" for start in (50_000, 100_000, 150_000)], ranges
assert tokens == {"printed"}, tokens
stored = s3.list_objects_v2(Bucket="far", Prefix="store/")["Contents"]
assert any(one["Size"] >= len(large) for one in stored), stored

for profile, token in (("default", "written"), ("sso", "printed")):
    tokens.clear()
    code, said = ask(profile, "data", "check", "s3://far/set/train/none")
    assert "nothing is at" in said, said
    assert tokens == {token}, tokens
code, said = ask("default", "data", "check", "s3://far/set/other")
assert "credentials refused" in said, said
code, said = ask("sso", "data", "check", "s3://far/set/train", PATH=str(home))
assert "install version 2 of the AWS CLI" in said, said
