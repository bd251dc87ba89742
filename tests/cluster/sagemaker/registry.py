"""Model packages are the versions of `cluster models`. Arguments: the program, and the cluster's folder."""

import io
import json
import tarfile

import boto3
from support import ROLE, SKLEARN, cluster, put, refused, sagemaker, same

runtime = boto3.client("sagemaker-runtime")
CODE = """import os
def model_fn(folder): return "{}" + os.environ.get("MORE", "")
def transform_fn(model, body, content_type, accept): return model, "text/plain"
"""
CONTAINER = {"Image": SKLEARN, "ModelDataUrl": "s3://mine/model.tar.gz"}
GROUP = {"ModelPackageGroupName": "Churn"}


def upload(answer):
    packed, code = io.BytesIO(), CODE.format(answer).encode()
    with tarfile.open(fileobj=packed, mode="w:gz") as archive:
        entry = tarfile.TarInfo("code/inference.py")
        entry.size = len(code)
        archive.addfile(entry, io.BytesIO(code))
    put("model.tar.gz", packed.getvalue())


def register(**more):
    inference = {"Containers": [CONTAINER]}
    created = sagemaker.create_model_package(**GROUP, InferenceSpecification=inference, **more)
    return created["ModelPackageArn"]


def configure(name, package, **more):
    containers = [{"ModelPackageName": package, **more}]
    sagemaker.create_model(ModelName=name, Containers=containers, ExecutionRoleArn=ROLE)
    variant = {"VariantName": "all", "ModelName": name, "InitialInstanceCount": 1}
    variants = [variant | {"InstanceType": "ml.m5.large"}]
    sagemaker.create_endpoint_config(EndpointConfigName=name, ProductionVariants=variants)


def answer():
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="web")
    return runtime.invoke_endpoint(EndpointName="web", Body=b"a")["Body"].read()


def listed(**more):
    found = sagemaker.list_model_packages(**GROUP, **more)["ModelPackageSummaryList"]
    return [one["ModelPackageVersion"] for one in found]


group = sagemaker.create_model_package_group(**GROUP)["ModelPackageGroupArn"]
refused("already exists", sagemaker.create_model_package_group, **GROUP)
refused("Could not find model data", register)
upload("one")
put("quality.json", json.dumps({"regression_metrics": {"mse": {"value": 4.5}}}))
statistics = {"ContentType": "application/json", "S3Uri": "s3://mine/quality.json"}
first = register(ClientToken="once", ModelMetrics={"ModelQuality": {"Statistics": statistics}})
same(register(ClientToken="once"), first)
same(cluster("models", "churn:1")[0]["metrics"], {"mse": 4.5})
refused("`churn:1` is not approved", configure, "early", first)

# Each front sees the decisions of the other. A package keeps its files when those in S3 change.
cluster("approve", "churn:1", "--reason", "good")
found = sagemaker.describe_model_package(ModelPackageName=first)
same((found["ApprovalDescription"], found["LastModifiedBy"]["UserProfileName"]), ("good", "bob"))
same(found["InferenceSpecification"]["Containers"], [CONTAINER])
upload("two")
second = register(ModelApprovalStatus="Approved", CustomerMetadataProperties={"a": "b"})
configure("one", first)
configure("two", second, Environment={"MORE": "!"})
sagemaker.create_endpoint(EndpointName="web", EndpointConfigName="one")
same(answer(), b"one")
sagemaker.update_endpoint(EndpointName="web", EndpointConfigName="two")
same(answer(), b"two!")
same([one["serving"] for one in cluster("models", "churn")], [[], ["web"]])
sagemaker.update_model_package(ModelPackageArn=second, ModelApprovalStatus="Rejected")
same((listed(), listed(ModelApprovalStatus="Approved")), ([2, 1], [1]))
cluster("rollback", "web")
same(answer(), b"one")
same(sagemaker.describe_endpoint(EndpointName="web")["EndpointConfigName"], "one")
update = {"EndpointName": "web", "EndpointConfigName": "two"}
refused("`churn:2` was rejected", sagemaker.update_endpoint, **update)

third = first[:-1] + cluster("register", "churn:1", "--group", "churn")[0]["id"][-1]
batch = sagemaker.batch_describe_model_package(ModelPackageArnList=[third, first + "0"])
same(batch["ModelPackageSummaries"][third]["ModelApprovalStatus"], "PendingManualApproval")
same(list(batch["BatchDescribeModelPackageErrorMap"]), [first + "0"])
for arn in group, first:
    sagemaker.add_tags(ResourceArn=arn, Tags=[{"Key": "team", "Value": arn}])
    same(sagemaker.list_tags(ResourceArn=arn)["Tags"], [{"Key": "team", "Value": arn}])
for name, value in ("Tags.team", first), ("ModelApprovalStatus", "Approved"):
    where = {"Filters": [{"Name": name, "Value": value}]}
    results = sagemaker.search(Resource="ModelPackage", SearchExpression=where)["Results"]
    same([one["ModelPackage"]["ModelPackageArn"] for one in results], [first])
sagemaker.put_model_package_group_policy(**GROUP, ResourcePolicy="{}")
same(sagemaker.get_model_package_group_policy(**GROUP)["ResourcePolicy"], "{}")
sagemaker.delete_model_package_group_policy(**GROUP)
refused("Cannot find resource policy", sagemaker.get_model_package_group_policy, **GROUP)

refused("still contains", sagemaker.delete_model_package_group, **GROUP)
for arn in first, second, third:
    sagemaker.delete_model_package(ModelPackageName=arn)
sagemaker.delete_model_package_group(**GROUP)
same((listed(), answer()), ([], b"one"))
