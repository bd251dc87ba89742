"""Tests data capture and the Inference Recommender through boto3."""

import json
import time

import boto3
from support import ROLE, SKLEARN, get, put, refused, s3, sagemaker, same, until

put(
    "m/inference.py",
    "def model_fn(_): pass\ndef transform_fn(model, body, kind, accept): return 'a'",
)
put("payload/one.csv", "1,2")
sagemaker.create_model(
    ModelName="m", PrimaryContainer={"Image": SKLEARN, "ModelDataUrl": "s3://mine/m"}
)


def get_recommendations():
    recommendation = sagemaker.describe_model(ModelName="m")["DeploymentRecommendation"]
    entries = recommendation["RealTimeInferenceRecommendations"]
    return recommendation["RecommendationStatus"], [
        (it["InstanceType"], it["Environment"]) for it in entries
    ]


until(lambda: get_recommendations()[0] != "IN_PROGRESS")
same(get_recommendations(), ("COMPLETED", [("ml.m5.large", {})]))

payload = {"SamplePayloadUrl": "s3://mine/payload", "SupportedContentTypes": ["text/csv"]}
container = {"PayloadConfig": payload, "SupportedInstanceTypes": ["ml.c5.large"]}
job = {"JobName": "Size", "JobType": "Default", "RoleArn": ROLE}
create = sagemaker.create_inference_recommendations_job
refused("SamplePayloadUrl", create, InputConfig={"ModelName": "m"}, **job)
limits = {"MaxInvocations": 60}
create(
    InputConfig={"ModelName": "m", "ContainerConfig": container}, StoppingConditions=limits, **job
)

capture = {"InitialSamplingPercentage": 100, "DestinationS3Uri": "s3://mine/seen"}
sagemaker.create_endpoint_config(
    EndpointConfigName="c",
    ProductionVariants=[{"VariantName": "V", "ModelName": "m"}],
    DataCaptureConfig={"CaptureOptions": [{"CaptureMode": "Input"}], **capture},
)
sagemaker.create_endpoint(EndpointName="Web", EndpointConfigName="c")
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="Web")
same(
    sagemaker.describe_endpoint(EndpointName="Web")["DataCaptureConfig"]["CaptureStatus"], "Started"
)

runtime = boto3.client("sagemaker-runtime")
runtime.invoke_endpoint(EndpointName="Web", ContentType="text/csv", Body="7", InferenceId="first")
capture_files = until(
    lambda: s3.list_objects_v2(Bucket="mine", Prefix="seen/Web/V/").get("Contents")
)
captured_event = json.loads(get(capture_files[0]["Key"]))
same(
    (list(captured_event["captureData"]), captured_event["eventMetadata"]["inferenceId"]),
    (["endpointInput"], "first"),
)

while "CompletionTime" not in (
    description := sagemaker.describe_inference_recommendations_job(JobName="Size")
):
    time.sleep(0.2)
[best_recommendation] = description["InferenceRecommendations"]
same(
    (description["Status"], best_recommendation["EndpointConfiguration"]["InstanceType"]),
    ("COMPLETED", "ml.c5.large"),
)
assert best_recommendation["Metrics"]["MaxInvocations"] >= 60

[step] = sagemaker.list_inference_recommendations_job_steps(JobName="Size")["Steps"]
same(step["InferenceBenchmark"]["Metrics"], best_recommendation["Metrics"])
listing = sagemaker.list_inference_recommendations_jobs(
    StatusEquals="COMPLETED", ModelNameEquals="m"
)
same([summary["JobName"] for summary in listing["InferenceRecommendationsJobs"]], ["Size"])
