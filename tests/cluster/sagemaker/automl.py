"""Tests AutoML with the SDK: both API versions, an endpoint for each mode, and a pipeline that transforms and
registers.
"""

import json
import random
import time

import boto3
from sagemaker import (
    AutoML,
    AutoMLDataChannel,
    AutoMLInput,
    AutoMLTabularConfig,
    AutoMLV2,
    MetricsSource,
    ModelMetrics,
)
from sagemaker.automl.candidate_estimator import CandidateEstimator
from sagemaker.transformer import Transformer
from sagemaker.workflow.automl_step import AutoMLStep
from sagemaker.workflow.model_step import ModelStep
from sagemaker.workflow.pipeline import Pipeline
from sagemaker.workflow.pipeline_context import PipelineSession
from sagemaker.workflow.steps import TransformStep
from support import ROLE, get, put, refused, sagemaker, same

random.seed(1)
lines = ["size,city,price,buys"]
for _ in range(200):
    size = round(random.random(), 3)
    city = random.choice(["Köln", "Paris"])
    buys = " yes" if size > 0.5 and city == "Köln" else " no"
    lines.append(f"{size},{city},{100 * size + random.gauss(0, 15):.2f},{buys}")
put("train/rows.csv", "\n".join(lines).encode())
put("ask.csv", "0.9,Köln,90\n0.1,Paris,10\n".encode())
put("features.json", b'{"FeatureAttributeNames": ["size"]}')
TRAIN_URI = "s3://mine/train"
COMMON_OPTIONS = {"role": ROLE, "output_path": "s3://mine/out"}


def invoke_and_delete(endpoint, body):
    runtime = boto3.client("sagemaker-runtime")
    response = runtime.invoke_endpoint(EndpointName=endpoint, ContentType="text/csv", Body=body)
    sagemaker.delete_endpoint(EndpointName=endpoint)
    return [line.split(",") for line in response["Body"].read().decode().splitlines()]


def read(uri):
    return json.loads(get(uri.removeprefix("s3://mine/")))


def wait_for_job(name):
    while (job := sagemaker.describe_auto_ml_job_v2(AutoMLJobName=name)).get("EndTime") is None:
        time.sleep(0.2)
    return job


tags = [{"Key": "team", "Value": "a"}]
automl_v1 = AutoML(target_attribute_name="buys", max_candidates=2, tags=tags, **COMMON_OPTIONS)
automl_v1.fit(TRAIN_URI, job_name="Buys", logs=False)
refused("ResourceInUse", automl_v1.fit, TRAIN_URI, job_name="buys")

automl_v1 = AutoML.attach("Buys")
same(automl_v1.tags, tags)
job = automl_v1.describe_auto_ml_job()
best_candidate = automl_v1.best_candidate()
same(job["ResolvedAttributes"]["ProblemType"], "BinaryClassification")
assert best_candidate["FinalAutoMLJobObjectiveMetric"]["Value"] > 0.9, best_candidate
same(
    (len(best_candidate["InferenceContainers"]), automl_v1.list_candidates()[0]),
    (3, best_candidate),
)
same(
    CandidateEstimator(best_candidate).get_steps()[0].description["TrainingJobStatus"], "Completed"
)
assert "<td>city</td><td>text</td>" in str(
    read(job["AutoMLJobArtifacts"]["DataExplorationNotebookLocation"])
)

keys = ["predicted_label", "probability"]
automl_v1.deploy(1, "ml.m5.large", endpoint_name="buys", inference_response_keys=keys)
# Labels keep their spelling from the table. In this mode, the probability is that of the second class.
predictions = [
    (label, round(float(probability)))
    for label, probability in invoke_and_delete("buys", get("ask.csv"))
]
same(predictions, [(" yes", 1), (" no", 0)])

features = {"feature_specification_s3_uri": "s3://mine/features.json"}
config = AutoMLTabularConfig("price", max_candidates=1, **features)
channel = AutoMLDataChannel("S3Prefix", TRAIN_URI)
AutoMLV2(config, endpoint_name="prices", **COMMON_OPTIONS).fit(
    channel, job_name="price", wait=False
)
job = wait_for_job("price")
same(job.get("ModelDeployResult") or job, {"EndpointName": "prices"})
same(job["BestCandidate"]["FinalAutoMLJobObjectiveMetric"]["MetricName"], "MSE")
same(read("s3://mine/out/price/report.json")["needed"], ["size"])
((price,),) = invoke_and_delete("prices", "0.8,Köln,no")
assert 60 < float(price) < 100, price

AutoMLV2(AutoMLTabularConfig("prize"), **COMMON_OPTIONS).fit(channel, job_name="typo", wait=False)
assert "`prize`" in wait_for_job("typo")["FailureReason"], wait_for_job("typo")
completed_jobs = sagemaker.list_auto_ml_jobs(StatusEquals="Completed")["AutoMLJobSummaries"]
same([job["AutoMLJobName"] for job in completed_jobs], ["price", "Buys"])

session = PipelineSession()
automl_options = {"mode": "ENSEMBLING", "max_candidates": 1, "sagemaker_session": session}
search = AutoML(target_attribute_name="buys", **automl_options, **COMMON_OPTIONS).fit(
    [AutoMLInput(TRAIN_URI, "buys")]
)
search = AutoMLStep("Search", search)
model = search.get_best_auto_ml_model(ROLE, session)
create = ModelStep("Create", model.create(instance_type="ml.m5.large"))
transform_options = {"output_path": "s3://mine/answers", "sagemaker_session": session}
transformer = Transformer(create.properties.ModelName, 1, "ml.m5.large", **transform_options)
score_step = TransformStep(
    "Score", transformer.transform("s3://mine/ask.csv", content_type="text/csv")
)

path = search.properties.BestCandidateProperties.ModelInsightsJsonReportPath
metrics = ModelMetrics(MetricsSource("application/json", path))
content_types = ["text/csv"]
register = model.register(
    content_types, content_types, model_package_group_name="buyers", model_metrics=metrics
)

steps = [search, create, score_step, ModelStep("Register", register)]
pipeline = Pipeline("automl", steps=steps, sagemaker_session=session)
pipeline.upsert(ROLE)
execution = pipeline.start()
while (state := execution.describe())["PipelineExecutionStatus"] == "Executing":
    time.sleep(0.2)
same((state["PipelineExecutionStatus"], state.get("FailureReason")), ("Succeeded", None))
same(get("answers/ask.csv.out"), b" yes\n no\n")

step_arns = {
    kind: metadata["Arn"]
    for step in execution.list_steps()
    for kind, metadata in step["Metadata"].items()
}
same(
    wait_for_job(step_arns["AutoMLJob"].rpartition("/")[2])["AutoMLJobArn"], step_arns["AutoMLJob"]
)
package = sagemaker.describe_model_package(ModelPackageName=step_arns["RegisterModel"])
quality = read(package["ModelMetrics"]["ModelQuality"]["Statistics"]["S3Uri"])
assert quality["binary_classification_metrics"]["auc"]["value"] > 0.9, quality
