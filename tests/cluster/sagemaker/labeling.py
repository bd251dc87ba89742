"""Tests labeling jobs that need no editor. `benches/compatibility/labeling.py` covers labeling in Label Studio."""

import json
import time

from support import ROLE, cluster, get, put, refused, sagemaker, same

LAMBDA_ARN_PREFIX = "arn:aws:lambda:us-east-1:432418664414:function:"
WORKTEAM_ARN = "arn:aws:sagemaker:us-east-1:000000000000:workteam/private-crowd/ours"


def start(name, function="PRE-ImageMultiClass", classes="classes.json", **options):
    return sagemaker.create_labeling_job(
        LabelingJobName=name,
        LabelAttributeName="pet",
        InputConfig={
            "DataSource": {"S3DataSource": {"ManifestS3Uri": f"s3://mine/{name}.manifest"}}
        },
        OutputConfig={"S3OutputPath": "s3://mine/out"},
        RoleArn=ROLE,
        LabelCategoryConfigS3Uri=f"s3://mine/{classes}",
        HumanTaskConfig={
            "WorkteamArn": WORKTEAM_ARN,
            "UiConfig": {"UiTemplateS3Uri": "s3://mine/template.liquid"},
            "PreHumanTaskLambdaArn": LAMBDA_ARN_PREFIX + function,
            "TaskTitle": "Pets",
            "TaskDescription": "Choose one",
            "NumberOfHumanWorkersPerDataObject": 3,
            "TaskTimeLimitInSeconds": 60,
        },
        **options,
    )["LabelingJobArn"]


def wait_for_job(name):
    while True:
        description = sagemaker.describe_labeling_job(LabelingJobName=name)
        if description["LabelingJobStatus"] in ("Completed", "Failed"):
            return description
        time.sleep(0.1)


def manifest_line(key, label, human_annotated):
    metadata = {
        "class-name": ["cat", "dog"][label],
        "human-annotated": human_annotated,
        "confidence": 0.9,
    }
    metadata |= {"type": "groundtruth/image-classification", "creation-date": "2026-01-02T03:04:05"}
    return {"source-ref": f"s3://mine/{key}", "id": "007", "pet": label, "pet-metadata": metadata}


lines = [
    manifest_line("a.png", 0, "yes"),
    manifest_line("b c.png", 1, "no"),
    manifest_line("gone.png", 0, "yes"),
]
for key, labels in ("classes.json", ["cat", "dog"]), ("twice.json", ["cat", "cat"]):
    put(key, json.dumps({"labels": [{"label": label} for label in labels]}).encode("utf-8-sig"))
for key in "a.png", "b c.png":
    put(key, b"no editor shows it")
put("Done.manifest", "\r\n".join(map(json.dumps, lines[:2])).encode("utf-8-sig"))
put("gone.manifest", "\n".join(map(json.dumps, lines)).encode())

refused("other tasks have no editor", start, "Done", "PRE-3DPointCloudObjectDetection")
refused("does not point to an object", start, "Done", classes="missing.json")
refused("the class `cat` twice", start, "Done", classes="twice.json")
arn = start("Done", Tags=[{"Key": "team", "Value": "pets"}])
refused("ResourceInUse", start, "Done")
start("gone")

done = wait_for_job("done")
counters = {"TotalLabeled": 2, "HumanLabeled": 1, "MachineLabeled": 1}
same(done.get("FailureReason"), None)
same(done["LabelCounters"], counters | {"FailedNonRetryableError": 0, "Unlabeled": 0})
output = "out/Done/manifests/output/output.manifest"
same(done["LabelingJobOutput"], {"OutputDatasetS3Uri": f"s3://mine/{output}"})
same([json.loads(text) for text in get(output).splitlines()], lines[:2])
same(sagemaker.list_tags(ResourceArn=arn)["Tags"], [{"Key": "team", "Value": "pets"}])

reason = wait_for_job("gone")["FailureReason"]
assert "s3://mine/gone.png" in reason, reason
failed_jobs = sagemaker.list_labeling_jobs(StatusEquals="Failed")["LabelingJobSummaryList"]
same(
    [(summary["LabelingJobName"], summary["WorkteamArn"]) for summary in failed_jobs],
    [("gone", WORKTEAM_ARN)],
)
same(sagemaker.list_training_jobs()["TrainingJobSummaries"], [])
same(sagemaker.search(Resource="TrainingJob")["Results"], [])
refused("not found", sagemaker.describe_training_job, TrainingJobName="gone")

# A failed job resumes once its data is fixed. A job started from the CLI is also visible in the API.
put("gone.png", b"here")
same(
    cluster("resume", "gone", "--follow")[-1]["status"]["reason"],
    "labelled 3 of 3 items, 1 of them by a model",
)

label_args = [
    "label",
    f"s3://mine/{output}",
    "--task",
    "image-classes",
    "--attribute",
    "pet",
    "--output",
    "s3://mine/again",
]
cluster(*label_args, "--classes", "cat", fails_with="the number of classes is 1, expected 2 to")
cluster(*label_args, "--classes", "cat,dog", "--name", "again")
same(wait_for_job("again")["LabelCounters"], done["LabelCounters"])
sagemaker.stop_labeling_job(LabelingJobName="again")
cluster("delete", "again")
refused("ResourceNotFound", sagemaker.describe_labeling_job, LabelingJobName="again")
