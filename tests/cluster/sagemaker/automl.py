"""AutoML with the SDK: both versions, an endpoint of each mode, and a pipeline that transforms and registers."""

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
    size, city = round(random.random(), 3), random.choice(["Köln", "Paris"])
    buys = " yes" if size > 0.5 and city == "Köln" else " no"
    lines.append(f"{size},{city},{100 * size + random.gauss(0, 15):.2f},{buys}")
put("train/rows.csv", "\n".join(lines).encode())
put("ask.csv", "0.9,Köln,90\n0.1,Paris,10\n".encode())
put("features.json", b'{"FeatureAttributeNames": ["size"]}')
TRAIN, COMMON = "s3://mine/train", {"role": ROLE, "output_path": "s3://mine/out"}


def ask(endpoint, body):
    runtime = boto3.client("sagemaker-runtime")
    answer = runtime.invoke_endpoint(EndpointName=endpoint, ContentType="text/csv", Body=body)
    sagemaker.delete_endpoint(EndpointName=endpoint)
    return [line.split(",") for line in answer["Body"].read().decode().splitlines()]


def read(uri):
    return json.loads(get(uri.removeprefix("s3://mine/")))


def end(name):
    while (job := sagemaker.describe_auto_ml_job_v2(AutoMLJobName=name)).get("EndTime") is None:
        time.sleep(0.2)
    return job


tags = [{"Key": "team", "Value": "a"}]
first = AutoML(target_attribute_name="buys", max_candidates=2, tags=tags, **COMMON)
first.fit(TRAIN, job_name="Buys", logs=False)
refused("ResourceInUse", first.fit, TRAIN, job_name="buys")
first = AutoML.attach("Buys")
same(first.tags, tags)
job, best = first.describe_auto_ml_job(), first.best_candidate()
same(job["ResolvedAttributes"]["ProblemType"], "BinaryClassification")
assert best["FinalAutoMLJobObjectiveMetric"]["Value"] > 0.9, best
same((len(best["InferenceContainers"]), first.list_candidates()[0]), (3, best))
same(CandidateEstimator(best).get_steps()[0].description["TrainingJobStatus"], "Completed")
assert "<td>city</td><td>text</td>" in str(
    read(job["AutoMLJobArtifacts"]["DataExplorationNotebookLocation"])
)
keys = ["predicted_label", "probability"]
first.deploy(1, "ml.m5.large", endpoint_name="buys", inference_response_keys=keys)
# The labels are spelt as in the table, and in this mode the probability is that of the second.
answers = [(label, round(float(share))) for label, share in ask("buys", get("ask.csv"))]
same(answers, [(" yes", 1), (" no", 0)])

features = {"feature_specification_s3_uri": "s3://mine/features.json"}
config = AutoMLTabularConfig("price", max_candidates=1, **features)
channel = AutoMLDataChannel("S3Prefix", TRAIN)
AutoMLV2(config, endpoint_name="prices", **COMMON).fit(channel, job_name="price", wait=False)
job = end("price")
same(job.get("ModelDeployResult") or job, {"EndpointName": "prices"})
same(job["BestCandidate"]["FinalAutoMLJobObjectiveMetric"]["MetricName"], "MSE")
same(read("s3://mine/out/price/report.json")["needed"], ["size"])
((price,),) = ask("prices", "0.8,Köln,no")
assert 60 < float(price) < 100, price

AutoMLV2(AutoMLTabularConfig("prize"), **COMMON).fit(channel, job_name="typo", wait=False)
assert "`prize`" in end("typo")["FailureReason"], end("typo")
listed = sagemaker.list_auto_ml_jobs(StatusEquals="Completed")["AutoMLJobSummaries"]
same([job["AutoMLJobName"] for job in listed], ["price", "Buys"])

session = PipelineSession()
more = {"mode": "ENSEMBLING", "max_candidates": 1, "sagemaker_session": session}
search = AutoML(target_attribute_name="buys", **more, **COMMON).fit([AutoMLInput(TRAIN, "buys")])
search = AutoMLStep("Search", search)
model = search.get_best_auto_ml_model(ROLE, session)
create = ModelStep("Create", model.create(instance_type="ml.m5.large"))
places = {"output_path": "s3://mine/answers", "sagemaker_session": session}
transformer = Transformer(create.properties.ModelName, 1, "ml.m5.large", **places)
score = TransformStep("Score", transformer.transform("s3://mine/ask.csv", content_type="text/csv"))
path = search.properties.BestCandidateProperties.ModelInsightsJsonReportPath
metrics = ModelMetrics(MetricsSource("application/json", path))
types = ["text/csv"]
register = model.register(types, types, model_package_group_name="buyers", model_metrics=metrics)
steps = [search, create, score, ModelStep("Register", register)]
pipeline = Pipeline("automl", steps=steps, sagemaker_session=session)
pipeline.upsert(ROLE)
execution = pipeline.start()
while (state := execution.describe())["PipelineExecutionStatus"] == "Executing":
    time.sleep(0.2)
same((state["PipelineExecutionStatus"], state.get("FailureReason")), ("Succeeded", None))
same(get("answers/ask.csv.out"), b" yes\n no\n")
found = {
    kind: it["Arn"] for step in execution.list_steps() for kind, it in step["Metadata"].items()
}
same(end(found["AutoMLJob"].rpartition("/")[2])["AutoMLJobArn"], found["AutoMLJob"])
package = sagemaker.describe_model_package(ModelPackageName=found["RegisterModel"])
quality = read(package["ModelMetrics"]["ModelQuality"]["Statistics"]["S3Uri"])
assert quality["binary_classification_metrics"]["auc"]["value"] > 0.9, quality
