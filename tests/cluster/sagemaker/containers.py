"""Tests multi-container models, streamed responses and invocation errors.

Arguments: the `cluster` binary and the cluster folder.
"""

import json
import subprocess
import sys
import tempfile
from pathlib import Path

import boto3
from botocore.config import Config
from botocore.exceptions import EventStreamError, WaiterError
from support import SKLEARN, cluster, get, put, refused, sagemaker, same

runtime = boto3.client("sagemaker-runtime", config=Config(retries={"total_max_attempts": 1}))
# Each container echoes its request, with its name from an environment variable and its data from a file.
INFERENCE_SCRIPT = """
import json, os, pathlib, time
NAME = os.environ["NAME"]
def model_fn(folder):
    print("loaded", NAME)
    return pathlib.Path(folder, "data").read_text()
def parts(what, gate):
    try:
        yield "one"
        while gate and not os.path.exists(gate):
            time.sleep(0.01)
        if what == "break":
            raise OSError("no more")
        if what == "die":
            os._exit(3)
        yield {"two": 2}
        while what == "endless":
            yield "more"
    finally:
        print("closed", what)
def transform_fn(model, body, kind, accept):
    body = (body if isinstance(body, str) else body.decode()).strip()
    if body == f"fail {NAME}":
        raise ValueError("it fails")
    if body.startswith("fail") or (NAME == "a" and body.startswith("parts")):
        return body, "text/plain"
    if body.startswith("parts"):
        return parts(*(body.split() + [""])[1:3]), "text/x-parts"
    if body == "large":
        return b"x" * (9 << 20), "text/plain"
    body = body if len(body) < 999 else len(body)
    return f"{body}|{NAME} {model} {kind} {accept} {os.environ['OMP_NUM_THREADS']}", f"text/{NAME}"
"""


def make_container(name, **options):
    put(f"part-{name}/inference.py", INFERENCE_SCRIPT)
    put(f"part-{name}/data", name.upper())
    variables = {"NAME": name, "SAGEMAKER_DEFAULT_INVOCATIONS_ACCEPT": "own/type"}
    data = f"s3://mine/part-{name}/"
    return {"Image": SKLEARN, "ModelDataUrl": data, "Environment": variables, **options}


def invoke(body, **options):
    request = {"EndpointName": "chain", "ContentType": "text/csv", "Body": body, **options}
    return runtime.invoke_endpoint(**request)["Body"].read().decode()


def invoke_stream(body, **options):
    request = {"EndpointName": "chain", "ContentType": "text/csv", "Body": body, **options}
    return runtime.invoke_endpoint_with_response_stream(**request)


def cli_output(*args, stdin_text=""):
    command = [sys.argv[1], "--dir", sys.argv[-1], *args]
    result = subprocess.run(command, input=stdin_text, capture_output=True, text=True, check=False)
    return result.stdout + result.stderr


def expect_stream_error(events):
    try:
        raise AssertionError(list(events))
    except EventStreamError as error:
        assert "ModelStreamError" in str(error), error
        return str(error)


container_a = make_container("a")
container_b = make_container("b")
duplicate_hostnames = [
    definition | {"ContainerHostname": "twin"} for definition in (container_a, container_b)
]
refused(
    "ContainerHostname twin",
    sagemaker.create_model,
    ModelName="bad",
    Containers=duplicate_hostnames,
)
refused(
    "less than or equal to 15",
    sagemaker.create_model,
    ModelName="bad",
    Containers=[container_a] * 16,
)
refused(
    "specify only one",
    sagemaker.create_model,
    ModelName="bad",
    PrimaryContainer=container_a,
    Containers=[container_b],
)
sagemaker.create_model(ModelName="twice", PrimaryContainer=container_a, Containers=[container_a])
sagemaker.delete_model(ModelName="twice")

# A serial pipeline from a model package. Only the last container gets the caller's Accept header.
sagemaker.create_model_package_group(ModelPackageGroupName="series")
package = sagemaker.create_model_package(
    ModelPackageGroupName="series",
    InferenceSpecification={"Containers": [container_a, container_b]},
    ModelApprovalStatus="Approved",
)["ModelPackageArn"]
sagemaker.create_model(ModelName="packed", Containers=[{"ModelPackageName": package}])
cluster("deploy", "packed", "--name", "chain", "--threads", "3")

same(invoke("1", Accept="my/type"), "1|a A text/csv own/type 3|b B text/a my/type 3")
assert invoke("large").startswith(f"{9 << 20}|b B text/plain"), "an answer in parts of known length"
for number, name in enumerate("ab", 1):
    refused(f"server error (500) from container-{number} with message", invoke, f"fail {name}")
refused("remove TargetContainerHostname", invoke, "1", TargetContainerHostname="container-1")
refused("(ValidationError)", invoke, "1", TargetModel="other.tar.gz")
for megabytes in (9, 26):
    refused("has oversized body", invoke, b"1" * (megabytes << 20))

# The first part arrives before the second one exists.
gate = Path(tempfile.mkdtemp(dir=sys.argv[-1]), "gate")
response = invoke_stream(f"parts all {gate}")
same(
    (response["ContentType"], response["InvokedProductionVariant"]), ("text/x-parts", "AllTraffic")
)
events = iter(response["Body"])
same(next(events), {"PayloadPart": {"Bytes": b"one"}})
gate.touch()
same(list(events), [{"PayloadPart": {"Bytes": b'{"two": 2}\n'}}])
same(invoke("parts all"), 'one{"two": 2}\n')
[event] = invoke_stream("1", Accept="my/type")["Body"]
assert event["PayloadPart"]["Bytes"].endswith(b"my/type 3"), event

refused("(ModelError)", invoke_stream, "fail b")
assert "container-2 was interrupted: OSError: no more" in expect_stream_error(
    invoke_stream("parts break")["Body"]
)
refused("was interrupted: OSError: no more", invoke, "parts break")
output = cli_output("predict", "chain", "--input", "-", stdin_text="parts break")
assert output.startswith("one\nerror: the response was interrupted"), output

# When a client disconnects, the container stops streaming and can serve the next request. When a container's
# process dies, its whole replica is replaced, and the new replica responds.
abandoned_stream = invoke_stream("parts endless")["Body"]
next(iter(abandoned_stream))
abandoned_stream.close()

gate.unlink()
events = iter(invoke_stream(f"parts die {gate}")["Body"])
next(events)
gate.touch()
expect_stream_error(events)
assert invoke("2").startswith("2|a A")

log = cli_output("logs", "chain")
for line in (
    "[container-1] loaded a",
    "[container-2] closed endless",
    "`container-2`: the model's serving program",
):
    assert line in log, log
cluster("stop", "chain")
sagemaker.get_waiter("endpoint_deleted").wait(EndpointName="chain")

# Direct invocation. If a container cannot start, the failure reason names it.
named_containers = [
    container_a | {"ContainerHostname": "First"},
    container_b | {"ContainerHostname": "second"},
]
direct_mode = {"InferenceExecutionConfig": {"Mode": "Direct"}}
sagemaker.create_model(ModelName="direct", Containers=named_containers, **direct_mode)
sagemaker.create_model(
    ModelName="unnamed", Containers=[container_a, container_b | {"Environment": {}}]
)
variant = {"VariantName": "v", "InitialInstanceCount": 1, "InstanceType": "ml.m5.large"}
for name, endpoint in (("direct", "chain"), ("unnamed", "unnamed")):
    variants = [variant | {"ModelName": name}]
    sagemaker.create_endpoint_config(EndpointConfigName=name, ProductionVariants=variants)
    sagemaker.create_endpoint(EndpointName=endpoint, EndpointConfigName=name)

sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="chain")
assert invoke("1", TargetContainerHostname="First").startswith("1|a A text/csv own/type")
assert cli_output(
    "predict", "chain", "-i", "-", "--container", "second", stdin_text="1"
).startswith("1|b B")
refused("found none, expected one of First, second", invoke, "1")
refused("found `third`", invoke, "1", TargetContainerHostname="third")

try:
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="unnamed")
    raise AssertionError("it is in service")
except WaiterError as error:
    reason = error.last_response["FailureReason"]
    assert "container `container-2`: cannot load the model: KeyError" in reason, reason
cluster("stop", "chain")

# `cluster combine` copies its source models, and honours their approval status.
for name, definition in (("left", container_a), ("right", container_b)):
    sagemaker.create_model(ModelName=name, PrimaryContainer=definition)
cluster("combine", "left", "left", "--name", "both", fails_with="two containers have the name")
cluster("combine", "left", "direct", "--name", "both", fails_with="has several containers")
[combined_model] = cluster("combine", "right", "left", "--name", "both")

put("chain-rows/1.csv", "7\n")
transform_args = [
    "transform",
    "both",
    "--data",
    "s3://mine/chain-rows/",
    "--output",
    "s3://mine/chained",
]
cluster("reject", "left")
cluster(*transform_args, fails_with="`left:1` was rejected")
for name in ("left", "right"):
    sagemaker.delete_model(ModelName=name)
cluster(*transform_args)
response = get("chained/1.csv.out").decode()
assert response.startswith("7|b B text/csv") and "|a A text/b" in response, json.dumps(response)
