"""Tests that members without effect are reported, also where a request is nested or indirect.

Arguments: the `cluster` binary and the cluster folder.
"""

import json
import subprocess
import sys
import time
from typing import Any

import boto3
from support import (
    ROLE,
    SKLEARN,
    cluster,
    end,
    instances,
    pack,
    put,
    refused,
    sagemaker,
    same,
    start,
    until,
)

VPC = {"Subnets": ["subnet-1"], "SecurityGroupIds": ["sg-1"]}
KEYED_OUTPUT = {"S3OutputPath": "s3://mine/out", "KmsKeyId": "alias/mine"}
ALGORITHM = {"TrainingImage": SKLEARN, "TrainingInputMode": "File"}
CODE = "def model_fn(_): pass\ndef transform_fn(model, body, kind, accept): return '1', 'text/csv'"


def printed(*words: str) -> str:
    command = [sys.argv[1], "--dir", sys.argv[-1], *words]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def reported(kind: str, name: str) -> set[str]:
    (record,) = cluster("get", kind, name)
    return {setting["name"] for setting in record.get("ignored_settings", [])}


def expect(kind: str, name: str, *members: str, has_log: bool = False) -> None:
    """Checks that exactly these members are reported, in JSON, in text and in the log."""
    same(reported(kind, name), set(members))
    for line in (f"`{member}` has no effect: " for member in members):
        assert line in printed("get", kind, name, "--describe"), line
        if has_log:
            wait_for_log_line(name, line)


def wait_for_log_line(name: str, line: str) -> None:
    until(lambda: line in printed("logs", name))


def find_child(parent: str) -> str:
    """Waits for a command whose id contains `parent`."""
    ids = until(lambda: [it["id"] for it in cluster("get", "command") if parent in it["id"]])
    return str(ids[0])


def pages(client: Any, operation: str, size: int, **request: Any) -> Any:
    return client.get_paginator(operation).paginate(PaginationConfig={"PageSize": size}, **request)


def check_jobs_and_reruns() -> None:
    start("plain", script="true", EnableInterContainerTrafficEncryption=False)
    end("plain")
    expect("command", "plain")

    start("keyed", script="true", OutputDataConfig=KEYED_OUTPUT, VpcConfig=VPC)
    end("keyed")
    expect("command", "keyed", "OutputDataConfig.KmsKeyId", "VpcConfig", has_log=True)
    assert "`VpcConfig` has no effect" in printed("job", "keyed")
    (job,) = cluster("job", "keyed")
    same([setting["protection"] for setting in job["ignored_settings"]], [True, True])

    cluster("rerun", "keyed", "--name", "again")
    expect("command", "again", "OutputDataConfig.KmsKeyId", "VpcConfig", has_log=True)


def check_members_of_newer_clients() -> None:
    def add_member(params: dict[str, Any], **_: Any) -> None:
        params["body"] = json.dumps(json.loads(params["body"]) | {"Later": {"Mode": "On"}}).encode()

    event = "before-call.sagemaker.CreateTrainingJob"
    sagemaker.meta.events.register(event, add_member)
    start("newer", script="true")
    sagemaker.meta.events.unregister(event, add_member)
    expect("command", "newer", "Later", has_log=True)


def wait_for_endpoint() -> None:
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="web")


def check_endpoints_and_transforms() -> None:
    put("m/inference.py", CODE)
    container = {"Image": SKLEARN, "ModelDataUrl": "s3://mine/m"}
    sagemaker.create_model(ModelName="fenced", PrimaryContainer=container, VpcConfig=VPC)
    sagemaker.create_model(ModelName="open", PrimaryContainer=container)
    for name, members in {"fenced": {"KmsKeyId": "alias/mine"}, "open": {}}.items():
        variant = {"VariantName": "all", "ModelName": name}
        sagemaker.create_endpoint_config(
            EndpointConfigName=name, ProductionVariants=[variant], **members
        )
    expect("model", "fenced", "VpcConfig")
    expect("endpoint-config", "fenced", "KmsKeyId")

    sagemaker.create_endpoint(EndpointName="web", EndpointConfigName="fenced")
    wait_for_endpoint()
    expect("endpoint", "web", "EndpointConfig.KmsKeyId", "Model[fenced].VpcConfig", has_log=True)

    sagemaker.update_endpoint(EndpointName="web", EndpointConfigName="open")
    wait_for_endpoint()
    expect("endpoint", "web")

    printed("deploy", "fenced", "--name", "web")
    expect("endpoint", "web", "Model[fenced].VpcConfig")
    printed("deploy", "open", "--name", "web")
    expect("endpoint", "web")

    put("rows/a.csv", "1\n")
    source = {"S3DataSource": {"S3DataType": "S3Prefix", "S3Uri": "s3://mine/rows"}}
    sagemaker.create_transform_job(
        TransformJobName="scores",
        ModelName="fenced",
        TransformInput={"DataSource": source, "ContentType": "text/csv"},
        TransformOutput=KEYED_OUTPUT,
        TransformResources={"InstanceType": "ml.m5.large", "InstanceCount": 1},
    )
    members = ["TransformOutput.KmsKeyId", "Model[fenced].VpcConfig"]
    expect("transform", "scores", *members)
    expect("command", find_child("scores"), *members, has_log=True)


def check_monitors() -> None:
    output = {"S3Uri": "s3://mine/reports", "LocalPath": "/opt/ml/processing/output"}
    source = {
        "DataCapturedDestinationS3Uri": "s3://mine/seen",
        "DatasetFormat": {"Csv": {}},
        "LocalPath": "/opt/ml/processing/input",
    }
    sagemaker.create_data_quality_job_definition(
        JobDefinitionName="drift",
        DataQualityAppSpecification={"ImageUri": SKLEARN, "ContainerEntrypoint": ["true"]},
        DataQualityJobInput={"BatchTransformInput": source},
        DataQualityJobOutputConfig={"MonitoringOutputs": [{"S3Output": output}]},
        JobResources={"ClusterConfig": instances(1)},
        NetworkConfig={"VpcConfig": VPC},
        RoleArn=ROLE,
    )
    sagemaker.create_monitoring_schedule(
        MonitoringScheduleName="hourly",
        MonitoringScheduleConfig={
            "MonitoringJobDefinitionName": "drift",
            "MonitoringType": "DataQuality",
            "ScheduleConfig": {"ScheduleExpression": "cron(0 * ? * * *)"},
        },
    )
    expect("monitor-definition", "drift", "NetworkConfig.VpcConfig")
    expect("monitor", "hourly", "JobDefinition.NetworkConfig.VpcConfig")


def check_tuning_jobs() -> None:
    put("code", pack({"run.sh": b"echo score=1"}, "w:gz"))
    sagemaker.create_hyper_parameter_tuning_job(
        HyperParameterTuningJobName="search",
        HyperParameterTuningJobConfig={
            "Strategy": "Random",
            "HyperParameterTuningJobObjective": {"Type": "Minimize", "MetricName": "score"},
            "ResourceLimits": {"MaxNumberOfTrainingJobs": 1, "MaxParallelTrainingJobs": 1},
            "ParameterRanges": {
                "CategoricalParameterRanges": [{"Name": "x", "Values": ["1", "2"]}]
            },
        },
        TrainingJobDefinition={
            "AlgorithmSpecification": ALGORITHM
            | {"MetricDefinitions": [{"Name": "score", "Regex": "score=(.*)"}]},
            "StaticHyperParameters": {
                "sagemaker_program": "run.sh",
                "sagemaker_submit_directory": "s3://mine/code",
            },
            "OutputDataConfig": {"S3OutputPath": "s3://mine/out"},
            "ResourceConfig": instances(1),
            "StoppingCondition": {},
            "RoleArn": ROLE,
            "VpcConfig": VPC,
        },
    )
    expect("tuning", "search", "TrainingJobDefinition.VpcConfig")
    expect("command", find_child("search"), "VpcConfig", has_log=True)


def check_pipelines() -> None:
    def definition(output: dict[str, Any]) -> str:
        arguments = {
            "AlgorithmSpecification": ALGORITHM | {"ContainerEntrypoint": ["true"]},
            "OutputDataConfig": output,
            "ResourceConfig": instances(1),
            "RoleArn": ROLE,
            "VpcConfig": VPC,
        }
        steps = [{"Name": "Fit", "Type": "Training", "Arguments": arguments}]
        parameters = [{"Name": "Key", "Type": "String", "DefaultValue": "alias/mine"}]
        return json.dumps({"Version": "2020-12-01", "Parameters": parameters, "Steps": steps})

    prefix = "PipelineDefinition.Steps[Fit]"
    pipeline = {"PipelineName": "flow", "RoleArn": ROLE}
    sagemaker.create_pipeline(**pipeline, PipelineDefinition=definition(KEYED_OUTPUT))
    expect("pipeline", "flow", f"{prefix}.OutputDataConfig.KmsKeyId", f"{prefix}.VpcConfig")

    # A parameter has no value until its step runs.
    output = KEYED_OUTPUT | {"KmsKeyId": {"Get": "Parameters.Key"}}
    sagemaker.update_pipeline(**pipeline, PipelineDefinition=definition(output))
    expect("pipeline", "flow", f"{prefix}.VpcConfig")

    sagemaker.start_pipeline_execution(PipelineName="flow")
    expect("command", find_child("fit"), "OutputDataConfig.KmsKeyId", "VpcConfig", has_log=True)


def check_other_services() -> None:
    boto3.client("ecr").create_repository(
        repositoryName="images", encryptionConfiguration={"encryptionType": "AES256"}
    )
    expect("image", "images", "encryptionConfiguration.encryptionType")

    functions = boto3.client("lambda")
    for name in ("first", "second"):
        functions.create_function(
            FunctionName=name,
            Role=ROLE,
            Runtime="python3.12",
            Handler="main.run",
            Code={"ZipFile": b"PK\x05\x06" + bytes(18)},
            KMSKeyArn="arn:aws:kms:us-east-1:000000000000:key/1",
        )
    expect("function", "first", "KMSKeyArn")
    functions.update_function_configuration(FunctionName="first", KMSKeyArn="")
    expect("function", "first")

    same([len(page["Functions"]) for page in pages(functions, "list_functions", 1)], [1, 1])
    update = functions.update_function_configuration
    refused("PreconditionFailed", update, FunctionName="first", Timeout=5, RevisionId="old")


def check_metric_lists() -> None:
    cloudwatch = boto3.client("cloudwatch")
    now = time.time()
    ages = [("fresh", 100), ("fresh", 200), ("fresh", 300), ("stale", 20_000)]
    points = [{"MetricName": name, "Value": age, "Timestamp": now - age} for name, age in ages]
    cloudwatch.put_metric_data(Namespace="mine", MetricData=points)

    until(lambda: len(cloudwatch.list_metrics(Namespace="mine")["Metrics"]) == 2)
    active_metrics = cloudwatch.list_metrics(Namespace="mine", RecentlyActive="PT3H")["Metrics"]
    same([metric["MetricName"] for metric in active_metrics], ["fresh"])

    query = {"Id": "a", "MetricStat": {"Metric": active_metrics[0], "Period": 60, "Stat": "Sum"}}
    request = {"MetricDataQueries": [query], "StartTime": now - 600, "EndTime": now}
    data_pages = pages(cloudwatch, "get_metric_data", 2, **request)
    same([page["MetricDataResults"][0]["Values"] for page in data_pages], [[100, 200], [300]])


check_jobs_and_reruns()
check_members_of_newer_clients()
check_endpoints_and_transforms()
check_monitors()
check_tuning_jobs()
check_pipelines()
check_other_services()
check_metric_lists()
