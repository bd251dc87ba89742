"""Tests the image registry, the ECR API and image pulls by workers.

The second argument is the test binary that containers.rs builds.
"""

import base64
import gzip
import hashlib
import http.client
import http.server
import json
import os
import pathlib
import platform
import sys
import threading

import boto3
from support import ROLE, cluster, pack, refused, sagemaker, same

FOLDER = pathlib.Path(sys.argv[-1]).parent
COORDINATOR_ADDRESSES = [
    coordinator["http"] for coordinator in cluster("status")[0]["coordinators"]
]
LAYER = pack({"program": pathlib.Path(sys.argv[2]).read_bytes()})
COMPRESSED_LAYER = gzip.compress(LAYER, 1)
ARCHITECTURE = platform.machine().replace("x86_", "amd").replace("aarch", "arm")
ecr = boto3.client("ecr")
REGISTRY_CREDENTIALS = base64.b64decode(
    ecr.get_authorization_token()["authorizationData"][0]["authorizationToken"]
)


def digest(content):
    return "sha256:" + hashlib.sha256(content).hexdigest()


def build_image(word, what="tell"):
    """Returns the layer, config and manifest of an image that prints `word`."""
    config = {"Env": [f"FROM_IMAGE={word}"], "Entrypoint": ["/program", what]}
    config = {
        "architecture": ARCHITECTURE,
        "config": config,
        "rootfs": {"diff_ids": [digest(LAYER)]},
    }
    config = json.dumps(config).encode()
    manifest = {
        "config": {"digest": digest(config)},
        "layers": [{"digest": digest(COMPRESSED_LAYER)}],
    }
    return COMPRESSED_LAYER, config, json.dumps(manifest).encode()


def expect_response(status, method, path, body=b"", expected_text=""):
    """Sends a request to the next coordinator in turn and checks the response. Returns its Location header or body."""
    COORDINATOR_ADDRESSES.append(COORDINATOR_ADDRESSES.pop(0))
    connection = http.client.HTTPConnection(COORDINATOR_ADDRESSES[0])
    connection.request(
        method, path, body, {"authorization": b"Basic " + base64.b64encode(REGISTRY_CREDENTIALS)}
    )
    response = connection.getresponse()
    content = response.read()
    assert response.status == status and expected_text.encode() in content, (
        path,
        response.status,
        content,
    )
    return response.getheader("location") or content


def push_image(name, tag, *content):
    *blobs, manifest = build_image(*content)
    for blob in blobs:
        upload = expect_response(
            202, "PATCH", expect_response(202, "POST", f"/v2/{name}/blobs/uploads/"), blob[:99]
        )
        expect_response(201, "PUT", f"{upload}?digest={digest(blob)}", blob[99:])
    expect_response(201, "PUT", f"/v2/{name}/manifests/{tag}", manifest)


def assert_prints(word, *args):
    assert f'"{word} 0 ' in json.dumps(cluster(*args)), args


class ExternalRegistry(http.server.BaseHTTPRequestHandler):
    """A mock registry that requires a token. The second image in its index matches this host."""

    blobs = {  # noqa: RUF012
        digest(content): content for content in (*build_image("outside"), *build_image("damaged"))
    }
    native_manifest = {  # noqa: RUF012
        "digest": digest(build_image("outside")[2]),
        "platform": {"architecture": ARCHITECTURE},
    }
    blobs["latest"] = json.dumps(
        {"manifests": [{"digest": "", "platform": {}}, native_manifest]}
    ).encode()
    blobs["damaged"] = build_image("damaged")[2]

    def do_GET(self):
        authorization = self.headers["authorization"]
        body = self.blobs.get(self.path.split("/")[-1])
        if (self.path, authorization) == ("/login?scope=repository%3Aa%3Apull", "Basic c2VjcmV0"):
            authorization = "Bearer t"
            body = b'{"token": "t"}'
        self.send_response(401 if authorization != "Bearer t" else 200 if body else 404)
        self.send_header("www-authenticate", f'Bearer realm="http://{EXTERNAL_ADDRESS}/login"')
        self.end_headers()
        self.wfile.write(body or b"")


server = http.server.HTTPServer(("127.0.0.1", 0), ExternalRegistry)
threading.Thread(target=server.serve_forever, daemon=True).start()
EXTERNAL_ADDRESS = f"127.0.0.1:{server.server_port}"
(FOLDER / "auth.json").write_text(json.dumps({"auths": {EXTERNAL_ADDRESS: {"auth": "c2VjcmV0"}}}))
run_external_args = ["run", f"--env=REGISTRY_AUTH_FILE={FOLDER}/auth.json", "--image"]
assert_prints("outside", *run_external_args, f"{EXTERNAL_ADDRESS}/a")
cluster(
    *run_external_args,
    f"{EXTERNAL_ADDRESS}/a:typo",
    fails_with="404 Not Found; check the name and the tag",
)
ExternalRegistry.blobs[digest(COMPRESSED_LAYER)] = b"other"
cluster(
    *run_external_args,
    f"{EXTERNAL_ADDRESS}/a:damaged",
    fails_with=f"expected {digest(COMPRESSED_LAYER)}: the image is damaged",
)

uri = ecr.create_repository(repositoryName="team/a_b")["repository"]["repositoryUri"]
refused("RepositoryAlreadyExists", ecr.create_repository, repositoryName="team/a_b")
expect_response(400, "POST", f"/v2/a/blobs/uploads/?digest={digest(b'a')}", b"b", "it is damaged")
expect_response(400, "PUT", "/v2/a/manifests/1", build_image("none")[2], "is missing the blob")
push_image("team/a_b", "latest", "first")
assert_prints("first", "run", "--name", "first", "--image", uri)

(FOLDER / "work").mkdir()
os.chdir(FOLDER / "work")
pathlib.Path("steps.toml").write_text("name='steps'\n[steps.a.run]\nimage='team/a_b'\ncommand='a'")
for word, state in [("first", "succeeded"), ("first", "cached"), ("second", "succeeded")]:
    push_image("team/a_b", "latest", word)
    same(cluster("pipeline", "run", "steps.toml")[-1]["steps"][0]["state"], state)
assert_prints("second", "run", "--image", f"{COORDINATOR_ADDRESSES[1]}/team/a_b:latest")
assert_prints("first", "rerun", "first", "--follow")
same(len(ecr.describe_images(repositoryName="team/a_b")["imageDetails"]), 2)

# containers.rs checks what happens to the blobs of these deleted images.
cluster("run", "--detach", "--name", "waits", "--ranks", "9", "--image", "team/a_b")
ecr.batch_delete_image(repositoryName="team/a_b", imageIds=[{"imageTag": "latest"}])
cluster("delete", "team/a_b", "--kind", "image")
cluster("run", "--image", uri, fails_with="its project has no such image")

# New replicas use the image that their endpoint was deployed with. The image shares its name with an AWS image.
push_image("sagemaker-xgboost", "1.7-1", "old.", "serve")
container = {"Image": uri.replace("team/a_b", "sagemaker-xgboost:1.7-1")}
sagemaker.create_model(ModelName="own", ExecutionRoleArn=ROLE, PrimaryContainer=container)
cluster("deploy", "own", "--name", "own")
push_image("sagemaker-xgboost", "1.7-1", "new.", "serve")
cluster("deploy", "own", "--name", "own", "--replicas", "2")
for _ in range(6):
    expect_response(200, "POST", "/endpoints/own/invocations", b"1", "old.")
cluster("stop", "own")
ecr.delete_repository(repositoryName="sagemaker-xgboost", force=True)

keys = {}
for project in ("vision", "speech"):
    cluster("project", "add", project)
    cluster("user", "add", project, "--role", f"{project}=member", "--without-roles")
    keys[project] = b":" + cluster("key", "create", "--user", project)[-1]["key"].encode()
cluster("user", "add", "ada", "--administrator")
cluster("roles", "on", "--strict")
expect_response(401, "GET", "/v2/")

REGISTRY_CREDENTIALS = keys["vision"]
push_image("hers", "1", "hers")
assert_prints("hers", "--project", "vision", "run", "--image", "hers:1")

REGISTRY_CREDENTIALS = keys["speech"]
blob = digest(COMPRESSED_LAYER)
for path in ("manifests/1", f"blobs/{blob}"):
    expect_response(404, "GET", f"/v2/hers/{path}")
    expect_response(403, "GET", f"/v2/hers--in-vision/{path}")
expect_response(202, "POST", f"/v2/his/blobs/uploads/?mount={blob}&from=hers--in-vision")
expect_response(400, "PUT", "/v2/his/manifests/1", build_image("hers")[2], "is missing the blob")
cluster("--project", "speech", "run", "--image", "hers:1", fails_with="has no such image")
