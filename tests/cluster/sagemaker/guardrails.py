"""Tests custom CloudWatch metrics, alarms, and the endpoint updates that alarms roll back."""

import datetime
import time

import boto3
from support import SKLEARN, put, refused, sagemaker, same

cloudwatch = boto3.client("cloudwatch")
runtime = boto3.client("sagemaker-runtime")
now = datetime.datetime.now(datetime.UTC)
hour = datetime.timedelta(hours=1)
STATISTIC_NAMES = ["SampleCount", "Sum", "Minimum", "Maximum"]


def eventually(read, expected):
    deadline = time.monotonic() + 60
    while (actual := read()) != expected:
        assert time.monotonic() < deadline, actual
        time.sleep(0.1)


def get_statistics(metric, **options):
    times = {"StartTime": now - hour, "EndTime": now + hour, "Period": 60 * 10**8}
    response = cloudwatch.get_metric_statistics(
        **metric, **times, Statistics=STATISTIC_NAMES, **options
    )
    return [point[name] for point in response["Datapoints"] for name in STATISTIC_NAMES]


def metric_id(name, **dimensions):
    return {
        "MetricName": name,
        "Dimensions": [{"Name": key, "Value": value} for key, value in dimensions.items()],
    }


def put_metrics(*data):
    cloudwatch.put_metric_data(Namespace="My Shop", MetricData=data)


# Identical data points all count. boto3 compresses a request of this size.
wait_metric = metric_id("Wait*", Till="{3}")
metric = {"Namespace": "My Shop", **wait_metric}
put_metrics(
    *[{**wait_metric, "Value": 2, "Timestamp": now}] * 300, {**metric_id("Wait*"), "Value": 1e9}
)
statistic_set = {"SampleCount": 10, "Sum": 30, "Minimum": 1, "Maximum": 9}
put_metrics(
    {**wait_metric, "Values": [4, 5], "Counts": [2, 3]},
    {**wait_metric, "StatisticValues": statistic_set},
)
same(get_statistics(metric), [315, 653, 1, 9])
same(get_statistics(metric, Unit="Seconds"), [])
assert metric in cloudwatch.list_metrics(Namespace="My Shop")["Metrics"]
refused("exactly one of", put_metrics, wait_metric)
refused("two weeks", put_metrics, {**wait_metric, "Value": 1, "Timestamp": now - 400 * hour})

ALARM_NAME = "Long Waits (p99)"
alarm_config = {
    **metric,
    "AlarmName": ALARM_NAME,
    "ExtendedStatistic": "p99.9",
    "Period": 1,
    "EvaluationPeriods": 60,
    "DatapointsToAlarm": 1,
    "Threshold": 10.0,
    "ComparisonOperator": "GreaterThanThreshold",
    "TreatMissingData": "notBreaching",
}
refused(
    "cluster trigger",
    cloudwatch.put_metric_alarm,
    **alarm_config,
    AlarmActions=["arn:aws:sns:a:0:b"],
)
endpoint_alarm = {**alarm_config, "Namespace": "AWS/SageMaker"}
refused(
    "no metric", cloudwatch.put_metric_alarm, **endpoint_alarm | metric_id("Slow", EndpointName="a")
)
container_metric = metric_id("ModelLatency", EndpointName="a", ContainerName="b")
refused("no dimension", cloudwatch.put_metric_alarm, **endpoint_alarm | container_metric)
refused(
    "ResourceNotFound",
    cloudwatch.set_alarm_state,
    AlarmName=ALARM_NAME,
    StateValue="OK",
    StateReason="a",
)

cloudwatch.put_metric_alarm(**alarm_config)
(description,) = cloudwatch.describe_alarms(AlarmNamePrefix="Long")["MetricAlarms"]
same({name: description[name] for name in alarm_config}, alarm_config)
eventually(lambda: len(cloudwatch.describe_alarms(StateValue="OK")["MetricAlarms"]), 1)


def single_variant(name, model):
    return [{"VariantName": name, "ModelName": model, "InitialInstanceCount": 1}]


for name in ("old", "new"):
    put(
        f"{name}/inference.py",
        f"def model_fn(a): pass\ndef transform_fn(a, b, c, d): return '{name}'",
    )
    container = {"Image": SKLEARN, "ModelDataUrl": f"s3://mine/{name}"}
    sagemaker.create_model(ModelName=name, PrimaryContainer=container)
    sagemaker.create_endpoint_config(
        EndpointConfigName=name.title(), ProductionVariants=single_variant("All", name)
    )
sagemaker.create_endpoint_config(
    EndpointConfigName="Both",
    ProductionVariants=single_variant("All", "new"),
    ShadowProductionVariants=single_variant("Copy", "old"),
)

sagemaker.delete_endpoint(EndpointName="Shop")
sagemaker.create_endpoint(EndpointName="Till", EndpointConfigName="Old")


def describe_endpoint():
    return sagemaker.describe_endpoint(EndpointName="Till")


def wait_until_in_service():
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="Till")
    return describe_endpoint()


def invoke_many(count):
    request = {"EndpointName": "Till", "ContentType": "text/csv", "Body": "1"}
    return [runtime.invoke_endpoint(**request)["Body"].read().decode() for _ in range(count)]


def pending_variants():
    variants = describe_endpoint()["PendingDeploymentSummary"]["ProductionVariants"]
    return [(entry["CurrentWeight"], entry["VariantStatus"][0]["Status"]) for entry in variants]


def endpoint_statistics(name, **dimensions):
    return get_statistics(
        {"Namespace": "AWS/SageMaker", **metric_id(name, EndpointName="Till", **dimensions)}
    )


wait_until_in_service()
routing = {"Type": "CANARY", "WaitIntervalInSeconds": 600}
routing["CanarySize"] = {"Type": "CAPACITY_PERCENT", "Value": 25}
config = {
    "BlueGreenUpdatePolicy": {"TrafficRoutingConfiguration": routing},
    "AutoRollbackConfiguration": {"Alarms": [{"AlarmName": ALARM_NAME}]},
}
update = {"EndpointName": "Till", "EndpointConfigName": "New"}
sagemaker.update_endpoint(**update, DeploymentConfig=config)
eventually(pending_variants, [(0.25, "Baking")])
canary_responses = invoke_many(40).count("new")
assert 9 <= canary_responses <= 11, canary_responses
refused(
    "no such variant", runtime.invoke_endpoint, EndpointName="Till", TargetVariant="Copy", Body="1"
)

put_metrics({**wait_metric, "Value": 11})
description = wait_until_in_service()
same((description["EndpointConfigName"], description["LastDeploymentConfig"]), ("Old", config))
assert f"alarm `{ALARM_NAME}` was raised" in description["FailureReason"], description

# The 41 invocations are the 40 successful requests and the request to an unknown variant.
eventually(lambda: endpoint_statistics("Invocations")[:2], [41, 41])
same(
    endpoint_statistics("Invocations", VariantName="All", EndpointConfigName="New")[0],
    canary_responses,
)
same(
    [endpoint_statistics(name)[1] for name in ("Invocation4XXErrors", "InvocationModelErrors")],
    [1, 0],
)
same(endpoint_statistics("OverheadLatency")[0], 40)

refused("raised already", sagemaker.update_endpoint, **update, RetainDeploymentConfig=True)
history = cloudwatch.describe_alarm_history(AlarmName=ALARM_NAME)["AlarmHistoryItems"]
same(history[0]["HistorySummary"], "Alarm updated from OK to ALARM")
cloudwatch.delete_alarms(AlarmNames=[ALARM_NAME])
same(cloudwatch.describe_alarms()["MetricAlarms"], [])

rolling_policy = {
    "MaximumBatchSize": {"Type": "INSTANCE_COUNT", "Value": 1},
    "WaitIntervalInSeconds": 0,
}
sagemaker.update_endpoint(**update, DeploymentConfig={"RollingUpdatePolicy": rolling_policy})
same(wait_until_in_service()["EndpointConfigName"], "New")

sagemaker.update_endpoint(EndpointName="Till", EndpointConfigName="Both")
same(wait_until_in_service()["ShadowProductionVariants"][0]["CurrentInstanceCount"], 1)
same(invoke_many(5), ["new"] * 5)
eventually(lambda: endpoint_statistics("Invocations", VariantName="Copy")[:1], [5])
eventually(lambda: endpoint_statistics("Invocations")[:1], [46])
