"""Transform jobs with a container that answers HTTP itself. Argument: the image of `brought/images.c`."""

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
series = [container | {"Environment": {"BEFORE": a, "AFTER": b}} for a, b in ("()", "[]")]
sagemaker.create_model(ModelName="Series", Containers=series, ExecutionRoleArn=ROLE)
MARKS = {"Environment": {"BEFORE": "<", "AFTER": ">"}}
MULTI = {"BatchStrategy": "MultiRecord"}


def start(name, data, given=None, out=None, kind="S3Prefix", count=1, model="Echo", **more):
    source = {"S3DataSource": {"S3DataType": kind, "S3Uri": f"s3://mine/{data}"}}
    return sagemaker.create_transform_job(
        TransformJobName=name,
        ModelName=model,
        TransformInput={"DataSource": source, "SplitType": "Line", **(given or {})},
        TransformOutput={"S3OutputPath": f"s3://mine/{name}", **(out or {})},
        TransformResources={"InstanceType": "ml.m5.large", "InstanceCount": count},
        **more,
    )["TransformJobArn"]


def end(name):
    with contextlib.suppress(WaiterError):
        sagemaker.get_waiter("transform_job_completed_or_stopped").wait(TransformJobName=name)
    found = sagemaker.describe_transform_job(TransformJobName=name)
    return found.get("FailureReason", found["TransformJobStatus"])


rows = b"".join(b"%d,%s\n" % (number, b"x" * 999) for number in range(3000))
put("rows/a/1.gz", gzip.compress(rows))
put("lines/1", b"a\n\nb")
put("lines/empty", b"")
put("manifest", json.dumps([{"prefix": "s3://mine/lines/"}, "1"]))
put("frames", b"".join(struct.pack("<II", 0xCED7230A, 1) + it + b"\0\0\0" for it in (b"a", b"b")))
put("json", b'{"id": 12345678901234567890, "x": [1]}\n')
put("slow", b"a\nhang\n")
join = {"JoinSource": "Input", "InputFilter": "$.x", "OutputFilter": "$['id','SageMakerOutput']"}
limits = {"InvocationsTimeoutInSeconds": 1, "InvocationsMaxRetries": 1}
arn = start("Large", "rows", {"CompressionType": "Gzip"}, count=2, **MULTI)
ids = {"DataCaptureConfig": {"DestinationS3Uri": "s3://mine/seen", "GenerateInferenceId": True}}
put("twins/1", b"a,b\n\na,b\n" * 300)
put("twins/2", b"a,b\n")
start("ids", "twins", out={"Accept": "text/csv"}, count=2, **ids)
start("document", "json", {"SplitType": "None"}, {"Accept": "application/json"}, **ids)
start("kept", "json", {"ContentType": "application/jsonlines"}, DataProcessing=join, **ids)
start("single", "lines", out={"AssembleWith": "Line"}, **MARKS)
start("whole", "manifest", {"SplitType": "None"}, kind="ManifestFile", **MARKS)
start("framed", "frames", {"SplitType": "RecordIO"}, **MARKS)
start("joined", "json", {"ContentType": "application/jsonlines"}, DataProcessing=join)
start("series", "lines", model="Series")
start("hangs", "slow", ModelClientConfig=limits)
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
    same(end(name), "Completed")
    same(get(f"{name}/{key}.out"), expected)
same([end("ids"), end("document"), end("kept")], ["Completed"] * 3)
same(list(json.loads(get("kept/json.out")))[:3], ["id", "SageMakerOutput", "SageMakerInferenceId"])
found = [it.split(",") for it in (get("ids/1.out") + get("ids/2.out")).decode().splitlines()]
[(*cells, started)] = {(*it[:2], *it[3:]) for it in found}
same(cells, ["a", "b"])
assert abs(datetime.strptime(started, "%Y-%m-%dT%H:%M:%S%z").timestamp() - time.time()) < 3600
document = json.loads(get("document/json.out"))
same(list(document), ["id", "x", "SageMakerInferenceId", "SageMakerInferenceTime"])
keys = {it[2] for it in found} | {document["SageMakerInferenceId"]}
same([uuid.UUID(it).version for it in keys], [4] * 602)
same(end("stopped"), "Stopped")
assert "`slow`, line 2: the model has not answered within 1s" in end("hangs"), end("hangs")

refused("ResourceInUse", start, "Large", "rows")
refused("No S3 objects", start, "none", "nothing")
refused("InputFilter: cannot read", start, "a", "rows", DataProcessing={"InputFilter": "$..a"})
refused("at most 100MiB", start, "a", "rows", MaxPayloadInMB=60, MaxConcurrentTransforms=2)
failed = sagemaker.list_transform_jobs(StatusEquals="Failed")["TransformJobSummaries"]
same([job["TransformJobName"] for job in failed], ["hangs"])
times = [job["CreationTime"] for job in sagemaker.list_transform_jobs()["TransformJobSummaries"]]
assert times[0] > times[-1], times
same(sagemaker.list_training_jobs(NameContains="large")["TrainingJobSummaries"], [])
sagemaker.add_tags(ResourceArn=arn, Tags=[{"Key": "a", "Value": "b"}])
same(sagemaker.list_tags(ResourceArn=arn)["Tags"], [{"Key": "a", "Value": "b"}])
events = boto3.client("logs").filter_log_events(
    logGroupName="/aws/sagemaker/TransformJobs", logStreamNamePrefix="Large/"
)["events"]
answered = [int(it["message"].split()[2]) for it in events if "cluster: answered" in it["message"]]
assert len(answered) == 2 and min(answered) > 0 and sum(answered) == 3000, events
