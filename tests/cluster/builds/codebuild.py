"""`sm-docker build` in the current folder makes an image, which serves."""

import subprocess
import sys
from pathlib import Path

import boto3

boto3.client("s3").create_bucket(Bucket="builds")
program = [
    Path(sys.executable).with_name("sm-docker"),
    "build",
    ".",
    "--role",
    "any",
    "--bucket",
    "builds",
]
subprocess.run([*program, "--repository", "served:1", "--build-arg", "WORD=three"], check=True)

sagemaker = boto3.client("sagemaker")
image = {"Image": "000000000000.dkr.ecr.us-east-1.amazonaws.com/served:1"}
sagemaker.create_model(
    ModelName="m", PrimaryContainer=image, ExecutionRoleArn="arn:aws:iam::000000000000:role/any"
)
variant = {
    "VariantName": "v",
    "ModelName": "m",
    "InitialInstanceCount": 1,
    "InstanceType": "ml.m5.large",
}
sagemaker.create_endpoint_config(EndpointConfigName="c", ProductionVariants=[variant])
sagemaker.create_endpoint(EndpointName="e", EndpointConfigName="c")
sagemaker.get_waiter("endpoint_in_service").wait(
    EndpointName="e", WaiterConfig={"Delay": 1, "MaxAttempts": 60}
)
assert (
    boto3.client("sagemaker-runtime").invoke_endpoint(EndpointName="e", Body=b"x")["Body"].read()
    == b"POST"
)
