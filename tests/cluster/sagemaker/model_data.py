"""Tests which data an endpoint gets: ETags, uncompressed files, and the models of instance pools."""

from typing import Any

import boto3
from support import ROLE, SKLEARN, pack, put, refused, s3, sagemaker, same, until

runtime = boto3.client("sagemaker-runtime")
LIST_FILES = b"""
import pathlib

def model_fn(folder):
    return sorted(f"{it.name}={it.read_text()}" for it in pathlib.Path(folder).glob("*.txt"))

def transform_fn(model, body, content_type, accept):
    return " ".join(model), "text/plain"
"""
put("code.tar.gz", pack({"inference.py": LIST_FILES}, "w:gz"))
CODE = {"SAGEMAKER_SUBMIT_DIRECTORY": "s3://mine/code.tar.gz", "SAGEMAKER_PROGRAM": "inference.py"}


def container(key: str, **members: str) -> dict[str, Any]:
    source = {"S3Uri": f"s3://mine/{key}", "S3DataType": "S3Object", "CompressionType": "Gzip"}
    data_source = {"S3DataSource": source | members}
    return {"Image": SKLEARN, "Environment": CODE, "ModelDataSource": data_source}


def create_model(name: str, definition: dict[str, Any]) -> None:
    """Creates a model, and an endpoint configuration with the same name."""
    sagemaker.create_model(ModelName=name, ExecutionRoleArn=ROLE, PrimaryContainer=definition)
    variant = {"VariantName": "all", "ModelName": name, "InitialInstanceCount": 1}
    sagemaker.create_endpoint_config(EndpointConfigName=name, ProductionVariants=[variant])


def deploy(name: str) -> str:
    """Deploys an endpoint configuration, and returns the response to a request."""
    sagemaker.create_endpoint(EndpointName=name, EndpointConfigName=name)
    until(lambda: sagemaker.describe_endpoint(EndpointName=name)["EndpointStatus"] != "Creating")
    same(sagemaker.describe_endpoint(EndpointName=name).get("FailureReason"), None)
    return str(runtime.invoke_endpoint(EndpointName=name, Body="1")["Body"].read().decode())


def register(definition: dict[str, Any]) -> None:
    specification = {"Containers": [definition]}
    sagemaker.create_model_package(ModelPackageGroupName="g", InferenceSpecification=specification)


# One uncompressed object keeps its name.
etag = put("plain/weights.txt", b"raw")["ETag"]
create_model("file", container("plain/weights.txt", CompressionType="None", ETag=etag))
same(deploy("file"), "weights.txt=raw")
sagemaker.delete_endpoint(EndpointName="file")

put("model.tar.gz", pack({"weights.txt": b"reviewed"}, "w:gz"))
etag = s3.head_object(Bucket="mine", Key="model.tar.gz")["ETag"].strip('"')
manifest = {"ManifestS3Uri": "s3://mine/manifest", "ManifestEtag": put("manifest", b"1")["ETag"]}
create_model("pinned", container("model.tar.gz", ETag=etag, **manifest))
create_model("with-manifest", container("model.tar.gz", **manifest))

# The pool with the highest priority decides the instance type and the model.
pools = [
    {"InstanceType": "ml.m5.large", "Priority": 2},
    {"InstanceType": "ml.c5.large", "Priority": 1, "ModelNameOverride": "pinned"},
]
variant = {"VariantName": "v", "ModelName": "file", "InitialInstanceCount": 1}
sagemaker.create_endpoint_config(
    EndpointConfigName="pools", ProductionVariants=[variant | {"InstancePools": pools}]
)
same(deploy("pools"), "weights.txt=reviewed")
[summary] = sagemaker.describe_endpoint(EndpointName="pools")["ProductionVariants"]
same(summary["InstancePools"], [{"InstanceType": "ml.c5.large", "CurrentInstanceCount": 1}])

by_url = {"Image": SKLEARN, "ModelDataUrl": "s3://mine/model.tar.gz", "ModelDataETag": etag}
sagemaker.create_model_package_group(ModelPackageGroupName="g")
register(by_url)

# Replaced objects are neither deployed nor registered.
put("model.tar.gz", pack({"weights.txt": b"replaced"}, "w:gz"))
put("manifest", b"2")
create_model("missing", container("missing.tar.gz", ETag=etag))
for name, message in [
    ("pinned", f"but ETag is {etag}"),
    ("with-manifest", "but ManifestEtag is"),
    ("missing", "there is no object"),
]:
    refused(message, sagemaker.create_endpoint, EndpointName=name, EndpointConfigName=name)
refused(f"but ModelDataETag is {etag}", register, by_url)
refused(f"but ETag is {etag}", register, container("model.tar.gz", ETag=etag))

# A prefix has no ETag that could differ.
create_model("prefix", container("plain/", S3DataType="S3Prefix", ETag=etag))
same(deploy("prefix"), "weights.txt=raw")
