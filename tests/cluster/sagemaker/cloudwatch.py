"""Tests the CloudWatch metrics of a training job and an endpoint."""

import datetime
import time

import boto3
from sagemaker.analytics import TrainingJobAnalytics
from support import ROLE, SKLEARN, end, instances, put, refused, sagemaker, same

cloudwatch = boto3.client("cloudwatch")
runtime = boto3.client("sagemaker-runtime")
now = datetime.datetime.now(datetime.UTC)
TIME_RANGE = {
    "StartTime": now - datetime.timedelta(hours=1),
    "EndTime": now + datetime.timedelta(hours=1),
}
# A period long enough to cover all data points.
PERIOD = 60 * 10**8


def metric_id(namespace, name, **dimensions):
    dimension_list = [{"Name": key, "Value": value} for key, value in dimensions.items()]
    return {"Namespace": namespace, "MetricName": name, "Dimensions": dimension_list}


def get_statistics(metric_spec):
    names = ["SampleCount", "Sum", "Average", "Minimum", "Maximum"]
    datapoints = cloudwatch.get_metric_statistics(
        **metric_spec, **TIME_RANGE, Period=PERIOD, Statistics=names
    )["Datapoints"]
    return datapoints[0] if datapoints else {}


def list_metrics(**request):
    return [
        entry
        for page in cloudwatch.get_paginator("list_metrics").paginate(**request)
        for entry in page["Metrics"]
    ]


put(
    "model/inference.py",
    "import time\ndef model_fn(folder): pass\ndef transform_fn(model, body, kind, accept): time.sleep(0.02); return str(int(body))",
)
sagemaker.create_model(
    ModelName="m", PrimaryContainer={"Image": SKLEARN, "ModelDataUrl": "s3://mine/model"}
)
sagemaker.create_endpoint_config(
    EndpointConfigName="c",
    ProductionVariants=[{"VariantName": "Blue", "ModelName": "m", "InitialInstanceCount": 1}],
)
sagemaker.create_endpoint(EndpointName="Shop", EndpointConfigName="c")

algorithm = {
    "TrainingImage": SKLEARN,
    "TrainingInputMode": "File",
    "MetricDefinitions": [{"Name": "loss", "Regex": "loss=([0-9.]+)"}],
}
algorithm["ContainerEntrypoint"] = [
    "sh",
    "-c",
    "for loss in 4 1 nan 1; do echo loss=$loss; done; sleep 2",
]
output = {"S3OutputPath": "s3://mine/out"}
sagemaker.create_training_job(
    TrainingJobName="Fit",
    RoleArn=ROLE,
    AlgorithmSpecification=algorithm,
    OutputDataConfig=output,
    ResourceConfig=instances(1),
)

sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="Shop")
for body in "123":
    runtime.invoke_endpoint(EndpointName="Shop", ContentType="text/csv", Body=body)
refused(
    "ModelError", runtime.invoke_endpoint, EndpointName="Shop", ContentType="text/csv", Body="x"
)
end("Fit")

JOBS_NAMESPACE = "/aws/sagemaker/TrainingJobs"
loss = metric_id(JOBS_NAMESPACE, "loss", TrainingJobName="Fit")
cpu_utilization = metric_id(JOBS_NAMESPACE, "CPUUtilization", Host="Fit/algo-1")
same(list(TrainingJobAnalytics("Fit", period=PERIOD).dataframe()["value"]), [2.0])
query = {"Id": "a", "MetricStat": {"Metric": loss, "Period": PERIOD, "Stat": "p50"}}
(result,) = cloudwatch.get_metric_data(MetricDataQueries=[query], **TIME_RANGE)["MetricDataResults"]
same(
    (result["Values"], result["Messages"][0]["Value"]),
    ([1.0], "skipped as NaN or infinite: 1 value"),
)

same(get_statistics(cpu_utilization)["Unit"], "Percent")
assert (
    0
    < get_statistics(metric_id(JOBS_NAMESPACE, "MemoryUtilization", Host="Fit/algo-1"))["Maximum"]
    < 100
)
same(get_statistics(metric_id(JOBS_NAMESPACE, "loss", TrainingJobName="missing")), {})
refused(
    "tm99",
    cloudwatch.get_metric_statistics,
    **loss,
    **TIME_RANGE,
    Period=60,
    ExtendedStatistics=["tm99"],
)


def endpoint_metric(name):
    return metric_id("AWS/SageMaker", name, EndpointName="Shop", VariantName="Blue")


deadline = time.monotonic() + 60
while get_statistics(endpoint_metric("Invocations")).get("Sum") != 4:
    assert time.monotonic() < deadline, get_statistics(endpoint_metric("Invocations"))
    time.sleep(0.2)
same(get_statistics(endpoint_metric("InvocationsPerInstance"))["Sum"], 4)
same(
    [
        get_statistics(endpoint_metric(f"Invocation{status_class}XXErrors"))["Average"]
        for status_class in "45"
    ],
    [0, 0.25],
)
latency = get_statistics(endpoint_metric("ModelLatency"))
assert (latency["Unit"], latency["SampleCount"]) == ("Microseconds", 4) and latency[
    "Minimum"
] >= 20_000, latency

all_metrics = list_metrics()
assert all(
    entry in all_metrics for entry in (loss, cpu_utilization, endpoint_metric("ModelLatency"))
), all_metrics
same(list_metrics(Namespace=JOBS_NAMESPACE, Dimensions=[{"Name": "TrainingJobName"}]), [loss])
