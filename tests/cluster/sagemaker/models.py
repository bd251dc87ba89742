"""Tests that boto3 and the CLI see the same models and tags.

Arguments: the `cluster` binary and the cluster folder.
"""

import io
import json
import os
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any

import boto3
from support import ROLE, SKLEARN, cluster, put, refused, sagemaker, same

runtime = boto3.client("sagemaker-runtime")
ARN_PREFIX = "arn:aws:sagemaker:us-east-1:000000000000"
INFERENCE_TEMPLATE = "def model_fn(folder): return {}\ndef transform_fn(model, body, content_type, accept): return str(model)\n"
os.chdir(tempfile.mkdtemp(dir=Path(sys.argv[2]).parent))


def cli_models() -> dict[str, Any]:
    return {model["id"]: model for model in cluster("models")}


def upload_model(prediction: int) -> None:
    buffer = io.BytesIO()
    code = INFERENCE_TEMPLATE.format(prediction).encode()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        entry = tarfile.TarInfo("code/inference.py")
        entry.size = len(code)
        archive.addfile(entry, io.BytesIO(code))
    put("model.tar.gz", buffer.getvalue())


def create(name: str, **options: Any) -> None:
    container = {"Image": SKLEARN, "ModelDataUrl": "s3://mine/model.tar.gz"}
    sagemaker.create_model(
        ModelName=name, PrimaryContainer=container, ExecutionRoleArn=ROLE, **options
    )


def create_endpoint_config(name: str) -> None:
    variant = {
        "VariantName": "all",
        "ModelName": name,
        "InitialInstanceCount": 1,
        "InstanceType": "ml.m5.large",
    }
    sagemaker.create_endpoint_config(EndpointConfigName=name, ProductionVariants=[variant])


def invoke() -> Any:
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="web")
    return json.load(
        runtime.invoke_endpoint(EndpointName="web", ContentType="application/json", Body="0")[
            "Body"
        ]
    )


def tags(resource: str) -> dict[str, str]:
    return {
        tag["Key"]: tag["Value"]
        for tag in sagemaker.list_tags(ResourceArn=f"{ARN_PREFIX}:{resource}")["Tags"]
    }


def list_model_names(**request: Any) -> list[str]:
    pages = sagemaker.get_paginator("list_models").paginate(
        **request, PaginationConfig={"PageSize": 1}
    )
    return [model["ModelName"] for page in pages for model in page["Models"]]


# The SageMaker API can describe and deploy a model created with the CLI.
Path("inference.py").write_text(INFERENCE_TEMPLATE.format(1))
cluster(
    "run",
    "--name",
    "iris",
    "--tag",
    "team=a",
    "--",
    "sh",
    "-c",
    "cp inference.py $CLUSTER_MODEL_DIR",
)
same(sagemaker.describe_model(ModelName="iris")["ModelName"], "iris")
same((cli_models()["iris:1"]["owner"], tags("model/iris")), ("bob", {"team": "a"}))
create_endpoint_config("iris")
sagemaker.create_endpoint(EndpointName="web", EndpointConfigName="iris")
same(invoke(), 1)
sagemaker.delete_endpoint_config(EndpointConfigName="iris")

# CreateModel may reuse a job's name, and the model data may be uploaded later.
create("Iris", Tags=[{"Key": "stage", "Value": "test"}])
refused("already existing model", create, "iris")
same(
    [cli_models()["iris:2"][key] for key in ("owner", "tags", "state")],
    ["ann", {"stage": "test"}, "queued"],
)

create_endpoint_config("Iris")
for prediction, version in [(2, "iris:2"), (3, "iris:3"), (None, "iris:3")]:
    if prediction:
        upload_model(prediction)
    sagemaker.update_endpoint(EndpointName="web", EndpointConfigName="Iris")
    same((invoke(), max(cli_models())), (prediction or 3, version))

cluster("tag", "iris:3", "by=cluster", "--remove", "stage")
sagemaker.add_tags(ResourceArn=f"{ARN_PREFIX}:model/iris", Tags=[{"Key": "and", "Value": "boto3"}])
same(tags("model/iris"), {"and": "boto3", "by": "cluster"})
same(cluster("tag", "iris", "--kind", "model")[0]["tags"], tags("model/iris"))
cluster("tag", "web", "k=v")
same(tags("endpoint/web"), {"k": "v"})
sagemaker.delete_tags(ResourceArn=f"{ARN_PREFIX}:endpoint/web", TagKeys=["k"])
same(cluster("tag", "web")[0]["tags"], {})

create("other")
same(list_model_names(), ["other", "Iris"])
same(list_model_names(SortBy="Name", SortOrder="Ascending"), ["Iris", "other"])
same(list_model_names(NameContains="ris"), ["Iris"])
refused("pagination token", sagemaker.list_models, NextToken="0.wrong")

# A deleted model is retained while an endpoint uses it, and the job's own version is unaffected.
model_dir = Path(sys.argv[2], "store", cli_models()["iris:3"]["fact"]["key"])
cluster("delete", "iris:3", fails_with="endpoint `web` uses model `iris:3`")
sagemaker.delete_model(ModelName="iris")
refused("Could not find model", sagemaker.delete_model, ModelName="iris")
cluster("tag", "iris:1", "--remove", "deleted-in-sagemaker")
same(list_model_names(), ["other", "iris"])
sagemaker.delete_model(ModelName="iris")
same(list_model_names(), ["other"])
same(
    {model_id: model["state"] for model_id, model in cli_models().items() if "iris" in model_id},
    {"iris:1": "succeeded", "iris:3": "stopping"},
)
same(invoke(), 3)
assert any(path.is_file() for path in model_dir.rglob("*")), model_dir

# `cluster deploy` also serves the current contents of S3.
upload_model(4)
cluster("deploy", "other", "--name", "web")
same(invoke(), 4)

deadline = time.monotonic() + 60
while "iris:3" in cli_models() or any(path.is_file() for path in model_dir.rglob("*")):
    assert time.monotonic() < deadline, "the deleted model is still there"
    time.sleep(0.2)
