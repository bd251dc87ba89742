"""Tests that boto3 and the CLI see and change the same endpoints.

Arguments: the `cluster` binary and the cluster folder.
"""

import sys
import time
import urllib.request
from collections import Counter
from pathlib import Path
from typing import Any

import boto3
from support import SKLEARN, cluster, put, refused, sagemaker, same

scaling = boto3.client("application-autoscaling")
runtime = boto3.client("sagemaker-runtime")


def wait_until_in_service() -> Any:
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="web")
    return sagemaker.describe_endpoint(EndpointName="web")


def invoke_http(**headers: str) -> tuple[str, str]:
    request = urllib.request.Request(url, b"1", {"Content-Type": "application/json", **headers})
    with urllib.request.urlopen(request) as response:
        return response.headers["X-Amzn-Invoked-Production-Variant"], response.read().decode()


def invoke_boto3(**options: str) -> tuple[str, str]:
    response = runtime.invoke_endpoint(
        EndpointName="Web", ContentType="application/json", Body="1", **options
    )
    return response["InvokedProductionVariant"], response["Body"].read().decode()


for name in "ab":
    put(
        f"{name}/inference.py",
        f"def model_fn(folder): pass\ndef transform_fn(model, body, kind, accept): return '{name}'",
    )
    sagemaker.create_model(
        ModelName=name, PrimaryContainer={"Image": SKLEARN, "ModelDataUrl": f"s3://mine/{name}"}
    )

# `cluster deploy` creates the endpoint, which scales on requests from both plain HTTP and boto3.
cluster("deploy", "a", "--target-requests", "5", fails_with="needs a range of replicas")
url = cluster("deploy", "a", "--name", "web", "--replicas", "1..2", "--target-requests", "5")[0][
    "url"
]
same(wait_until_in_service()["ProductionVariants"][0]["CurrentInstanceCount"], 1)

# The SDK's Predictor makes this call before it deletes an endpoint or its models.
config = sagemaker.describe_endpoint_config(
    EndpointConfigName=wait_until_in_service()["EndpointConfigName"]
)
same([variant["ModelName"] for variant in config["ProductionVariants"]], ["a"])
sagemaker.delete_endpoint_config(EndpointConfigName="web")

target = {"ServiceNamespace": "sagemaker", "ResourceId": "endpoint/web/variant/AllTraffic"}
target["ScalableDimension"] = "sagemaker:variant:DesiredInstanceCount"
[policy] = scaling.describe_scaling_policies(**target)["ScalingPolicies"]
same(policy["TargetTrackingScalingPolicyConfiguration"]["TargetValue"], 5)

same({send_request() for send_request in (invoke_http, invoke_boto3) * 3}, {("AllTraffic", "a")})
deadline = time.monotonic() + 60
while wait_until_in_service()["ProductionVariants"][0]["DesiredInstanceCount"] != 2:
    assert time.monotonic() < deadline, wait_until_in_service()
    time.sleep(0.2)
scaling.register_scalable_target(MaxCapacity=1, **target)
[cli_endpoint] = cluster("endpoints")
same((cli_endpoint["spec"]["replicas"], cli_endpoint["endpoint"]["scaling"]["max"]), (1, 1))

# boto3 adds a variant, and both kinds of request follow the variant weights.
variants = [
    {"VariantName": "AllTraffic", "ModelName": "a", "InitialVariantWeight": 3},
    {"VariantName": "B", "ModelName": "b"},
]
sagemaker.create_endpoint_config(EndpointConfigName="two", ProductionVariants=variants)
sagemaker.update_endpoint(EndpointName="web", EndpointConfigName="two")
same(wait_until_in_service()["EndpointConfigName"], "two")
refused("Could not find", sagemaker.describe_endpoint_config, EndpointConfigName="web")
for send_request in (invoke_http, invoke_boto3):
    counts = Counter(send_request() for _ in range(40))
    assert set(counts) == {("AllTraffic", "a"), ("B", "b")} and 8 <= counts["B", "b"] <= 12, counts

weights = [{"VariantName": "B", "DesiredWeight": 0}]
sagemaker.update_endpoint_weights_and_capacities(
    EndpointName="web", DesiredWeightsAndCapacities=weights
)
wait_until_in_service()
same({invoke_http() for _ in range(10)}, {("AllTraffic", "a")})
same(
    {invoke_boto3(TargetVariant="B"), invoke_http(**{"X-Amzn-SageMaker-Target-Variant": "B"})},
    {("B", "b")},
)
refused("has no such variant", invoke_boto3, TargetVariant="C")
same(
    [(entry["spec"]["variant"], entry["endpoint"]["weight"]) for entry in cluster("endpoints")],
    [("AllTraffic", 3), ("B", 0)],
)

# `web--2` is the CLI's name for the endpoint's second variant.
cluster("stop", "web--2")
deadline = time.monotonic() + 60
while "FailureReason" not in wait_until_in_service():
    assert time.monotonic() < deadline, wait_until_in_service()
    time.sleep(0.2)
refused("its variant B has ended", invoke_boto3, TargetVariant="B")
same(invoke_boto3(), ("AllTraffic", "a"))

# During an update, `cluster endpoints` shows the model that a rollback would restore.
gate = Path(sys.argv[-1], "gate")
put("b/inference.py", f"import os, time\nwhile not os.path.exists('{gate}'): time.sleep(0.1)")
sagemaker.create_endpoint_config(
    EndpointConfigName="slow", ProductionVariants=[{"VariantName": "AllTraffic", "ModelName": "b"}]
)
sagemaker.update_endpoint(EndpointName="web", EndpointConfigName="slow")
while (cli_endpoint := cluster("endpoints")[0])["spec"]["model"] != "b:2":
    assert time.monotonic() < deadline, cli_endpoint
    time.sleep(0.2)
same(cli_endpoint["status"]["former"][0], "a:1")
gate.touch()

# DeleteEndpoint retains the logs until `cluster delete`.
sagemaker.delete_endpoint(EndpointName="web")
refused("Could not find", sagemaker.describe_endpoint, EndpointName="web")
refused("ValidationError", invoke_boto3)
same(scaling.describe_scalable_targets(ServiceNamespace="sagemaker")["ScalableTargets"], [])
same([entry["status"]["phase"] for entry in cluster("endpoints")], ["stopped", "stopped"])
assert any("inference.py" in line["text"] for line in cluster("logs", "web"))
same([entry["kind"] for entry in cluster("delete", "web", "web--2")], ["endpoint", "endpoint"])
same(cluster("endpoints"), [])
