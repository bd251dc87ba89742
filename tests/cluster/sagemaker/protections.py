"""Tests that, by default, a cluster refuses the protections that it cannot give."""

import json

import boto3
from support import ROLE, SKLEARN, end, instances, refused, sagemaker, same, start

VPC = {"Subnets": ["subnet-1"], "SecurityGroupIds": ["sg-1"]}
KEYED_OUTPUT = {"S3OutputPath": "s3://mine/out", "KmsKeyId": "alias/mine"}

refused("`VpcConfig`", start, "fenced", script="true", VpcConfig=VPC)
refused("`OutputDataConfig.KmsKeyId`", start, "keyed", script="true", OutputDataConfig=KEYED_OUTPUT)
same(sagemaker.list_training_jobs()["TrainingJobSummaries"], [])

# Members that are not protections, and protections that are turned off, are still accepted.
resources = instances(1) | {"KeepAlivePeriodInSeconds": 60, "VolumeKmsKeyId": ""}
start("plain", script="true", ResourceConfig=resources, EnableInterContainerTrafficEncryption=False)
same(end("plain")["TrainingJobStatus"], "Completed")

arguments = {
    "AlgorithmSpecification": {"TrainingImage": SKLEARN, "TrainingInputMode": "File"},
    "OutputDataConfig": KEYED_OUTPUT,
    "ResourceConfig": instances(1),
    "RoleArn": ROLE,
}
steps = [{"Name": "Fit", "Type": "Training", "Arguments": arguments}]
refused(
    "Steps[Fit].OutputDataConfig.KmsKeyId",
    sagemaker.create_pipeline,
    PipelineName="flow",
    PipelineDefinition=json.dumps({"Version": "2020-12-01", "Steps": steps}),
    RoleArn=ROLE,
)

# A catalogue model cannot be isolated, because it downloads its weights.
archive = "s3://jumpstart-cache-prod-us-east-1/built-in/hub/text-generation/a/b/model.tar.gz"
refused(
    "`EnableNetworkIsolation`",
    sagemaker.create_model,
    ModelName="hub",
    PrimaryContainer={"Image": SKLEARN, "ModelDataUrl": archive},
    EnableNetworkIsolation=True,
)

# The other services answer in their own protocols.
refused(
    "`DataProtectionPolicy`", boto3.client("sns").create_topic, Name="t", DataProtectionPolicy="{}"
)
refused(
    "encryptionConfiguration",
    boto3.client("ecr").create_repository,
    repositoryName="images",
    encryptionConfiguration={"encryptionType": "KMS"},
)
