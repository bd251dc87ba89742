"""Trains and serves a scikit-learn model with boto3 alone:

    cluster up &
    eval "$(cluster env)"
    python boto.py
"""

import io
import json
import pathlib
import tarfile
import time

import boto3

iris = pathlib.Path(__file__).parents[1] / "sklearn"
name = f"iris-{int(time.time() * 1000)}"
s3, sagemaker = boto3.client("s3"), boto3.client("sagemaker")
s3.create_bucket(Bucket="cohort")
s3.upload_file(str(iris / "iris.csv"), "cohort", "iris/iris.csv")
source = io.BytesIO()
with tarfile.open(fileobj=source, mode="w:gz") as archive:
    archive.add(iris / "train.py", "train.py")
s3.put_object(Bucket="cohort", Key=f"{name}/source.tar.gz", Body=source.getvalue())

data = {"S3DataSource": {"S3DataType": "S3Prefix", "S3Uri": "s3://cohort/iris/"}}
image = "683313688378.dkr.ecr.us-east-1.amazonaws.com/sagemaker-scikit-learn:1.2-1-cpu-py3"
sagemaker.create_training_job(
    TrainingJobName=name,
    AlgorithmSpecification={
        "TrainingImage": image,
        "TrainingInputMode": "File",
        "MetricDefinitions": [{"Name": "accuracy", "Regex": "accuracy: ([0-9.]+)"}],
    },
    HyperParameters={
        "max-depth": "3",
        "sagemaker_program": json.dumps("train.py"),
        "sagemaker_submit_directory": json.dumps(f"s3://cohort/{name}/source.tar.gz"),
    },
    InputDataConfig=[{"ChannelName": "train", "DataSource": data}],
    OutputDataConfig={"S3OutputPath": "s3://cohort/models"},
    ResourceConfig={"InstanceType": "ml.m5.large", "InstanceCount": 1, "VolumeSizeInGB": 10},
    RoleArn="arn:aws:iam::000000000000:role/cohort",
    StoppingCondition={"MaxRuntimeInSeconds": 3600},
)
sagemaker.get_waiter("training_job_completed_or_stopped").wait(TrainingJobName=name)
job = sagemaker.describe_training_job(TrainingJobName=name)
print("accuracy", job["FinalMetricDataList"][0]["Value"])
bucket, key = job["ModelArtifacts"]["S3ModelArtifacts"].removeprefix("s3://").split("/", 1)
with tarfile.open(fileobj=io.BytesIO(s3.get_object(Bucket=bucket, Key=key)["Body"].read())) as archive:
    print("model", archive.getnames())

# An endpoint, which is then updated to answer with CSV.
runtime = boto3.client("sagemaker-runtime")
for version, environment in [("1", {}), ("2", {"SAGEMAKER_DEFAULT_INVOCATIONS_ACCEPT": "text/csv"})]:
    sagemaker.create_model(
        ModelName=f"{name}-{version}",
        ExecutionRoleArn="arn:aws:iam::000000000000:role/cohort",
        PrimaryContainer={
            "Image": image,
            "ModelDataUrl": job["ModelArtifacts"]["S3ModelArtifacts"],
            "Environment": environment,
        },
    )
    variant = {"VariantName": "all", "ModelName": f"{name}-{version}", "InitialInstanceCount": 1}
    sagemaker.create_endpoint_config(
        EndpointConfigName=f"{name}-{version}",
        ProductionVariants=[{**variant, "InstanceType": "ml.m5.large"}],
    )
    deploy = sagemaker.create_endpoint if version == "1" else sagemaker.update_endpoint
    deploy(EndpointName=name, EndpointConfigName=f"{name}-{version}")
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName=name)
    answer = runtime.invoke_endpoint(EndpointName=name, ContentType="text/csv", Body="5.1,3.5,1.4,0.2")
    print("prediction", answer["Body"].read().decode().strip())

sagemaker.delete_endpoint(EndpointName=name)
for version in ("1", "2"):
    sagemaker.delete_endpoint_config(EndpointConfigName=f"{name}-{version}")
    sagemaker.delete_model(ModelName=f"{name}-{version}")
