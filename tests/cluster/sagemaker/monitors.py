"""Monitors of both fronts watch one endpoint and a transform. Arguments: the program, and its folder."""

import json
import os
import sys
import time
from pathlib import Path

import boto3
from support import ROLE, SKLEARN, cluster, get, instances, put, refused, s3, sagemaker, same, until

ANALYZER = "156813124566.dkr.ecr.us-east-1.amazonaws.com/sagemaker-model-monitor-analyzer"
# A user's container, which finds a violation in each window and counts its requests.
OWN = """
echo '{"violations": [{"feature_name": "all", "constraint_check_type": "own"}]}' > $output_path/constraint_violations.json
echo "{\\"MetricName\\": \\"lines\\", \\"Value\\": $(find -L $dataset_source -type f | xargs cat | wc -l)}" \\
    > /opt/ml/output/metrics/cloudwatch/lines.jsonl
"""
os.chdir(Path(sys.argv[-1]).parent)


def table(shift):
    return "".join(f"{shift + n % 50},{n % 7}\n" for n in range(200))


def captured():
    found = s3.list_objects_v2(Bucket="mine", Prefix="seen/").get("Contents", [])
    return sum(get(it["Key"]).count(b"\n") for it in found)


def executions(name):
    found = sagemaker.list_monitoring_executions(MonitoringScheduleName=name)
    return found["MonitoringExecutionSummaries"]


def ended(name, count):
    found = [it for it in executions(name) if it["MonitoringExecutionStatus"][0] in "CF"]
    return len(found) == count and found


def schedule(name, source, **when):
    output = {"S3Uri": "s3://mine/reports", "LocalPath": "/opt/ml/processing/output"}
    program = {"ImageUri": SKLEARN, "ContainerEntrypoint": ["sh", "-c"]}
    # An argument has at most 256 characters.
    program |= {"ContainerArguments": ['eval "$ONE"; eval "$TWO"']}
    one, two = OWN.strip().split("\n", 1)
    sagemaker.create_data_quality_job_definition(
        JobDefinitionName=name,
        DataQualityAppSpecification=program | {"Environment": {"ONE": one, "TWO": two}},
        DataQualityJobInput=source,
        DataQualityJobOutputConfig={"MonitoringOutputs": [{"S3Output": output}]},
        JobResources={"ClusterConfig": instances(1)},
        RoleArn=ROLE,
    )
    config = {"MonitoringJobDefinitionName": name, "MonitoringType": "DataQuality"}
    sagemaker.create_monitoring_schedule(
        MonitoringScheduleName=name, MonitoringScheduleConfig=config | {"ScheduleConfig": when}
    )


code = "def model_fn(_): pass\ndef transform_fn(model, body, kind, accept): return '1', 'text/csv'"
put("m/inference.py", code)
sagemaker.create_model(
    ModelName="m", PrimaryContainer={"Image": SKLEARN, "ModelDataUrl": "s3://mine/m"}
)
cluster("deploy", "m", "--name", "web", "--capture", "100", "--capture-to", "s3://mine/seen")
runtime, rows = boto3.client("sagemaker-runtime"), table(30).split()
for first in range(10):
    body = "\n".join(rows[first::10])
    runtime.invoke_endpoint(EndpointName="web", ContentType="text/csv", Body=body)
put("train.csv", "age,kind\n" + table(0))
Path("job").mkdir()
Path("job/pipeline.toml").write_text('name = "again"\n[steps.train]\nrun = "true"')
create = "monitor", "create", "web", "--every", "1d", "--baseline"
cluster(*create, "s3://cohort/absent.csv", fails_with="there is no `s3://cohort/absent.csv`")
[web] = cluster(*create, "s3://mine/train.csv", "--on-violation", "job/pipeline.toml")
baseline = web["status"]["baseline"][1]
place = {"LocalPath": "/opt/ml/processing/input"}
never = {"ScheduleExpression": "cron(0 0 1 1 ? 2199)"}
schedule("Own", {"EndpointInput": {"EndpointName": "web", **place}}, **never)

until(lambda: captured() == 10)
cluster("monitor", "run", "own", "--detach")
cluster("monitor", "run", "own", "--detach")

# While the runs wait for late requests, a pipeline checks other data against the baseline.
put("new/rows.csv", "age,kind\n" + table(30))
data = {"S3Uri": "s3://mine/new", "S3DataType": "S3Prefix", "S3InputMode": "File", **place}
output = {"S3Uri": "s3://mine/check", "LocalPath": "/opt/ml/processing/output"}
output |= {"S3UploadMode": "EndOfJob"}
arguments = {
    "AppSpecification": {"ImageUri": ANALYZER},
    "Environment": {"dataset_source": data["LocalPath"], "output_path": output["LocalPath"]},
    "ProcessingInputs": [{"InputName": "data", "S3Input": data}],
    "ProcessingOutputConfig": {"Outputs": [{"OutputName": "out", "S3Output": output}]},
    "ProcessingResources": {"ClusterConfig": instances(1)},
    "RoleArn": ROLE,
}
step = {"Name": "Drift", "Type": "QualityCheck", "CheckType": "DATA_QUALITY"}
step |= {
    f"SuppliedBaseline{it}": f"{baseline}/{it.lower()}.json" for it in ("Statistics", "Constraints")
}
definition = {"Version": "2020-12-01", "Steps": [step | {"Arguments": arguments}]}
sagemaker.create_pipeline(
    PipelineName="checks", PipelineDefinition=json.dumps(definition), RoleArn=ROLE
)
arn = sagemaker.start_pipeline_execution(PipelineName="checks")["PipelineExecutionArn"]

found = cluster("monitor", "run", "web")[-1]["status"]["findings"]
same((found["rows"], [it["name"] for it in found["violations"]]), (200, ["age"]))
cluster("monitor", "report", "web", "--html", "report.html")
assert "<svg" in Path("report.html").read_text()
until(lambda: "again" in json.dumps(cluster("get", "pipeline-run")))

put("batch/rows.csv", "1,2\n3,4\n")
batch = "--data", "s3://mine/batch", "--output", "s3://mine/scores", "--split", "none"
cluster("transform", "m", *batch, "--capture", "s3://mine/captured")
source = {"DataCapturedDestinationS3Uri": "s3://mine/captured", "DatasetFormat": {"Csv": {}}}
once = {"DataAnalysisStartTime": "-PT1H", "DataAnalysisEndTime": "-PT0H"}
schedule("Batch", {"BatchTransformInput": source | place}, ScheduleExpression="NOW", **once)
until(lambda: ended("Batch", 1))
same(cluster("monitor", "report", "batch")[0]["status"]["findings"]["metrics"], {"lines": 2})

# A transform that fails and continues repeats its ids, by which labels find its records.
put("rows/a", "".join(f"{n},{n % 4 == 0:d}\n" for n in range(40)))
put("rows/b", "short\n")
rows = {"DataSource": {"S3DataSource": {"S3DataType": "S3Prefix", "S3Uri": "s3://mine/rows/"}}}
sagemaker.create_transform_job(
    TransformJobName="ids",
    ModelName="m",
    BatchStrategy="SingleRecord",
    TransformInput=rows | {"ContentType": "text/csv", "SplitType": "Line"},
    TransformOutput={"S3OutputPath": "s3://mine/ids", "Accept": "text/csv"},
    TransformResources={"InstanceType": "ml.m5.large", "InstanceCount": 1},
    DataProcessing={"InputFilter": "$[1]", "JoinSource": "Input"},
    DataCaptureConfig={"DestinationS3Uri": "s3://mine/with-ids", "GenerateInferenceId": True},
)
state = lambda: sagemaker.describe_transform_job(TransformJobName="ids")["TransformJobStatus"]
until(lambda: state() != "InProgress")
same(state(), "Failed")
before = get("ids/a.out")
s3.delete_object(Bucket="mine", Key="ids/a.out")
put("rows/b", "40,1\n")
cluster("resume", "ids", "--follow")
same(get("ids/a.out"), before)
labels = [
    {"groundTruthData": {"data": it[1], "encoding": "CSV"}, "eventMetadata": {"eventId": it[-2]}}
    for it in (line.split(",") for line in reversed(before.decode().split()))
]
put(time.strftime("truth/%Y/%m/%d/%H/1.jsonl", time.gmtime()), "\n".join(map(json.dumps, labels)))
limits = {"accuracy": {"threshold": 0.9, "comparison_operator": "LessThanThreshold"}}
put("limits.json", json.dumps({"version": 0, "binary_classification_constraints": limits}))
source |= {"DataCapturedDestinationS3Uri": "s3://mine/with-ids", "InferenceAttribute": "2"}
sagemaker.create_model_quality_job_definition(
    JobDefinitionName="Right",
    ModelQualityAppSpecification={"ImageUri": ANALYZER, "ProblemType": "BinaryClassification"},
    ModelQualityBaselineConfig={"ConstraintsResource": {"S3Uri": "s3://mine/limits.json"}},
    ModelQualityJobInput={
        "BatchTransformInput": source | place,
        "GroundTruthS3Input": {"S3Uri": "s3://mine/truth"},
    },
    ModelQualityJobOutputConfig={"MonitoringOutputs": [{"S3Output": output}]},
    JobResources={"ClusterConfig": instances(1)},
    RoleArn=ROLE,
)
config = {"MonitoringJobDefinitionName": "Right", "MonitoringType": "ModelQuality"}
config |= {"ScheduleConfig": {"ScheduleExpression": "NOW", **once}}
until(lambda: state() != "InProgress")
sagemaker.create_monitoring_schedule(
    MonitoringScheduleName="Right", MonitoringScheduleConfig=config
)
[run] = until(lambda: ended("Right", 1))
same(run.get("FailureReason", run["MonitoringExecutionStatus"]), "CompletedWithViolations")
found = cluster("monitor", "report", "right")[0]["status"]["findings"]
same((found["rows"], found["metrics"]["accuracy"]), (40, 0.25))

second, first = until(lambda: ended("Own", 2))
same(first["MonitoringExecutionStatus"], "CompletedWithViolations")
job = sagemaker.describe_processing_job(ProcessingJobName=first["ProcessingJobArn"].split("/")[1])
results = job["ProcessingOutputConfig"]["Outputs"][0]["S3Output"]["S3Uri"]
assert results.startswith("s3://mine/reports/web/Own/"), results
assert b"own" in get(results.removeprefix("s3://mine/") + "/constraint_violations.json")
dimensions = [{"Name": "Endpoint", "Value": "web"}, {"Name": "MonitoringSchedule", "Value": "Own"}]
lines = boto3.client("cloudwatch").get_metric_statistics(
    Namespace="aws/sagemaker/Endpoints/data-metrics",
    MetricName="lines",
    Dimensions=dimensions,
    StartTime=time.time() - 3600,
    EndTime=time.time() + 60,
    Period=3600,
    Statistics=["Sum"],
)
same(sum(it["Sum"] for it in lines["Datapoints"]), 10)

# No request is checked twice, and a window without data does not end the alert.
same(second["FailureReason"], "Job inputs had no data")
[alert] = sagemaker.list_monitoring_alerts(MonitoringScheduleName="Own")["MonitoringAlertSummaries"]
same(alert["AlertStatus"], "InAlert")
history = sagemaker.list_monitoring_alert_history(MonitoringScheduleName="Own")
same([it["AlertStatus"] for it in history["MonitoringAlertHistory"]], ["InAlert"])

sagemaker.stop_monitoring_schedule(MonitoringScheduleName="Own")
listed = sagemaker.list_monitoring_schedules(EndpointName="web", SortBy="Name")
same(
    {
        it["MonitoringScheduleName"]: it["MonitoringScheduleStatus"]
        for it in listed["MonitoringScheduleSummaries"]
    },
    {"Own": "Stopped", "web": "Scheduled"},
)
sagemaker.delete_monitoring_schedule(MonitoringScheduleName="Own")
refused("ResourceNotFound", sagemaker.describe_monitoring_schedule, MonitoringScheduleName="Own")

# That check fails on drift, and says where its files are.
steps = lambda: sagemaker.list_pipeline_execution_steps(PipelineExecutionArn=arn)
[step] = until(lambda: [it for it in steps()["PipelineExecutionSteps"] if "EndTime" in it])
same(step["FailureReason"], "1 violation in 200 rows: age")
about = step["Metadata"]["QualityCheck"]
same(about["BaselineUsedForDriftCheckStatistics"], f"{baseline}/statistics.json")
assert b"age" in get(about["CalculatedBaselineStatistics"].removeprefix("s3://mine/"))
