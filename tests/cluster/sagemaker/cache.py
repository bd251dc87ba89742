"""Tests that a cached SageMaker pipeline step reruns when its inputs change: a URI, the files next to a `_SUCCESS`
marker, or a model's data.
"""

import json
import time
from typing import Any

from support import ROLE, SKLEARN, get, instances, pack, put, sagemaker, same

CACHE_CONFIG = {"Enabled": True, "ExpireAfter": "P1D"}


def create(name: str, kind: str, arguments: dict[str, Any]) -> None:
    step = {"Name": "Only", "Type": kind, "Arguments": arguments, "CacheConfig": CACHE_CONFIG}
    parameters = [{"Name": "In", "Type": "String"}]
    definition = {"Version": "2020-12-01", "Parameters": parameters, "Steps": [step]}
    sagemaker.create_pipeline(
        PipelineName=name, RoleArn=ROLE, PipelineDefinition=json.dumps(definition)
    )


def run_is_cache_hit(name: str, value: str) -> bool:
    parameters = [{"Name": "In", "Value": value}]
    execution = sagemaker.start_pipeline_execution(PipelineName=name, PipelineParameters=parameters)
    run = {"PipelineExecutionArn": execution["PipelineExecutionArn"]}

    while (description := sagemaker.describe_pipeline_execution(**run))[
        "PipelineExecutionStatus"
    ] == "Executing":
        time.sleep(0.05)
    assert description["PipelineExecutionStatus"] == "Succeeded", description

    [step] = sagemaker.list_pipeline_execution_steps(**run)["PipelineExecutionSteps"]
    return "CacheHitResult" in step


container_command = {
    "ContainerEntrypoint": ["echo"],
    "ContainerArguments": [{"Get": "Parameters.In"}],
}
job = {
    "AppSpecification": {"ImageUri": SKLEARN, **container_command},
    "ProcessingResources": {"ClusterConfig": instances(1)},
    "RoleArn": ROLE,
}
create("load", "Processing", job)
for key in ["mon/_SUCCESS", "mon/part", "tue/_SUCCESS", "tue/part"]:
    put(key, b"")
same(
    [run_is_cache_hit("load", f"s3://mine/{day}/_SUCCESS") for day in ("mon", "tue", "mon")],
    [0, 0, 1],
)
put("mon/part", b"late rows")
same(run_is_cache_hit("load", "s3://mine/mon/_SUCCESS"), False)

source = {"S3DataSource": {"S3DataType": "S3Prefix", "S3Uri": "s3://mine/mon/part"}}
job = {
    "ModelName": {"Get": "Parameters.In"},
    "TransformInput": {"DataSource": source},
    "TransformOutput": {"S3OutputPath": "s3://mine/scores"},
    "TransformResources": {"InstanceType": "ml.m5.large", "InstanceCount": 1},
}
create("score", "Transform", job)

container = {"Image": SKLEARN, "ModelDataUrl": "s3://mine/model.tar.gz"}
for prediction in ("old", "new"):
    code = f"model_fn = lambda _: 1; transform_fn = lambda m, b, c, a: '{prediction}'"
    put("model.tar.gz", pack({"code/inference.py": code.encode()}, "w:gz"))
    if prediction == "old":
        sagemaker.create_model(ModelName="Fixed", PrimaryContainer=container, ExecutionRoleArn=ROLE)
    same([run_is_cache_hit("score", "Fixed"), run_is_cache_hit("score", "Fixed")], [False, True])
    same(get("scores/part.out"), prediction.encode())
