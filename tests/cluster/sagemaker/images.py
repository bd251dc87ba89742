"""The registry, ECR and the pulls of workers. The second argument is the program of containers.rs."""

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
PORTS = [it["http"] for it in cluster("status")[0]["coordinators"]]
LAYER = pack({"program": pathlib.Path(sys.argv[2]).read_bytes()})
PACKED, CPU = (
    gzip.compress(LAYER, 1),
    platform.machine().replace("x86_", "amd").replace("aarch", "arm"),
)
ecr = boto3.client("ecr")
KEY = base64.b64decode(ecr.get_authorization_token()["authorizationData"][0]["authorizationToken"])


def digest(content):
    return "sha256:" + hashlib.sha256(content).hexdigest()


def image(word, what="tell"):
    """The layer, the description and the manifest of an image that prints a word."""
    config = {"Env": [f"FROM_IMAGE={word}"], "Entrypoint": ["/program", what]}
    config = {"architecture": CPU, "config": config, "rootfs": {"diff_ids": [digest(LAYER)]}}
    config = json.dumps(config).encode()
    manifest = {"config": {"digest": digest(config)}, "layers": [{"digest": digest(PACKED)}]}
    return PACKED, config, json.dumps(manifest).encode()


def send(status, method, path, body=b"", says=""):
    """Each request goes to another coordinator."""
    PORTS.append(PORTS.pop(0))
    link = http.client.HTTPConnection(PORTS[0])
    link.request(method, path, body, {"authorization": b"Basic " + base64.b64encode(KEY)})
    answer = link.getresponse()
    content = answer.read()
    assert answer.status == status and says.encode() in content, (path, answer.status, content)
    return answer.getheader("location") or content


def push(name, tag, *content):
    *blobs, manifest = image(*content)
    for blob in blobs:
        upload = send(202, "PATCH", send(202, "POST", f"/v2/{name}/blobs/uploads/"), blob[:99])
        send(201, "PUT", f"{upload}?digest={digest(blob)}", blob[99:])
    send(201, "PUT", f"/v2/{name}/manifests/{tag}", manifest)


def prints(word, *words):
    assert f'"{word} 0 ' in json.dumps(cluster(*words)), words


class Outside(http.server.BaseHTTPRequestHandler):
    """A registry that asks for a token, and has an index whose second image is for this host."""

    blobs = {digest(it): it for it in (*image("outside"), *image("damaged"))}  # noqa: RUF012
    ours = {"digest": digest(image("outside")[2]), "platform": {"architecture": CPU}}  # noqa: RUF012
    blobs["latest"] = json.dumps({"manifests": [{"digest": "", "platform": {}}, ours]}).encode()
    blobs["damaged"] = image("damaged")[2]

    def do_GET(self):
        shown, body = self.headers["authorization"], self.blobs.get(self.path.split("/")[-1])
        if (self.path, shown) == ("/login?scope=repository%3Aa%3Apull", "Basic c2VjcmV0"):
            shown, body = "Bearer t", b'{"token": "t"}'
        self.send_response(401 if shown != "Bearer t" else 200 if body else 404)
        self.send_header("www-authenticate", f'Bearer realm="http://{OUTSIDE}/login"')
        self.end_headers()
        self.wfile.write(body or b"")


server = http.server.HTTPServer(("127.0.0.1", 0), Outside)
threading.Thread(target=server.serve_forever, daemon=True).start()
OUTSIDE = f"127.0.0.1:{server.server_port}"
(FOLDER / "auth.json").write_text(json.dumps({"auths": {OUTSIDE: {"auth": "c2VjcmV0"}}}))
outside = ["run", f"--env=REGISTRY_AUTH_FILE={FOLDER}/auth.json", "--image"]
prints("outside", *outside, f"{OUTSIDE}/a")
cluster(*outside, f"{OUTSIDE}/a:typo", fails_with="404 Not Found; check the name and the tag")
Outside.blobs[digest(PACKED)] = b"other"
cluster(
    *outside, f"{OUTSIDE}/a:damaged", fails_with=f"expected {digest(PACKED)}: the image is damaged"
)

uri = ecr.create_repository(repositoryName="team/a_b")["repository"]["repositoryUri"]
refused("RepositoryAlreadyExists", ecr.create_repository, repositoryName="team/a_b")
send(400, "POST", f"/v2/a/blobs/uploads/?digest={digest(b'a')}", b"b", "it is damaged")
send(400, "PUT", "/v2/a/manifests/1", image("none")[2], "lacks the blob")
push("team/a_b", "latest", "first")
prints("first", "run", "--name", "first", "--image", uri)
(FOLDER / "work").mkdir()
os.chdir(FOLDER / "work")
pathlib.Path("steps.toml").write_text("name='steps'\n[steps.a.run]\nimage='team/a_b'\ncommand='a'")
for word, state in [("first", "succeeded"), ("first", "cached"), ("second", "succeeded")]:
    push("team/a_b", "latest", word)
    same(cluster("pipeline", "run", "steps.toml")[-1]["steps"][0]["state"], state)
prints("second", "run", "--image", f"{PORTS[1]}/team/a_b:latest")
prints("first", "rerun", "first", "--follow")
same(len(ecr.describe_images(repositoryName="team/a_b")["imageDetails"]), 2)
# containers.rs sees what becomes of the blobs of these.
cluster("run", "--detach", "--name", "waits", "--ranks", "9", "--image", "team/a_b")
ecr.batch_delete_image(repositoryName="team/a_b", imageIds=[{"imageTag": "latest"}])
cluster("delete", "team/a_b", "--kind", "image")
cluster("run", "--image", uri, fails_with="its project keeps no such image")

# New replicas keep the image of their endpoint. Its name is also that of an image of AWS.
push("sagemaker-xgboost", "1.7-1", "old.", "serve")
container = {"Image": uri.replace("team/a_b", "sagemaker-xgboost:1.7-1")}
sagemaker.create_model(ModelName="own", ExecutionRoleArn=ROLE, PrimaryContainer=container)
cluster("deploy", "own", "--name", "own")
push("sagemaker-xgboost", "1.7-1", "new.", "serve")
cluster("deploy", "own", "--name", "own", "--replicas", "2")
for _ in range(6):
    send(200, "POST", "/endpoints/own/invocations", b"1", "old.")
cluster("stop", "own")
ecr.delete_repository(repositoryName="sagemaker-xgboost", force=True)

keys = {}
for project in ("vision", "speech"):
    cluster("project", "add", project)
    cluster("user", "add", project, "--role", f"{project}=member")
    keys[project] = b":" + cluster("key", "create", "--user", project)[-1]["key"].encode()
cluster("user", "add", "ada", "--administrator")
cluster("roles", "on", "--strict")
send(401, "GET", "/v2/")
KEY = keys["vision"]
push("hers", "1", "hers")
prints("hers", "--project", "vision", "run", "--image", "hers:1")
KEY, blob = keys["speech"], digest(PACKED)
for path in ("manifests/1", f"blobs/{blob}"):
    send(404, "GET", f"/v2/hers/{path}")
    send(403, "GET", f"/v2/hers--in-vision/{path}")
send(202, "POST", f"/v2/his/blobs/uploads/?mount={blob}&from=hers--in-vision")
send(400, "PUT", "/v2/his/manifests/1", image("hers")[2], "lacks the blob")
cluster("--project", "speech", "run", "--image", "hers:1", fails_with="keeps no such image")
