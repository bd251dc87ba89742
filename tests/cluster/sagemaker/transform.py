"""Tests transform jobs with a container that runs its own HTTP server.

Argument: the image built from `user_code/images.c`.
"""

import contextlib
import gzip
import json
import struct
import sys
import time
import uuid
from datetime import datetime

import boto3
from botocore.exceptions import WaiterError
from support import ROLE, get, put, refused, sagemaker, same

container = {"Image": sys.argv[1], "Environment": {"BEFORE": "", "AFTER": ""}}
sagemaker.create_model(ModelName="Echo", PrimaryContainer=container, ExecutionRoleArn=ROLE)
chained_containers = [
    container | {"Environment": {"BEFORE": before, "AFTER": after}}
    for before, after in ("()", "[]")
]
sagemaker.create_model(ModelName="Series", Containers=chained_containers, ExecutionRoleArn=ROLE)
WRAP_IN_BRACKETS = {"Environment": {"BEFORE": "<", "AFTER": ">"}}
MULTI_RECORD = {"BatchStrategy": "MultiRecord"}


def start(name, data, given=None, out=None, kind="S3Prefix", count=1, model="Echo", **extra_fields):
    source = {"S3DataSource": {"S3DataType": kind, "S3Uri": f"s3://mine/{data}"}}
    return sagemaker.create_transform_job(
        TransformJobName=name,
        ModelName=model,
        TransformInput={"DataSource": source, "SplitType": "Line", **(given or {})},
        TransformOutput={"S3OutputPath": f"s3://mine/{name}", **(out or {})},
        TransformResources={"InstanceType": "ml.m5.large", "InstanceCount": count},
        **extra_fields,
    )["TransformJobArn"]


def wait_for_outcome(name):
    with contextlib.suppress(WaiterError):
        sagemaker.get_waiter("transform_job_completed_or_stopped").wait(TransformJobName=name)
    description = sagemaker.describe_transform_job(TransformJobName=name)
    return description.get("FailureReason", description["TransformJobStatus"])


rows = b"".join(b"%d,%s\n" % (number, b"x" * 999) for number in range(3000))
put("rows/a/1.gz", gzip.compress(rows))
put("lines/1", b"a\n\nb")
put("lines/empty", b"")
put("manifest", json.dumps([{"prefix": "s3://mine/lines/"}, "1"]))
# 0xCED7230A is RecordIO's magic number.
put("frames", b"".join(struct.pack("<II", 0xCED7230A, 1) + it + b"\0\0\0" for it in (b"a", b"b")))
put("json", b'{"id": 12345678901234567890, "x": [1]}\n')
put("slow", b"a\nhang\n")

join = {"JoinSource": "Input", "InputFilter": "$.x", "OutputFilter": "$['id','SageMakerOutput']"}
client_config = {"InvocationsTimeoutInSeconds": 1, "InvocationsMaxRetries": 1}
arn = start("Large", "rows", {"CompressionType": "Gzip"}, count=2, **MULTI_RECORD)
ids = {"DataCaptureConfig": {"DestinationS3Uri": "s3://mine/seen", "GenerateInferenceId": True}}
put("twins/1", b"a,b\n\na,b\n" * 300)
put("twins/2", b"a,b\n")
start("ids", "twins", out={"Accept": "text/csv"}, count=2, **ids)
start("document", "json", {"SplitType": "None"}, {"Accept": "application/json"}, **ids)
start("kept", "json", {"ContentType": "application/jsonlines"}, DataProcessing=join, **ids)
start("single", "lines", out={"AssembleWith": "Line"}, **WRAP_IN_BRACKETS)
start("whole", "manifest", {"SplitType": "None"}, kind="ManifestFile", **WRAP_IN_BRACKETS)
start("framed", "frames", {"SplitType": "RecordIO"}, **WRAP_IN_BRACKETS)
start("joined", "json", {"ContentType": "application/jsonlines"}, DataProcessing=join)
start("series", "lines", model="Series")
start("hangs", "slow", ModelClientConfig=client_config)
start("stopped", "slow")
sagemaker.stop_transform_job(TransformJobName="stopped")

for name, key, expected in [
    ("Large", "a/1.gz", rows),
    ("single", "1", b"<a>\n<b>\n"),
    ("series", "1", b"[(a)]\n[(b)]"),
    ("single", "empty", b""),
    ("whole", "1", b"<a\n\nb>"),
    ("framed", "frames", b"<a><b>"),
    ("joined", "json", b'{"id":12345678901234567890,"SageMakerOutput":[1]}\n'),
]:
    same(wait_for_outcome(name), "Completed")
    same(get(f"{name}/{key}.out"), expected)

same(
    [wait_for_outcome("ids"), wait_for_outcome("document"), wait_for_outcome("kept")],
    ["Completed"] * 3,
)
same(list(json.loads(get("kept/json.out")))[:3], ["id", "SageMakerOutput", "SageMakerInferenceId"])
output_rows = [
    line.split(",") for line in (get("ids/1.out") + get("ids/2.out")).decode().splitlines()
]
[(*cells, inference_time)] = {(*row[:2], *row[3:]) for row in output_rows}
same(cells, ["a", "b"])
assert (
    abs(datetime.strptime(inference_time, "%Y-%m-%dT%H:%M:%S%z").timestamp() - time.time()) < 3600
)
document = json.loads(get("document/json.out"))
same(list(document), ["id", "x", "SageMakerInferenceId", "SageMakerInferenceTime"])
keys = {row[2] for row in output_rows} | {document["SageMakerInferenceId"]}
same([uuid.UUID(it).version for it in keys], [4] * 602)

same(wait_for_outcome("stopped"), "Stopped")
assert "`slow`, line 2: the model has not responded within 1s" in wait_for_outcome("hangs"), (
    wait_for_outcome("hangs")
)

refused("ResourceInUse", start, "Large", "rows")
refused("No S3 objects", start, "none", "nothing")
refused("InputFilter: cannot parse", start, "a", "rows", DataProcessing={"InputFilter": "$..a"})
refused("at most 100MiB", start, "a", "rows", MaxPayloadInMB=60, MaxConcurrentTransforms=2)

failed_jobs = sagemaker.list_transform_jobs(StatusEquals="Failed")["TransformJobSummaries"]
same([job["TransformJobName"] for job in failed_jobs], ["hangs"])
creation_times = [
    job["CreationTime"] for job in sagemaker.list_transform_jobs()["TransformJobSummaries"]
]
assert creation_times[0] > creation_times[-1], creation_times
same(sagemaker.list_training_jobs(NameContains="large")["TrainingJobSummaries"], [])
sagemaker.add_tags(ResourceArn=arn, Tags=[{"Key": "a", "Value": "b"}])
same(sagemaker.list_tags(ResourceArn=arn)["Tags"], [{"Key": "a", "Value": "b"}])

events = boto3.client("logs").filter_log_events(
    logGroupName="/aws/sagemaker/TransformJobs", logStreamNamePrefix="Large/"
)["events"]
records_per_instance = [
    int(event["message"].split()[2]) for event in events if "cluster: processed" in event["message"]
]
assert (
    len(records_per_instance) == 2
    and min(records_per_instance) > 0
    and sum(records_per_instance) == 3000
), events
