"""Breaks each rule of the service model in each available operation. The error must name that rule and its member."""

import json
import os
import pathlib
import re

import requests
from botocore.auth import SigV4Auth
from botocore.awsrequest import AWSRequest
from support import *

ROOT = pathlib.Path(__file__).parents[3]
MODEL = json.loads((ROOT / "sagemaker/src/api-model.json").read_text())
AVAILABLE = re.search("^Available: .*", (ROOT / "docs/reference/sagemaker-operations.md").read_text(), re.M)[0].split("`")[1::2]
KEYS, HTTP = boto3.Session().get_credentials().get_frozen_credentials(), requests.Session()
# The API cannot compile the patterns of these shapes.
UNCHECKED = "CustomerMetadataKey", "CustomerMetadataValue", "ModelPackageSourceUri"
INVALID, ODD = "ValidationException", "a b\n\0"


def check(operation, body, status, code, words="", keys=KEYS, service="sagemaker"):
    request = AWSRequest("POST", os.environ["AWS_ENDPOINT_URL"], {"X-Amz-Target": f"Service.{operation}"}, json.dumps(body))
    if keys:
        SigV4Auth(keys, service, "us-east-1").add_auth(request)
    answer = HTTP.post(request.url, request.body, headers=dict(request.headers))
    is_right = (answer.status_code, answer.json().get("__type")) == (status, code) and words in answer.text
    assert is_right, f"{operation} {body!r:.300}: {answer.text:.500}, expected {code} {words}"


def check_signatures(operation, **more):
    check(operation, {}, 403, "InvalidSignatureException", keys=KEYS._replace(secret_key="wrong"), **more)
    check(operation, {}, 403, "MissingAuthenticationTokenException", keys=None, **more)


def mistakes(reference, path=""):
    """Wrong values of a shape, each with the code and a part of the message."""
    if path.count("subExpressions") > 1:
        return
    shape = MODEL["shapes"][reference["shape"]]
    rule = lambda text, path=path: f"at '{path}' failed to satisfy constraint: Member must {text}"
    within = lambda name: f"{path}.{name[0].lower()}{name[1:]}".lstrip(".")
    yield {} if shape["type"] == "list" else [], "SerializationException", "can not be converted"
    for name in shape.get("required", []):
        yield {}, INVALID, rule("not be null", within(name))
    if "max" in shape and shape["type"] == "string":
        yield "x" * (shape["max"] + 1), INVALID, rule("have length less")
    if "min" in shape and shape["type"] == "integer":
        yield shape["min"] - 1, INVALID, rule("have value greater")
    if "max" in shape and shape["type"] == "integer":
        yield shape["max"] + 1, INVALID, rule("have value less")
    if shape.get("min") and shape["type"] == "list":
        yield [], INVALID, rule("have length greater")
    if "enum" in shape:
        yield ODD, INVALID, rule("satisfy enum")
    # The patterns are Java's. Python has no classes such as \p{L} and no pairs of surrogates.
    pattern = re.sub(r"\\p\{\w+\}|\\uDC00-", "a", shape.get("pattern", ""))
    # A text that is too long is not matched.
    odd = ODD[: shape.get("max")]
    if pattern and reference["shape"] not in UNCHECKED and not re.fullmatch(pattern, odd):
        yield odd, INVALID, rule("satisfy regular expression")
    for name, member in shape.get("members", {}).items():
        yield from (({name: value}, *error) for value, *error in mistakes(member, within(name)))
    if "value" in shape:
        yield from (({"k": value}, *error) for value, *error in mistakes(shape["value"], f"{path}.k.member"))
    if "member" in shape:
        yield from (([value], *error) for value, *error in mistakes(shape["member"], f"{path}.1.member"))


VALID = {
    "ResourceArn": "arn:aws:sagemaker:us-east-1:000000000000:model/missing",
    "Tags": [{"Key": "a", "Value": "b"}],
    "TagKeys": ["a"],
    "MonitoringScheduleConfig": {},
    "DatapointsToAlert": 1,
    "EvaluationPeriod": 1,
    "ModelPackageArn": "arn:aws:sagemaker:us-east-1:000000000000:model-package/missing/1",
    "PipelineExecutionArn": "arn:aws:sagemaker:us-east-1:000000000000:pipeline/a/execution/missing",
    "ModelCardExportJobArn": "arn:aws:sagemaker:us-east-1:000000000000:model-card/missing/export-job/a",
    "ClientRequestToken": "t" * 32,
    "CallbackToken": "missing123",
    "ArtifactArn": "arn:aws:sagemaker:us-east-1:000000000000:artifact/missing",
    "SourceArn": "arn:aws:sagemaker:us-east-1:000000000000:experiment-trial-component/missing",
    "DestinationArn": "arn:aws:sagemaker:us-east-1:000000000000:artifact/missing",
    "DesiredWeightsAndCapacities": [{"VariantName": "a"}],
    "DesiredRuntimeConfig": {"CopyCount": 1},
}
assert len(AVAILABLE) >= 25
for operation in AVAILABLE:
    check_signatures(operation)
    reference = MODEL["operations"][operation]["input"]
    for body, code, words in mistakes(reference):
        check(operation, body, 400, code, words)
    required = MODEL["shapes"][reference["shape"]].get("required")
    if required and (operation in ("CreateEndpoint", "CreateTrial") or not operation.startswith(("Create", "Search", "BatchDescribe"))):
        error = INVALID, "Requested resource not found" if operation.endswith(("Job", "Tags")) else "Could not find"
        if re.search("Experiment|Trial|ModelCard", operation):
            error = "ResourceNotFound", "'missing' does not exist"
        if re.search("Recommendations|Pipeline|Tuning|Context|Action|Artifact|Association|Lineage", operation):
            error = "ResourceNotFound", "missing"
        if re.search("Mlflow|DeleteTrainingJob", operation):
            error = "ResourceNotFound", "does not exist" if "Mlflow" in operation else "not found"
        if "NotebookInstance" in operation:
            error = INVALID, "does not exist" if "Lifecycle" in operation else "RecordNotFound"
        if re.search("AutoML|Compilation|Labeling|Feature", operation):
            error = "ResourceNotFound", "missing"
        if re.search("Monitoring|JobDefinition", operation):
            error = "ResourceNotFound", "'missing' not found"
        if re.search("ModelPackage|Transform", operation):
            error = INVALID, "does not exist" if "Package" in operation else "Could not find"
        check(operation, {name: VALID.get(name, "missing") for name in required}, 400, *error)

# These services are not in the model.
target = {"ServiceNamespace": "sagemaker", "ScalableDimension": "sagemaker:variant:DesiredInstanceCount", "ResourceId": "endpoint/a/variant/b"}
scaling = {"service": "application-autoscaling"}
for operation in ("RegisterScalableTarget", "DeregisterScalableTarget", "PutScalingPolicy", "DeleteScalingPolicy", "PutScheduledAction", "DeleteScheduledAction"):
    check_signatures(operation, **scaling)
    check(operation, target, 400, INVALID if operation.startswith("Register") else "ObjectNotFoundException", "variant/b", **scaling)
    for name in target:
        check(operation, target | {name: None}, 400, INVALID, name, **scaling)
check_signatures("GetLogEvents", service="logs")
check_signatures("GetMetricStatistics", service="monitoring")
