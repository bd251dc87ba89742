"""Tests that the CLI can see and change jobs created through the SageMaker API, and vice versa.

Arguments: the command line that invokes `cluster`.
"""

import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

from support import *


def cluster(*args):
    return subprocess.run([*sys.argv[1:], *args], capture_output=True, text=True, check=True).stdout


def wait_for_status(name, status):
    while (description := sagemaker.describe_training_job(TrainingJobName=name))[
        "SecondaryStatus"
    ] != status:
        assert description["TrainingJobStatus"] in ("InProgress", "Stopping"), description
        time.sleep(0.1)
    return description


def create(_):
    output = {"S3OutputPath": "s3://other"}
    try:
        start(
            "Once",
            script="exec sleep 600",
            OutputDataConfig=output,
            Tags=[{"Key": "team", "Value": "a"}],
        )
    except ClientError as error:
        return error.response["Error"]["Code"]
    return "created"


s3.create_bucket(Bucket="other")
same(sorted(ThreadPoolExecutor().map(create, range(4))), ["ResourceInUse"] * 3 + ["created"])
job = json.loads(cluster("job", "once", "--json"))
same((job["owner"], job["tags"]), ("ann", {"team": "a"}))

# Both frontends report a failure when the results cannot be written.
wait_for_status("Once", "Training")
s3.delete_bucket(Bucket="other")
cluster("stop", "once")
reason = (
    "cannot write the results: s3://other/Once/output/model.tar.gz: the bucket no longer exists"
)
same(wait_for_status("Once", "Failed")["FailureReason"], f"ClientError: {reason}")
assert reason in cluster("job", "once")

s3.create_bucket(Bucket="other")
cluster("resume", "once")
sagemaker.stop_training_job(TrainingJobName="Once")
wait_for_status("Once", "Stopped")
s3.head_object(Bucket="other", Key="Once/output/model.tar.gz")

cluster("run", "--name", "short", "--max-time", "1s", "--detach", "sleep", "600")
cluster("run", "--name", "long", "--detach", "sleep", "600")
description = wait_for_status("short", "MaxRuntimeExceeded")
same(description["AlgorithmSpecification"]["ContainerEntrypoint"], ["sleep", "600"])
same(description["StoppingCondition"], {"MaxRuntimeInSeconds": 1})


def list_job_names(**request):
    return [
        summary["TrainingJobName"]
        for summary in sagemaker.list_training_jobs(**request)["TrainingJobSummaries"]
    ]


same(
    (list_job_names(StatusEquals="Stopped"), list_job_names(StatusEquals="InProgress")),
    (["Once", "short"], ["long"]),
)
sagemaker.stop_training_job(TrainingJobName="long")
wait_for_status("long", "Stopped")
same(json.loads(cluster("job", "long", "--json"))["status"]["phase"], "stopped")
