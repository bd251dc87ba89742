"""Tests that lineage links records by URI and time, and that both the CLI and the SageMaker API report it."""

from support import *

TABLES_URI = "s3://mine/tables"


def run_processing_job(name):
    raw_input = {
        "S3Uri": "s3://mine/raw",
        "LocalPath": "/opt/ml/processing/in",
        "S3DataType": "S3Prefix",
    }
    output = {
        "S3Uri": TABLES_URI,
        "LocalPath": "/opt/ml/processing/out",
        "S3UploadMode": "EndOfJob",
    }
    script = f"echo {name} > /opt/ml/processing/out/train.csv"
    sagemaker.create_processing_job(
        ProcessingJobName=name,
        RoleArn=ROLE,
        AppSpecification={"ImageUri": SKLEARN, "ContainerEntrypoint": ["sh", "-c", script]},
        ProcessingInputs=[{"InputName": "raw", "S3Input": raw_input}],
        ProcessingOutputConfig={"Outputs": [{"OutputName": "tables", "S3Output": output}]},
        ProcessingResources={"ClusterConfig": instances(1)},
    )
    sagemaker.get_waiter("processing_job_completed_or_stopped").wait(ProcessingJobName=name)


def ids(*args):
    return {vertex["id"] for vertex in cluster("lineage", *args)[0]["vertices"]}


# Two nightly runs write to the same URI.
put("raw/rows", b"1")
for night in ("monday", "tuesday"):
    run_processing_job(f"prepare-{night}")
    data = [channel("train", "tables/train.csv")]
    start(f"train-{night}", script="echo 1 > /opt/ml/model/weights", InputDataConfig=data)
    archive = end(f"train-{night}")["ModelArtifacts"]["S3ModelArtifacts"]

for night in ("monday", "tuesday"):
    upstream = {
        SKLEARN,
        "s3://mine/raw",
        f"{TABLES_URI}/train.csv",
        f"prepare-{night}",
        f"train-{night}",
    }
    same(ids(f"train-{night}", "--up"), upstream)
    model = f"s3://mine/out/train-{night}/output/model.tar.gz"
    same(
        ids(f"prepare-{night}", "--down"), {f"prepare-{night}", TABLES_URI, f"train-{night}", model}
    )
same(ids(TABLES_URI + "/", "--up", "--depth", "1"), {TABLES_URI, "prepare-tuesday"})
same(ids(TABLES_URI, "--down", "--depth", "1"), {TABLES_URI, "train-monday", "train-tuesday"})
same(ids("s3://mine/tab"), {"s3://mine/tab"})
cluster("lineage", "unknown", fails_with="no endpoint, model, run or file `unknown`")

sagemaker.create_model_package_group(ModelPackageGroupName="nightly")
package = sagemaker.create_model_package(
    ModelPackageGroupName="nightly",
    InferenceSpecification={"Containers": [{"Image": SKLEARN, "ModelDataUrl": archive}]},
)["ModelPackageArn"]
[artifact] = sagemaker.list_artifacts(SourceUri=package)["ArtifactSummaries"]


def ascendants(**filters):
    response = sagemaker.query_lineage(
        StartArns=[artifact["ArtifactArn"]], Direction="Ascendants", Filters=filters
    )
    return [vertex["Arn"] for vertex in response["Vertices"]]


sources = [sagemaker.describe_artifact(ArtifactArn=arn) for arn in ascendants(Types=["DataSet"])]
same(
    {entry["Source"]["SourceUri"] for entry in sources},
    {"s3://mine/raw", f"{TABLES_URI}/train.csv"},
)
[job] = ascendants(Types=["TrainingJob"], LineageTypes=["TrialComponent"])
assert job.endswith("/train-tuesday-aws-training-job"), job
inputs = sagemaker.list_associations(DestinationArn=job)["AssociationSummaries"]
same(sorted(entry["SourceType"] for entry in inputs), ["DataSet", "Image"])
[output] = sagemaker.list_associations(SourceArn=job)["AssociationSummaries"]
same((output["DestinationType"], output["AssociationType"]), ("Model", "Produced"))

pages = sagemaker.get_paginator("list_associations").paginate(PaginationConfig={"PageSize": 20})
pairs = [
    (association["SourceArn"], association["DestinationArn"])
    for association in pages.search("AssociationSummaries")
]
for entry in [*inputs, output]:
    same(pairs.count((entry["SourceArn"], entry["DestinationArn"])), 1)
refused("ResourceNotFound", sagemaker.query_lineage, StartArns=[artifact["ArtifactArn"] + "0"])

# A package has an approval action and a group context.
sagemaker.update_model_package(ModelPackageArn=package, ModelApprovalStatus="Approved")
[approval] = sagemaker.list_actions(SourceUri=package)["ActionSummaries"]
same(ascendants(LineageTypes=["Action"]), [approval["ActionArn"]])
approval = sagemaker.describe_action(ActionName=approval["ActionName"])
same(approval["Properties"], {"ModelApprovalStatus": "Approved"})
refused("is derived", sagemaker.delete_action, ActionName=approval["ActionName"])

group_arn = package.replace("model-package/nightly/1", "model-package-group/nightly")
[group] = sagemaker.list_contexts(SourceUri=group_arn)["ContextSummaries"]
upstream = sagemaker.query_lineage(StartArns=[group["ContextArn"]], Direction="Ascendants")
assert job in [vertex["Arn"] for vertex in upstream["Vertices"]], upstream

# A query passes from an added association into the derived ones.
audit = sagemaker.create_action(ActionName="audit", ActionType="Audit", Source={"SourceUri": "a"})
sagemaker.add_association(SourceArn=artifact["ArtifactArn"], DestinationArn=audit["ActionArn"])
upstream = sagemaker.query_lineage(StartArns=[audit["ActionArn"]], Direction="Ascendants")
jobs = [vertex["Arn"] for vertex in upstream["Vertices"] if vertex["Type"] == "TrainingJob"]
same(jobs, [job])
