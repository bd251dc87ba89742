"""Tests asynchronous endpoints through boto3, the CLI and plain HTTP.

Arguments: the `cluster` binary and the cluster folder. The store may be a folder or S3.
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
sns = boto3.client("sns")
scratch = tempfile.TemporaryDirectory()
folder = Path(scratch.name)
signing_key = os.urandom(32)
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
received_webhooks: queue.Queue[tuple[dict[str, str], bytes]] = queue.Queue()


class WebhookReceiver(http.server.BaseHTTPRequestHandler):
    status = 500

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        status = WebhookReceiver.status
        if status == 204:
            received_webhooks.put((dict(self.headers), body))
        self.send_response(status)
        self.end_headers()

    def log_message(self, *_):
        pass


def next_notification():
    headers, body = received_webhooks.get(timeout=120)
    signed_payload = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
    signature = base64.b64encode(hmac.digest(signing_key, signed_payload, "sha256")).decode()
    same(headers["webhook-signature"], f"v1,{signature}")
    return json.loads(body)


def read(uri):
    bucket, _, path = uri.removeprefix("s3://").partition("/")
    try:
        response = s3.get_object(Bucket=bucket, Key=path)
    except s3.exceptions.NoSuchKey:
        return None
    return response["Body"].read().decode(), response["ContentType"]


def invoke_async(body, **options):
    put(f"in/{body}", body, ContentType="text/plain")
    location = f"s3://mine/in/{body}"
    return runtime.invoke_endpoint_async(EndpointName="Slow", InputLocation=location, **options)


def wait_for_failure(output_uri, failure_uri):
    text = until(lambda: read(failure_uri))[0]
    same(read(output_uri), None)
    return text


def http_request(path="", body=None, **headers):
    request = urllib.request.Request(url + path, body, headers)
    try:
        with urllib.request.urlopen(request) as response:
            return response.status, response.read().decode()
    except urllib.error.HTTPError as error:
        return error.code, error.read().decode()


def enqueue(body, **headers):
    # Retry on 503, because the coordinator takes a moment to notice free space in the queue.
    status, text = until(
        lambda: (response := http_request(body=body.encode(), **headers))[0] != 503 and response
    )
    same(status, 202)
    return json.loads(text)


server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), WebhookReceiver)
threading.Thread(target=server.serve_forever, daemon=True).start()
topic = sns.create_topic(Name="results")["TopicArn"]
refused("cluster trigger create", sns.subscribe, TopicArn=topic, Protocol="email", Endpoint="a@b")
os.environ["KEY"] = base64.b64encode(signing_key).decode()
webhook_args = ["--webhook", f"http://127.0.0.1:{server.server_port}", "--secret", "KEY"]
cluster("trigger", "create", "tell", "--topic", topic, *webhook_args)
cluster("run", "--name", "echo", "--", "sh", "-c", f"cp {folder}/inference.py $CLUSTER_MODEL_DIR")

# boto3 gets outputs, failures and notifications. Notifications to a failing webhook are retried.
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

first_request = invoke_async("one", InferenceId="mine", Accept="a/b")
same(until(lambda: read(first_request["OutputLocation"])), ("one text/plain a/b", "text/x-answer"))
problem = until(lambda: cluster("predict", "slow", "--backlog")[0]["problem"])
assert "returned 500" in problem, problem

WebhookReceiver.status = 204
message = next_notification()
same(
    (message["invocationStatus"], message["inferenceId"]),
    ("Completed", first_request["InferenceId"]),
)
same(message["responseParameters"]["outputLocation"], first_request["OutputLocation"])
same(message["requestParameters"]["inputLocation"], "s3://mine/in/one")
same(base64.b64decode(message["responseBody"]["content"]), b"one text/plain a/b")

failed_request = invoke_async("fail")
assert "it fails" in wait_for_failure(
    failed_request["OutputLocation"], failed_request["FailureLocation"]
)
message = next_notification()
assert "server error (500)" in message["failureReason"] and "responseBody" not in message, message

invoke = lambda **request: runtime.invoke_endpoint_async(**{"EndpointName": "Slow"} | request)
missing_input_request = invoke(InputLocation="s3://mine/missing")
assert "cannot be read" in wait_for_failure(
    missing_input_request["OutputLocation"], missing_input_request["FailureLocation"]
)
refused("ValidationError", invoke, InputLocation="s3://mine/../cohort/x")
refused("not found", invoke, EndpointName="other", InputLocation="s3://mine/in/one")
refused("expected 1 to 3600", invoke_async, "one", InvocationTimeoutSeconds=3601)

# A large payload is transferred in chunks.
(folder / "large").write_bytes(os.urandom(5 << 20))
cluster("predict", "slow", "--async", "-i", f"{folder}/large", "-o", f"{folder}/copy")
assert (folder / "copy").read_bytes() == (folder / "large").read_bytes()

options = ["--async-backlog", "3", "--success-topic", "", "--error-topic", ""]
url = cluster("deploy", "echo", "--name", "slow", *options)[0]["url"]
url = url.replace("/invocations", "/async-invocations")
# Listing other requests or reading an input from a bucket requires the token.
same(
    [
        http_request()[0],
        http_request(body=b"", **{"X-Amzn-SageMaker-InputLocation": "s3://mine/x"})[0],
    ],
    [403] * 2,
)
same(
    [
        http_request("/nonsense")[0],
        http_request(body=b"", **{"Content-Length": str(2 << 30), "Expect": "100-continue"})[0],
    ],
    [400, 413],
)

# A request expires, the queue is full, a replica dies, and a request takes too long.
until(lambda: cluster("predict", "slow", "--backlog")[0]["notifications"] == 0)
held_request = enqueue("hold 1")
expiring_request = enqueue("late", **{"X-Amzn-SageMaker-RequestTTLSeconds": "1"})
assert "expired" in wait_for_failure(expiring_request["output"], expiring_request["failure"])
crashing_request = enqueue("die once")
next_request = enqueue("after")
refused("ServiceUnavailable", invoke_async, "more")
same(http_request(f"/{held_request['id']}")[0], 202)

(folder / "hold 1").touch()
for request, start in (
    (held_request, "hold 1"),
    (crashing_request, "die once"),
    (next_request, "after"),
):
    assert until(lambda request=request: read(request["output"]))[0].startswith(start)
    # The output is stored before the request is marked as complete.
    until(lambda request=request: http_request(f"/{request['id']}")[0] != 202)
    same((http_request(f"/{request['id']}")[0], read(request["failure"])), (200, None))

(folder / "hold").write_text("hold 2")
timeout_args = ["predict", "slow", "--async", "-i", f"{folder}/hold", "--timeout", "1s", "--wait"]
cluster(*timeout_args, fails_with="has not responded within 1 s")

# Stopping the endpoint fails the requests that are still queued.
running_request = enqueue("hold 3")
waiting_request = enqueue("never")
stop_thread = threading.Thread(target=cluster, args=("stop", "slow", "--endpoint"))
stop_thread.start()
assert "was stopped" in wait_for_failure(waiting_request["output"], waiting_request["failure"])
for name in ("hold 2", "hold 3"):
    (folder / name).touch()
until(lambda: read(running_request["output"]) or read(running_request["failure"]))
stop_thread.join()
