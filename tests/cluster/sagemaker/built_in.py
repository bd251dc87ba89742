"""Tests a built-in algorithm through the SDK's estimator class: training, an endpoint, a transform, tuning and user
errors.
"""

import io
import json
import tarfile

import boto3
import numpy
from sagemaker import KMeans, image_uris
from sagemaker.amazon.common import read_records
from sagemaker.tuner import HyperparameterTuner, IntegerParameter
from support import ROLE, channel, cluster, end, get, put, refused, sagemaker, same, start

CENTRES = numpy.array([[0, 0], [10, 0], [0, 10]], dtype="float32")
ROWS = (
    CENTRES[numpy.arange(300) % 3] + numpy.random.default_rng(1).normal(0, 0.1, (300, 2))
).astype("float32")


def make_estimator(count):
    locations = {"output_path": "s3://mine/out", "data_location": "s3://mine/data"}
    return KMeans(role=ROLE, instance_count=count, instance_type="ml.p3.2xlarge", k=3, **locations)


kmeans = make_estimator(2)
train = kmeans.record_set(ROWS)
test = kmeans.record_set(ROWS[:30], channel="test")
kmeans.fit([train, test], job_name="Three", wait=False)
sagemaker.get_waiter("training_job_completed_or_stopped").wait(TrainingJobName="Three")

job = sagemaker.describe_training_job(TrainingJobName="Three")
same((job["TrainingJobStatus"], job["HyperParameters"]["k"]), ("Completed", "3"))
metrics = {metric["MetricName"]: metric["Value"] for metric in job["FinalMetricDataList"]}
assert metrics["test:msd"] < 0.05, metrics
with tarfile.open(fileobj=io.BytesIO(get("out/Three/output/model.tar.gz"))) as archive:
    assert {"model.json", "model.safetensors"} <= set(archive.getnames()), archive.getnames()
same(kmeans.training_job_analytics.dataframe().query("metric_name == 'test:msd'").empty, False)

log = json.dumps(cluster("logs", "three"))
assert (
    "the accelerators of ml.p3.2xlarge are not used" in log and "`force_dense` has no effect" in log
), log

predictor = KMeans.attach("Three").deploy(1, "ml.m5.large")
clusters = [
    record.label["closest_cluster"].float32_tensor.values[0]
    for record in predictor.predict(CENTRES)
]
same(sorted(clusters), [0, 1, 2])
predictor.delete_endpoint()

transformer = kmeans.transformer(
    1, "ml.m5.large", output_path="s3://mine/answers", accept="application/x-recordio-protobuf"
)
data = test.s3_data.rsplit("/", 1)[0] + "/matrix_0.pbr"
transformer.transform(
    data, content_type="application/x-recordio-protobuf", split_type="RecordIO", logs=False
)
predictions = read_records(io.BytesIO(get("answers/matrix_0.pbr.out")))
same(
    [record.label["closest_cluster"].float32_tensor.values[0] for record in predictions],
    clusters * 5,
)

search = {"objective_type": "Minimize", "strategy": "Grid", "max_jobs": 2, "max_parallel_jobs": 2}
ranges = {"k": IntegerParameter(2, 3)}
tuner = HyperparameterTuner(make_estimator(1), "test:msd", ranges, **search)
tuner.fit([train, test])
same(tuner.describe()["BestTrainingJob"]["TunedHyperParameters"], {"k": "3"})
same(len(sagemaker.list_training_jobs(StatusEquals="Completed")["TrainingJobSummaries"]), 3)

refused(
    "did you mean `test:msd`",
    HyperparameterTuner(make_estimator(1), "test:mds", ranges, **search).fit,
    [train, test],
)

put("rows.csv", b"0,0\n1,1\n")
rows = [channel("train", "rows.csv", ContentType="text/csv;label_size=0")]
job_options = {"image": image_uris.retrieve("kmeans", "us-east-1"), "InputDataConfig": rows}
refused(
    "did you mean `epochs`", start, "no", HyperParameters={"k": "2", "epoch": "1"}, **job_options
)
refused(
    "`k` is `two`, expected a whole number",
    start,
    "no",
    HyperParameters={"k": "two"},
    **job_options,
)
refused("must be unique", start, "three", HyperParameters={"k": "2"}, **job_options)

# As in SageMaker's DeepAR example, the `test` channel's file is named train.json.
series = {"start": "2020-01-01 00:00:00", "target": [1, 2, 3] * 9}
put("series/train.json", json.dumps(series))
put("longer/train.json", json.dumps({**series, "target": [1, 2, 3] * 10}))
deepar_image = image_uris.retrieve("forecasting-deepar", "us-east-1")
small_model = {"context_length": "3", "prediction_length": "2", "epochs": "1", "num_cells": "4"}
channels = [channel("train", "series/"), channel("test", "longer/")]
start(
    "deep",
    image=deepar_image,
    InputDataConfig=channels,
    HyperParameters={"time_freq": "H", **small_model},
)
end("deep")

variables = {"DEEPAR_INFERENCE_CONFIG": '{"num_samples": 7, "output_types": ["samples"]}'}
many = {"Mode": "MultiModel", "ModelDataUrl": "s3://mine/out/", "Environment": variables}
sagemaker.create_model(ModelName="many", PrimaryContainer={"Image": deepar_image, **many})
cluster("deploy", "many")
response = boto3.client("sagemaker-runtime").invoke_endpoint(
    EndpointName="many",
    TargetModel="deep/output/model.tar.gz",
    ContentType="application/json",
    Body=json.dumps({"instances": [series]}),
)
same(len(json.load(response["Body"])["predictions"][0]["samples"]), 7)
