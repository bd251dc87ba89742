"""Tests a job's `InstancePreferences`, `ShuffleConfig` and `MlflowConfig`."""

import io
import json
import os
import tarfile
import urllib.request
from typing import Any

from support import (
    ROLE,
    SKLEARN,
    channel,
    end,
    get,
    put,
    refused,
    sagemaker,
    same,
    start,
    until,
)

PREFERENCES = [
    {"InstanceType": "ml.c5.xlarge", "InstanceCount": 2},
    {"InstanceType": "ml.m5.large", "InstanceCount": 1},
]
RESOURCES = {"InstancePreferences": PREFERENCES, "VolumeSizeInGB": 1}
LIST_SHARD = "ls /opt/ml/input/data/train > /opt/ml/model/$SM_CURRENT_HOST"
FILES = [f"{number:02}" for number in range(16)]
for file_name in FILES:
    put(f"shards/{file_name}", b"1")


def train(name: str, seed: int, **members: Any) -> dict[str, list[str]]:
    """Returns the files that each instance of a job has got."""
    data = channel("train", "shards/", "ShardedByS3Key", ShuffleConfig={"Seed": seed})
    start(name, script=LIST_SHARD, InputDataConfig=[data], ResourceConfig=RESOURCES, **members)
    end(name)

    shards = {}
    with tarfile.open(fileobj=io.BytesIO(get(f"out/{name}/output/model.tar.gz"))) as archive:
        for member in archive:
            if listing := archive.extractfile(member):
                shards[member.name] = listing.read().decode().split()
    return shards


def ask_mlflow(path: str) -> Any:
    url = f"{os.environ['MLFLOW_TRACKING_URI']}/api/2.0/mlflow/{path}"
    headers = {"Authorization": f"Bearer {os.environ['MLFLOW_TRACKING_TOKEN']}"}
    return json.load(urllib.request.urlopen(urllib.request.Request(url, headers=headers)))


mlflow_config = {
    "MlflowResourceArn": "arn:aws:sagemaker:us-east-1:000000000000:mlflow-tracking-server/team",
    "MlflowExperimentName": "churn",
    "MlflowRunName": "first try",
}
first = train("first", 1, MlflowConfig=mlflow_config)
second = train("second", 2)
for shards in (first, second):
    same(sorted(shards), ["algo-1", "algo-2"])
    same(sorted(shards["algo-1"] + shards["algo-2"]), FILES)
assert first["algo-1"] != second["algo-1"], first

description = end("first")
selection = description["ResourceConfig"]
same((selection["SelectedInstanceType"], selection["SelectedInstanceCount"]), ("ml.c5.xlarge", 2))
refused(
    "only one of the two",
    start,
    "both",
    script="true",
    ResourceConfig=RESOURCES | {"InstanceCount": 3},
)

details = description["MlflowDetails"]
run = ask_mlflow(f"runs/get?run_id={details['MlflowRunId']}")["run"]["info"]
same((run["run_name"], run["experiment_id"]), ("first try", details["MlflowExperimentId"]))
experiment = ask_mlflow(f"experiments/get?experiment_id={run['experiment_id']}")["experiment"]
same(experiment["name"], "churn")

sagemaker.create_processing_job(
    ProcessingJobName="counts",
    RoleArn=ROLE,
    AppSpecification={
        "ImageUri": SKLEARN,
        "ContainerEntrypoint": ["sh", "-c", "grep -q algo-2 /opt/ml/config/resourceconfig.json"],
    },
    ProcessingResources={"ClusterConfig": RESOURCES},
)
until(lambda: "ProcessingEndTime" in sagemaker.describe_processing_job(ProcessingJobName="counts"))
description = sagemaker.describe_processing_job(ProcessingJobName="counts")
same(description["ProcessingJobStatus"], "Completed")
same(description["ProcessingResources"]["ClusterConfig"]["SelectedInstanceCount"], 2)
