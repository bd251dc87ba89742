"""`sm-docker build` in the current folder makes an image, which serves."""

import subprocess
import sys
from pathlib import Path

import boto3

boto3.client("s3").create_bucket(Bucket="builds")
program = [Path(sys.executable).with_name("sm-docker"), "build", ".", "--bucket=builds"]
options = ["--role=any", "--repository=served:1", "--build-arg", "WORD=three"]
subprocess.run(program + options, check=True)

sagemaker, role = boto3.client("sagemaker"), "arn:aws:iam::000000000000:role/any"
image = {"Image": "000000000000.dkr.ecr.us-east-1.amazonaws.com/served:1"}
sagemaker.create_model(ModelName="m", PrimaryContainer=image, ExecutionRoleArn=role)
size = {"InitialInstanceCount": 1, "InstanceType": "ml.m5.large"}
variant = {"VariantName": "v", "ModelName": "m", **size}
sagemaker.create_endpoint_config(EndpointConfigName="c", ProductionVariants=[variant])
sagemaker.create_endpoint(EndpointName="e", EndpointConfigName="c")
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="e", WaiterConfig={"Delay": 1})
answer = boto3.client("sagemaker-runtime").invoke_endpoint(EndpointName="e", Body=b"x")
assert answer["Body"].read() == b"POST"
