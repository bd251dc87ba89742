"""Models with several containers, answers in parts, and the errors of invocations.

Arguments: the program, and the cluster's folder.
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
# Each container tells what it has got. It knows its name from a variable, and its data from a file.
SCRIPT = """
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


def container(name, **more):
    put(f"part-{name}/inference.py", SCRIPT)
    put(f"part-{name}/data", name.upper())
    variables = {"NAME": name, "SAGEMAKER_DEFAULT_INVOCATIONS_ACCEPT": "own/type"}
    data = f"s3://mine/part-{name}/"
    return {"Image": SKLEARN, "ModelDataUrl": data, "Environment": variables, **more}


def ask(body, **more):
    request = {"EndpointName": "chain", "ContentType": "text/csv", "Body": body, **more}
    return runtime.invoke_endpoint(**request)["Body"].read().decode()


def stream(body, **more):
    request = {"EndpointName": "chain", "ContentType": "text/csv", "Body": body, **more}
    return runtime.invoke_endpoint_with_response_stream(**request)


def printed(*words, given=""):
    command = [sys.argv[1], "--dir", sys.argv[-1], *words]
    ended = subprocess.run(command, input=given, capture_output=True, text=True, check=False)
    return ended.stdout + ended.stderr


def broken(events):
    try:
        raise AssertionError(list(events))
    except EventStreamError as error:
        assert "ModelStreamError" in str(error), error
        return str(error)


a, b = container("a"), container("b")
twins = [one | {"ContainerHostname": "twin"} for one in (a, b)]
refused("ContainerHostname twin", sagemaker.create_model, ModelName="bad", Containers=twins)
refused("less than or equal to 15", sagemaker.create_model, ModelName="bad", Containers=[a] * 16)
refused(
    "give only one", sagemaker.create_model, ModelName="bad", PrimaryContainer=a, Containers=[b]
)
sagemaker.create_model(ModelName="twice", PrimaryContainer=a, Containers=[a])
sagemaker.delete_model(ModelName="twice")

# In series, from a package. Only the last container gets the caller's Accept.
sagemaker.create_model_package_group(ModelPackageGroupName="series")
package = sagemaker.create_model_package(
    ModelPackageGroupName="series",
    InferenceSpecification={"Containers": [a, b]},
    ModelApprovalStatus="Approved",
)["ModelPackageArn"]
sagemaker.create_model(ModelName="packed", Containers=[{"ModelPackageName": package}])
cluster("deploy", "packed", "--name", "chain", "--threads", "3")
same(ask("1", Accept="my/type"), "1|a A text/csv own/type 3|b B text/a my/type 3")
assert ask("large").startswith(f"{9 << 20}|b B text/plain"), "an answer in parts of known length"
for number, name in enumerate("ab", 1):
    refused(f"server error (500) from container-{number} with message", ask, f"fail {name}")
refused("leave out TargetContainerHostname", ask, "1", TargetContainerHostname="container-1")
refused("(ValidationError)", ask, "1", TargetModel="other.tar.gz")
for megabytes in (9, 26):
    refused("has oversized body", ask, b"1" * (megabytes << 20))

# The first part arrives before the second one exists.
gate = Path(tempfile.mkdtemp(dir=sys.argv[-1]), "gate")
answer = stream(f"parts all {gate}")
same((answer["ContentType"], answer["InvokedProductionVariant"]), ("text/x-parts", "AllTraffic"))
events = iter(answer["Body"])
same(next(events), {"PayloadPart": {"Bytes": b"one"}})
gate.touch()
same(list(events), [{"PayloadPart": {"Bytes": b'{"two": 2}\n'}}])
same(ask("parts all"), 'one{"two": 2}\n')
[event] = stream("1", Accept="my/type")["Body"]
assert event["PayloadPart"]["Bytes"].endswith(b"my/type 3"), event
refused("(ModelError)", stream, "fail b")
assert "container-2 has broken off: OSError: no more" in broken(stream("parts break")["Body"])
refused("broken off: OSError: no more", ask, "parts break")
shown = printed("predict", "chain", "--input", "-", given="parts break")
assert shown.startswith("one\nerror: the answer has broken off"), shown

# A caller who leaves frees the process. One that dies takes its replica along, and the next one answers.
left = stream("parts endless")["Body"]
next(iter(left))
left.close()
gate.unlink()
events = iter(stream(f"parts die {gate}")["Body"])
next(events)
gate.touch()
broken(events)
assert ask("2").startswith("2|a A")
log = printed("logs", "chain")
for line in (
    "[container-1] loaded a",
    "[container-2] closed endless",
    "`container-2`: the program",
):
    assert line in log, log
cluster("stop", "chain")
sagemaker.get_waiter("endpoint_deleted").wait(EndpointName="chain")

# Called directly. A container that cannot start is named.
named = [a | {"ContainerHostname": "First"}, b | {"ContainerHostname": "second"}]
direct = {"InferenceExecutionConfig": {"Mode": "Direct"}}
sagemaker.create_model(ModelName="direct", Containers=named, **direct)
sagemaker.create_model(ModelName="unnamed", Containers=[a, b | {"Environment": {}}])
variant = {"VariantName": "v", "InitialInstanceCount": 1, "InstanceType": "ml.m5.large"}
for name, endpoint in (("direct", "chain"), ("unnamed", "unnamed")):
    variants = [variant | {"ModelName": name}]
    sagemaker.create_endpoint_config(EndpointConfigName=name, ProductionVariants=variants)
    sagemaker.create_endpoint(EndpointName=endpoint, EndpointConfigName=name)
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="chain")
assert ask("1", TargetContainerHostname="First").startswith("1|a A text/csv own/type")
assert printed("predict", "chain", "-i", "-", "--container", "second", given="1").startswith(
    "1|b B"
)
refused("found none, expected one of First, second", ask, "1")
refused("found `third`", ask, "1", TargetContainerHostname="third")
try:
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="unnamed")
    raise AssertionError("it is in service")
except WaiterError as error:
    reason = error.last_response["FailureReason"]
    assert "container `container-2`: cannot load the model: KeyError" in reason, reason
cluster("stop", "chain")

# `cluster combine` copies its models, and needs their approval.
for name, one in (("left", a), ("right", b)):
    sagemaker.create_model(ModelName=name, PrimaryContainer=one)
cluster("combine", "left", "left", "--name", "both", fails_with="two containers have the name")
cluster("combine", "left", "direct", "--name", "both", fails_with="has several itself")
[both] = cluster("combine", "right", "left", "--name", "both")
put("chain-rows/1.csv", "7\n")
transform = [
    "transform",
    "both",
    "--data",
    "s3://mine/chain-rows/",
    "--output",
    "s3://mine/chained",
]
cluster("reject", "left")
cluster(*transform, fails_with="`left:1` was rejected")
for name in ("left", "right"):
    sagemaker.delete_model(ModelName=name)
cluster(*transform)
answer = get("chained/1.csv.out").decode()
assert answer.startswith("7|b B text/csv") and "|a A text/b" in answer, json.dumps(answer)
