"""Tests that model packages map to the versions shown by `cluster models`.

Arguments: the `cluster` binary and the cluster directory.
"""

import io
import json
import tarfile

import boto3
from support import ROLE, SKLEARN, cluster, put, refused, sagemaker, same

runtime = boto3.client("sagemaker-runtime")
INFERENCE_TEMPLATE = """import os
def model_fn(folder): return "{}" + os.environ.get("MORE", "")
def transform_fn(model, body, content_type, accept): return model, "text/plain"
"""
CONTAINER = {"Image": SKLEARN, "ModelDataUrl": "s3://mine/model.tar.gz"}
GROUP = {"ModelPackageGroupName": "Churn"}


def upload_model(response_text):
    buffer = io.BytesIO()
    code = INFERENCE_TEMPLATE.format(response_text).encode()
    with tarfile.open(fileobj=buffer, mode="w:gz") as archive:
        entry = tarfile.TarInfo("code/inference.py")
        entry.size = len(code)
        archive.addfile(entry, io.BytesIO(code))
    put("model.tar.gz", buffer.getvalue())


def register(**extra_fields):
    inference = {"Containers": [CONTAINER]}
    response = sagemaker.create_model_package(
        **GROUP, InferenceSpecification=inference, **extra_fields
    )
    return response["ModelPackageArn"]


def create_endpoint_config(name, package, **extra_fields):
    containers = [{"ModelPackageName": package, **extra_fields}]
    sagemaker.create_model(ModelName=name, Containers=containers, ExecutionRoleArn=ROLE)
    variant = {"VariantName": "all", "ModelName": name, "InitialInstanceCount": 1}
    variants = [variant | {"InstanceType": "ml.m5.large"}]
    sagemaker.create_endpoint_config(EndpointConfigName=name, ProductionVariants=variants)


def invoke_endpoint():
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="web")
    return runtime.invoke_endpoint(EndpointName="web", Body=b"a")["Body"].read()


def list_versions(**extra_fields):
    summaries = sagemaker.list_model_packages(**GROUP, **extra_fields)["ModelPackageSummaryList"]
    return [entry["ModelPackageVersion"] for entry in summaries]


group_arn = sagemaker.create_model_package_group(**GROUP)["ModelPackageGroupArn"]
refused("already exists", sagemaker.create_model_package_group, **GROUP)
refused("Could not find model data", register)

upload_model("one")
put("quality.json", json.dumps({"regression_metrics": {"mse": {"value": 4.5}}}))
statistics = {"ContentType": "application/json", "S3Uri": "s3://mine/quality.json"}
first_arn = register(ClientToken="once", ModelMetrics={"ModelQuality": {"Statistics": statistics}})
same(register(ClientToken="once"), first_arn)
same(cluster("models", "churn:1")[0]["metrics"], {"mse": 4.5})
refused("`churn:1` is not approved", create_endpoint_config, "early", first_arn)

# Approvals are shared between the CLI and the API. A package keeps its files when the S3 originals change.
cluster("approve", "churn:1", "--reason", "good")
description = sagemaker.describe_model_package(ModelPackageName=first_arn)
same(
    (description["ApprovalDescription"], description["LastModifiedBy"]["UserProfileName"]),
    ("good", "bob"),
)
same(description["InferenceSpecification"]["Containers"], [CONTAINER])

upload_model("two")
second_arn = register(ModelApprovalStatus="Approved", CustomerMetadataProperties={"a": "b"})
create_endpoint_config("one", first_arn)
create_endpoint_config("two", second_arn, Environment={"MORE": "!"})
sagemaker.create_endpoint(EndpointName="web", EndpointConfigName="one")
same(invoke_endpoint(), b"one")
sagemaker.update_endpoint(EndpointName="web", EndpointConfigName="two")
same(invoke_endpoint(), b"two!")
same([entry["serving"] for entry in cluster("models", "churn")], [[], ["web"]])

describe = lambda arn: sagemaker.describe_model_package(ModelPackageName=arn)
clone = sagemaker.create_model_package(ModelPackageName="clone", SourceUri=second_arn)
clone_spec = describe(clone["ModelPackageArn"])["InferenceSpecification"]
same(clone_spec, describe(second_arn)["InferenceSpecification"])
sagemaker.delete_model_package(ModelPackageName=clone["ModelPackageArn"])
missing_arn = second_arn.split(":model-package/")[0] + ":model/no-such-model"
try:
    sagemaker.create_model_package(ModelPackageName="orphan", SourceUri=missing_arn)
except sagemaker.exceptions.ClientError as error:
    assert "no-such-model" in str(error), error
else:
    raise AssertionError("a package was created from a model that does not exist")

card = {"ModelCardContent": "{}", "ModelCardStatus": "PendingReview"}
for name, value in card.items():
    sagemaker.update_model_package(ModelPackageArn=second_arn, ModelCard={name: value})
same(describe(second_arn)["ModelCard"], card)

sagemaker.update_model_package(ModelPackageArn=second_arn, ModelApprovalStatus="Rejected")
same((list_versions(), list_versions(ModelApprovalStatus="Approved")), ([2, 1], [1]))
cluster("rollback", "web")
same(invoke_endpoint(), b"one")
same(sagemaker.describe_endpoint(EndpointName="web")["EndpointConfigName"], "one")
update = {"EndpointName": "web", "EndpointConfigName": "two"}
refused("`churn:2` was rejected", sagemaker.update_endpoint, **update)

third_arn = first_arn[:-1] + cluster("register", "churn:1", "--group", "churn")[0]["id"][-1]
batch = sagemaker.batch_describe_model_package(ModelPackageArnList=[third_arn, first_arn + "0"])
same(batch["ModelPackageSummaries"][third_arn]["ModelApprovalStatus"], "PendingManualApproval")
same(list(batch["BatchDescribeModelPackageErrorMap"]), [first_arn + "0"])

for arn in group_arn, first_arn:
    sagemaker.add_tags(ResourceArn=arn, Tags=[{"Key": "team", "Value": arn}])
    same(sagemaker.list_tags(ResourceArn=arn)["Tags"], [{"Key": "team", "Value": arn}])
for name, value in ("Tags.team", first_arn), ("ModelApprovalStatus", "Approved"):
    where = {"Filters": [{"Name": name, "Value": value}]}
    results = sagemaker.search(Resource="ModelPackage", SearchExpression=where)["Results"]
    same([entry["ModelPackage"]["ModelPackageArn"] for entry in results], [first_arn])

sagemaker.put_model_package_group_policy(**GROUP, ResourcePolicy="{}")
same(sagemaker.get_model_package_group_policy(**GROUP)["ResourcePolicy"], "{}")
sagemaker.delete_model_package_group_policy(**GROUP)
refused("Cannot find resource policy", sagemaker.get_model_package_group_policy, **GROUP)

refused("still contains", sagemaker.delete_model_package_group, **GROUP)
for arn in first_arn, second_arn, third_arn:
    sagemaker.delete_model_package(ModelPackageName=arn)
sagemaker.delete_model_package_group(**GROUP)
same((list_versions(), invoke_endpoint()), ([], b"one"))
