"""Asynchronous endpoints, for boto3, `cluster` and plain HTTP.

Arguments: the program, and the cluster's folder. The store may be a folder or S3.
"""

import base64
import hmac
import http.server
import json
import os
import queue
import tempfile
import threading
import urllib.error
import urllib.request
from pathlib import Path

import boto3
from botocore.config import Config
from support import cluster, put, refused, s3, sagemaker, same, until

runtime = boto3.client("sagemaker-runtime", config=Config(retries={"total_max_attempts": 1}))
sns, scratch = boto3.client("sns"), tempfile.TemporaryDirectory()
folder, key = Path(scratch.name), os.urandom(32)
(folder / "inference.py").write_text(f"""
import os, time
def model_fn(folder): pass
def transform_fn(model, body, kind, accept):
    body = body.encode() if isinstance(body, str) else body
    if body == b"fail":
        raise ValueError("it fails")
    if body == b"die once" and not os.path.exists("{folder}/died"):
        open("{folder}/died", "w")
        os._exit(3)
    while body.startswith(b"hold") and not os.path.exists("{folder}/" + body.decode()):
        time.sleep(0.01)
    return (body if len(body) > 99 else f"{{body.decode()}} {{kind}} {{accept}}"), "text/x-answer"
""")
told: queue.Queue[tuple[dict[str, str], bytes]] = queue.Queue()


class Receiver(http.server.BaseHTTPRequestHandler):
    status = 500

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        status = Receiver.status
        if status == 204:
            told.put((dict(self.headers), body))
        self.send_response(status)
        self.end_headers()

    def log_message(self, *_):
        pass


def notification():
    headers, body = told.get(timeout=120)
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
    signature = base64.b64encode(hmac.digest(key, signed, "sha256")).decode()
    same(headers["webhook-signature"], f"v1,{signature}")
    return json.loads(body)


def read(uri):
    bucket, _, path = uri.removeprefix("s3://").partition("/")
    try:
        found = s3.get_object(Bucket=bucket, Key=path)
    except s3.exceptions.NoSuchKey:
        return None
    return found["Body"].read().decode(), found["ContentType"]


def send(body, **more):
    put(f"in/{body}", body, ContentType="text/plain")
    location = f"s3://mine/in/{body}"
    return runtime.invoke_endpoint_async(EndpointName="Slow", InputLocation=location, **more)


def failure(output, failed):
    text = until(lambda: read(failed))[0]
    same(read(output), None)
    return text


def plain(path="", body=None, **headers):
    request = urllib.request.Request(url + path, body, headers)
    try:
        with urllib.request.urlopen(request) as answer:
            return answer.status, answer.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def queued(body, **headers):
    # A coordinator sees only after a moment that there is room again.
    status, text = until(
        lambda: (found := plain(body=body.encode(), **headers))[0] != 503 and found
    )
    same(status, 202)
    return json.loads(text)


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Receiver)
threading.Thread(target=server.serve_forever, daemon=True).start()
topic = sns.create_topic(Name="results")["TopicArn"]
refused("cluster trigger create", sns.subscribe, TopicArn=topic, Protocol="email", Endpoint="a@b")
os.environ["KEY"] = base64.b64encode(key).decode()
hook = ["--webhook", f"http://127.0.0.1:{server.server_port}", "--secret", "KEY"]
cluster("trigger", "create", "tell", "--topic", topic, *hook)
cluster("run", "--name", "echo", "--", "sh", "-c", f"cp {folder}/inference.py $CLUSTER_MODEL_DIR")

# boto3 gets outputs, failures and notifications. A webhook that fails gets them later.
notifications = {"SuccessTopic": topic, "ErrorTopic": topic}
settings = {
    "ClientConfig": {"MaxConcurrentInvocationsPerInstance": 1},
    "OutputConfig": {
        "S3OutputPath": "s3://mine/out",
        "S3FailurePath": "s3://mine/failed",
        "NotificationConfig": notifications
        | {"IncludeInferenceResponseIn": ["SUCCESS_NOTIFICATION_TOPIC"]},
    },
}
variants = [{"VariantName": "v", "ModelName": "echo"}]
sagemaker.create_endpoint_config(
    EndpointConfigName="slow", ProductionVariants=variants, AsyncInferenceConfig=settings
)
sagemaker.create_endpoint(EndpointName="Slow", EndpointConfigName="slow")
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="Slow")
same(sagemaker.describe_endpoint(EndpointName="Slow")["AsyncInferenceConfig"], settings)
first = send("one", InferenceId="mine", Accept="a/b")
same(until(lambda: read(first["OutputLocation"])), ("one text/plain a/b", "text/x-answer"))
problem = until(lambda: cluster("predict", "slow", "--backlog")[0]["problem"])
assert "answered 500" in problem, problem
Receiver.status = 204
message = notification()
same((message["invocationStatus"], message["inferenceId"]), ("Completed", first["InferenceId"]))
same(message["responseParameters"]["outputLocation"], first["OutputLocation"])
same(message["requestParameters"]["inputLocation"], "s3://mine/in/one")
same(base64.b64decode(message["responseBody"]["content"]), b"one text/plain a/b")
failed = send("fail")
assert "it fails" in failure(failed["OutputLocation"], failed["FailureLocation"])
message = notification()
assert "server error (500)" in message["failureReason"] and "responseBody" not in message, message
invoke = lambda **request: runtime.invoke_endpoint_async(**{"EndpointName": "Slow"} | request)
missing = invoke(InputLocation="s3://mine/missing")
assert "cannot be read" in failure(missing["OutputLocation"], missing["FailureLocation"])
refused("ValidationError", invoke, InputLocation="s3://mine/../cohort/x")
refused("not found", invoke, EndpointName="other", InputLocation="s3://mine/in/one")
refused("expected 1 to 3600", send, "one", InvocationTimeoutSeconds=3601)

# A large payload passes in pieces. Without the token, nobody reads buckets or the ids of others.
(folder / "large").write_bytes(os.urandom(5 << 20))
cluster("predict", "slow", "--async", "-i", f"{folder}/large", "-o", f"{folder}/copy")
assert (folder / "copy").read_bytes() == (folder / "large").read_bytes()
options = ["--async-backlog", "3", "--success-topic", "", "--error-topic", ""]
url = cluster("deploy", "echo", "--name", "slow", *options)[0]["url"]
url = url.replace("/invocations", "/async-invocations")
same(
    [plain()[0], plain(body=b"", **{"X-Amzn-SageMaker-InputLocation": "s3://mine/x"})[0]], [403] * 2
)
same(
    [
        plain("/nonsense")[0],
        plain(body=b"", **{"Content-Length": str(2 << 30), "Expect": "100-continue"})[0],
    ],
    [400, 413],
)

# A request expires, the queue is full, a replica dies, and a request takes too long.
until(lambda: cluster("predict", "slow", "--backlog")[0]["notifications"] == 0)
held, late = queued("hold 1"), queued("late", **{"X-Amzn-SageMaker-RequestTTLSeconds": "1"})
assert "expired" in failure(late["output"], late["failure"])
once, after = queued("die once"), queued("after")
refused("ServiceUnavailable", send, "more")
same(plain(f"/{held['id']}")[0], 202)
(folder / "hold 1").touch()
for request, start in ((held, "hold 1"), (once, "die once"), (after, "after")):
    assert until(lambda request=request: read(request["output"]))[0].startswith(start)
    # The output is stored before the request counts as answered.
    until(lambda request=request: plain(f"/{request['id']}")[0] != 202)
    same((plain(f"/{request['id']}")[0], read(request["failure"])), (200, None))
(folder / "hold").write_text("hold 2")
timed = ["predict", "slow", "--async", "-i", f"{folder}/hold", "--timeout", "1s", "--wait"]
cluster(*timed, fails_with="has not answered within 1 s")

# What waits when the endpoint stops fails.
running, waiting = queued("hold 3"), queued("never")
stopping = threading.Thread(target=cluster, args=("stop", "slow", "--endpoint"))
stopping.start()
assert "was stopped" in failure(waiting["output"], waiting["failure"])
for name in ("hold 2", "hold 3"):
    (folder / name).touch()
until(lambda: read(running["output"]) or read(running["failure"]))
stopping.join()
