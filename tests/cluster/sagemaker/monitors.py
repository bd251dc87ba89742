"""Tests monitors, created through the CLI and the SageMaker API, on one endpoint and a batch transform.

Arguments: the `cluster` binary and the cluster folder.
"""

import json
import os
import sys
import time
from pathlib import Path

import boto3
from support import ROLE, SKLEARN, cluster, get, instances, put, refused, s3, sagemaker, same, until

ANALYZER_IMAGE = "156813124566.dkr.ecr.us-east-1.amazonaws.com/sagemaker-model-monitor-analyzer"
# A custom monitoring container, which reports a violation in every window and counts the requests.
CUSTOM_MONITOR_SCRIPT = """
echo '{"violations": [{"feature_name": "all", "constraint_check_type": "own"}]}' > $output_path/constraint_violations.json
echo "{\\"MetricName\\": \\"lines\\", \\"Value\\": $(find -L $dataset_source -type f | xargs cat | wc -l)}" \\
    > /opt/ml/output/metrics/cloudwatch/lines.jsonl
"""
os.chdir(Path(sys.argv[-1]).parent)


def make_csv(shift):
    return "".join(f"{shift + n % 50},{n % 7}\n" for n in range(200))


def count_captured_requests():
    objects = s3.list_objects_v2(Bucket="mine", Prefix="seen/").get("Contents", [])
    return sum(get(entry["Key"]).count(b"\n") for entry in objects)


def list_executions(name):
    response = sagemaker.list_monitoring_executions(MonitoringScheduleName=name)
    return response["MonitoringExecutionSummaries"]


def finished_executions(name, count):
    # Select the statuses Completed, CompletedWithViolations and Failed by their first letter.
    finished = [
        entry for entry in list_executions(name) if entry["MonitoringExecutionStatus"][0] in "CF"
    ]
    return len(finished) == count and finished


def create_schedule(name, source, **schedule_config):
    output = {"S3Uri": "s3://mine/reports", "LocalPath": "/opt/ml/processing/output"}
    app_spec = {"ImageUri": SKLEARN, "ContainerEntrypoint": ["sh", "-c"]}
    # Arguments are limited to 256 characters, so the script is passed in environment variables.
    app_spec |= {"ContainerArguments": ['eval "$ONE"; eval "$TWO"']}
    first_command, second_command = CUSTOM_MONITOR_SCRIPT.strip().split("\n", 1)
    sagemaker.create_data_quality_job_definition(
        JobDefinitionName=name,
        DataQualityAppSpecification=app_spec
        | {"Environment": {"ONE": first_command, "TWO": second_command}},
        DataQualityJobInput=source,
        DataQualityJobOutputConfig={"MonitoringOutputs": [{"S3Output": output}]},
        JobResources={"ClusterConfig": instances(1)},
        RoleArn=ROLE,
    )

    config = {"MonitoringJobDefinitionName": name, "MonitoringType": "DataQuality"}
    sagemaker.create_monitoring_schedule(
        MonitoringScheduleName=name,
        MonitoringScheduleConfig=config | {"ScheduleConfig": schedule_config},
    )


code = "def model_fn(_): pass\ndef transform_fn(model, body, kind, accept): return '1', 'text/csv'"
put("m/inference.py", code)
sagemaker.create_model(
    ModelName="m", PrimaryContainer={"Image": SKLEARN, "ModelDataUrl": "s3://mine/m"}
)
cluster("deploy", "m", "--name", "web", "--capture", "100", "--capture-to", "s3://mine/seen")

runtime = boto3.client("sagemaker-runtime")
rows = make_csv(30).split()
for offset in range(10):
    body = "\n".join(rows[offset::10])
    runtime.invoke_endpoint(EndpointName="web", ContentType="text/csv", Body=body)

put("train.csv", "age,kind\n" + make_csv(0))
Path("job").mkdir()
Path("job/pipeline.toml").write_text('name = "again"\n[steps.train]\nrun = "true"')
create = "monitor", "create", "web", "--every", "1d", "--baseline"
cluster(*create, "s3://cohort/absent.csv", fails_with="there is no `s3://cohort/absent.csv`")
[web_monitor] = cluster(*create, "s3://mine/train.csv", "--on-violation", "job/pipeline.toml")
baseline = web_monitor["status"]["baseline"][1]

local_input = {"LocalPath": "/opt/ml/processing/input"}
far_future_schedule = {"ScheduleExpression": "cron(0 0 1 1 ? 2199)"}
create_schedule(
    "Own", {"EndpointInput": {"EndpointName": "web", **local_input}}, **far_future_schedule
)

until(lambda: count_captured_requests() == 10)
cluster("monitor", "run", "own", "--detach")
cluster("monitor", "run", "own", "--detach")

# While the runs wait for late requests, a pipeline checks other data against the baseline.
put("new/rows.csv", "age,kind\n" + make_csv(30))
data = {"S3Uri": "s3://mine/new", "S3DataType": "S3Prefix", "S3InputMode": "File", **local_input}
output = {"S3Uri": "s3://mine/check", "LocalPath": "/opt/ml/processing/output"}
output |= {"S3UploadMode": "EndOfJob"}
arguments = {
    "AppSpecification": {"ImageUri": ANALYZER_IMAGE},
    "Environment": {"dataset_source": data["LocalPath"], "output_path": output["LocalPath"]},
    "ProcessingInputs": [{"InputName": "data", "S3Input": data}],
    "ProcessingOutputConfig": {"Outputs": [{"OutputName": "out", "S3Output": output}]},
    "ProcessingResources": {"ClusterConfig": instances(1)},
    "RoleArn": ROLE,
}

step = {"Name": "Drift", "Type": "QualityCheck", "CheckType": "DATA_QUALITY"}
step |= {
    f"SuppliedBaseline{kind}": f"{baseline}/{kind.lower()}.json"
    for kind in ("Statistics", "Constraints")
}
definition = {"Version": "2020-12-01", "Steps": [step | {"Arguments": arguments}]}
sagemaker.create_pipeline(
    PipelineName="checks", PipelineDefinition=json.dumps(definition), RoleArn=ROLE
)
arn = sagemaker.start_pipeline_execution(PipelineName="checks")["PipelineExecutionArn"]

findings = cluster("monitor", "run", "web")[-1]["status"]["findings"]
same((findings["rows"], [entry["name"] for entry in findings["violations"]]), (200, ["age"]))
cluster("monitor", "report", "web", "--html", "report.html")
assert "<svg" in Path("report.html").read_text()
until(lambda: "again" in json.dumps(cluster("get", "pipeline-run")))

put("batch/rows.csv", "1,2\n3,4\n")
batch_args = "--data", "s3://mine/batch", "--output", "s3://mine/scores", "--split", "none"
cluster("transform", "m", *batch_args, "--capture", "s3://mine/captured")
source = {"DataCapturedDestinationS3Uri": "s3://mine/captured", "DatasetFormat": {"Csv": {}}}
analysis_window = {"DataAnalysisStartTime": "-PT1H", "DataAnalysisEndTime": "-PT0H"}
create_schedule(
    "Batch",
    {"BatchTransformInput": source | local_input},
    ScheduleExpression="NOW",
    **analysis_window,
)
until(lambda: finished_executions("Batch", 1))
same(cluster("monitor", "report", "batch")[0]["status"]["findings"]["metrics"], {"lines": 2})

# A resumed transform must generate the same inference IDs, because labels are joined on them.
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

original_output = get("ids/a.out")
s3.delete_object(Bucket="mine", Key="ids/a.out")
put("rows/b", "40,1\n")
cluster("resume", "ids", "--follow")
same(get("ids/a.out"), original_output)

labels = [
    {
        "groundTruthData": {"data": cells[1], "encoding": "CSV"},
        "eventMetadata": {"eventId": cells[-2]},
    }
    for cells in (line.split(",") for line in reversed(original_output.decode().split()))
]
put(time.strftime("truth/%Y/%m/%d/%H/1.jsonl", time.gmtime()), "\n".join(map(json.dumps, labels)))
limits = {"accuracy": {"threshold": 0.9, "comparison_operator": "LessThanThreshold"}}
put("limits.json", json.dumps({"version": 0, "binary_classification_constraints": limits}))
source |= {"DataCapturedDestinationS3Uri": "s3://mine/with-ids", "InferenceAttribute": "2"}

sagemaker.create_model_quality_job_definition(
    JobDefinitionName="Right",
    ModelQualityAppSpecification={
        "ImageUri": ANALYZER_IMAGE,
        "ProblemType": "BinaryClassification",
    },
    ModelQualityBaselineConfig={"ConstraintsResource": {"S3Uri": "s3://mine/limits.json"}},
    ModelQualityJobInput={
        "BatchTransformInput": source | local_input,
        "GroundTruthS3Input": {"S3Uri": "s3://mine/truth"},
    },
    ModelQualityJobOutputConfig={"MonitoringOutputs": [{"S3Output": output}]},
    JobResources={"ClusterConfig": instances(1)},
    RoleArn=ROLE,
)
config = {"MonitoringJobDefinitionName": "Right", "MonitoringType": "ModelQuality"}
config |= {"ScheduleConfig": {"ScheduleExpression": "NOW", **analysis_window}}
until(lambda: state() != "InProgress")
sagemaker.create_monitoring_schedule(
    MonitoringScheduleName="Right", MonitoringScheduleConfig=config
)

[run] = until(lambda: finished_executions("Right", 1))
same(run.get("FailureReason", run["MonitoringExecutionStatus"]), "CompletedWithViolations")
findings = cluster("monitor", "report", "right")[0]["status"]["findings"]
same((findings["rows"], findings["metrics"]["accuracy"]), (40, 0.25))

second_execution, first_execution = until(lambda: finished_executions("Own", 2))
same(first_execution["MonitoringExecutionStatus"], "CompletedWithViolations")
job = sagemaker.describe_processing_job(
    ProcessingJobName=first_execution["ProcessingJobArn"].split("/")[1]
)
results = job["ProcessingOutputConfig"]["Outputs"][0]["S3Output"]["S3Uri"]
assert results.startswith("s3://mine/reports/web/Own/"), results
assert b"own" in get(results.removeprefix("s3://mine/") + "/constraint_violations.json")

dimensions = [{"Name": "Endpoint", "Value": "web"}, {"Name": "MonitoringSchedule", "Value": "Own"}]
line_statistics = boto3.client("cloudwatch").get_metric_statistics(
    Namespace="aws/sagemaker/Endpoints/data-metrics",
    MetricName="lines",
    Dimensions=dimensions,
    StartTime=time.time() - 3600,
    EndTime=time.time() + 60,
    Period=3600,
    Statistics=["Sum"],
)
same(sum(entry["Sum"] for entry in line_statistics["Datapoints"]), 10)

# No request is checked twice, and a window without data does not end the alert.
same(second_execution["FailureReason"], "Job inputs had no data")
[alert] = sagemaker.list_monitoring_alerts(MonitoringScheduleName="Own")["MonitoringAlertSummaries"]
same(alert["AlertStatus"], "InAlert")
history = sagemaker.list_monitoring_alert_history(MonitoringScheduleName="Own")
same([entry["AlertStatus"] for entry in history["MonitoringAlertHistory"]], ["InAlert"])

sagemaker.stop_monitoring_schedule(MonitoringScheduleName="Own")
schedules = sagemaker.list_monitoring_schedules(EndpointName="web", SortBy="Name")
same(
    {
        entry["MonitoringScheduleName"]: entry["MonitoringScheduleStatus"]
        for entry in schedules["MonitoringScheduleSummaries"]
    },
    {"Own": "Stopped", "web": "Scheduled"},
)
sagemaker.delete_monitoring_schedule(MonitoringScheduleName="Own")
refused("ResourceNotFound", sagemaker.describe_monitoring_schedule, MonitoringScheduleName="Own")

# The pipeline's quality check fails on drift, and reports where its files are.
list_steps = lambda: sagemaker.list_pipeline_execution_steps(PipelineExecutionArn=arn)
[step] = until(
    lambda: [entry for entry in list_steps()["PipelineExecutionSteps"] if "EndTime" in entry]
)
check_metadata = step["Metadata"]["QualityCheck"]
same(
    step["FailureReason"],
    f"ClientError: Quality check failed. See violation report: {check_metadata['ViolationReport']}"
    " (1 violation in 200 rows: age)",
)
same(check_metadata["BaselineUsedForDriftCheckStatistics"], f"{baseline}/statistics.json")
assert b"age" in get(check_metadata["CalculatedBaselineStatistics"].removeprefix("s3://mine/"))
