"""Lineage follows addresses and times, and both fronts read it."""

from support import *

TABLES = "s3://mine/tables"


def prepare(name):
    place = {
        "S3Uri": "s3://mine/raw",
        "LocalPath": "/opt/ml/processing/in",
        "S3DataType": "S3Prefix",
    }
    output = {"S3Uri": TABLES, "LocalPath": "/opt/ml/processing/out", "S3UploadMode": "EndOfJob"}
    script = f"echo {name} > /opt/ml/processing/out/train.csv"
    sagemaker.create_processing_job(
        ProcessingJobName=name,
        RoleArn=ROLE,
        AppSpecification={"ImageUri": SKLEARN, "ContainerEntrypoint": ["sh", "-c", script]},
        ProcessingInputs=[{"InputName": "raw", "S3Input": place}],
        ProcessingOutputConfig={"Outputs": [{"OutputName": "tables", "S3Output": output}]},
        ProcessingResources={"ClusterConfig": instances(1)},
    )
    sagemaker.get_waiter("processing_job_completed_or_stopped").wait(ProcessingJobName=name)


def ids(*words):
    return {vertex["id"] for vertex in cluster("lineage", *words)[0]["vertices"]}


# Two nights write to the same address.
put("raw/rows", b"1")
for night in ("monday", "tuesday"):
    prepare(f"prepare-{night}")
    data = [channel("train", "tables/train.csv")]
    start(f"train-{night}", script="echo 1 > /opt/ml/model/weights", InputDataConfig=data)
    archive = end(f"train-{night}")["ModelArtifacts"]["S3ModelArtifacts"]

for night in ("monday", "tuesday"):
    before = {SKLEARN, "s3://mine/raw", f"{TABLES}/train.csv", f"prepare-{night}", f"train-{night}"}
    same(ids(f"train-{night}", "--up"), before)
    model = f"s3://mine/out/train-{night}/output/model.tar.gz"
    same(ids(f"prepare-{night}", "--down"), {f"prepare-{night}", TABLES, f"train-{night}", model})
same(ids(TABLES + "/", "--up", "--depth", "1"), {TABLES, "prepare-tuesday"})
same(ids(TABLES, "--down", "--depth", "1"), {TABLES, "train-monday", "train-tuesday"})
same(ids("s3://mine/tab"), {"s3://mine/tab"})
cluster("lineage", "unknown", fails_with="no endpoint, model, run or file `unknown`")

sagemaker.create_model_package_group(ModelPackageGroupName="nightly")
package = sagemaker.create_model_package(
    ModelPackageGroupName="nightly",
    InferenceSpecification={"Containers": [{"Image": SKLEARN, "ModelDataUrl": archive}]},
)["ModelPackageArn"]
[artifact] = sagemaker.list_artifacts(SourceUri=package)["ArtifactSummaries"]


def ascendants(**filters):
    found = sagemaker.query_lineage(
        StartArns=[artifact["ArtifactArn"]], Direction="Ascendants", Filters=filters
    )
    return [vertex["Arn"] for vertex in found["Vertices"]]


sources = [sagemaker.describe_artifact(ArtifactArn=arn) for arn in ascendants(Types=["DataSet"])]
same({one["Source"]["SourceUri"] for one in sources}, {"s3://mine/raw", f"{TABLES}/train.csv"})
[job] = ascendants(Types=["TrainingJob"], LineageTypes=["TrialComponent"])
assert job.endswith("/train-tuesday-aws-training-job"), job
inputs = sagemaker.list_associations(DestinationArn=job)["AssociationSummaries"]
same(sorted(one["SourceType"] for one in inputs), ["DataSet", "Image"])
[output] = sagemaker.list_associations(SourceArn=job)["AssociationSummaries"]
same((output["DestinationType"], output["AssociationType"]), ("Model", "Produced"))
pages = sagemaker.get_paginator("list_associations").paginate(PaginationConfig={"PageSize": 20})
pairs = [(it["SourceArn"], it["DestinationArn"]) for it in pages.search("AssociationSummaries")]
for one in [*inputs, output]:
    same(pairs.count((one["SourceArn"], one["DestinationArn"])), 1)
refused("ResourceNotFound", sagemaker.query_lineage, StartArns=[artifact["ArtifactArn"] + "0"])
