"""Builds an image from the current folder with `sm-docker build`, and serves it from an endpoint."""

import subprocess
import sys
from pathlib import Path

import boto3

boto3.client("s3").create_bucket(Bucket="builds")
build_command = [Path(sys.executable).with_name("sm-docker"), "build", ".", "--bucket=builds"]
options = ["--role=any", "--repository=served:1", "--build-arg", "WORD=three"]
subprocess.run(build_command + options, check=True)

sagemaker = boto3.client("sagemaker")
role = "arn:aws:iam::000000000000:role/any"
image = {"Image": "000000000000.dkr.ecr.us-east-1.amazonaws.com/served:1"}
sagemaker.create_model(ModelName="m", PrimaryContainer=image, ExecutionRoleArn=role)
instances = {"InitialInstanceCount": 1, "InstanceType": "ml.m5.large"}
variant = {"VariantName": "v", "ModelName": "m", **instances}
sagemaker.create_endpoint_config(EndpointConfigName="c", ProductionVariants=[variant])
sagemaker.create_endpoint(EndpointName="e", EndpointConfigName="c")
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="e", WaiterConfig={"Delay": 1})

response = boto3.client("sagemaker-runtime").invoke_endpoint(EndpointName="e", Body=b"x")
assert response["Body"].read() == b"POST"
