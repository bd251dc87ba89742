"""Tests the built-in XGBoost from hyperparameters to predictions, and user scripts in its image."""

import io
import json
import random
import re
import tarfile
from pathlib import Path

import boto3
from botocore.exceptions import WaiterError
from support import ROLE, channel, end, get, instances, pack, put, refused, sagemaker, same, start

IMAGE = "x/sagemaker-xgboost:1.7-1"
# The URI that `image_uris.retrieve` returns for the version "latest".
LEGACY_IMAGE = "811284229777.dkr.ecr.us-east-1.amazonaws.com/xgboost:1"
runtime = boto3.client("sagemaker-runtime")
logs = boto3.client("logs")

random.seed(1)
for name in ("train", "validation"):
    rows = [(random.random(), random.random()) for _ in range(150)]
    put(name, "".join(f"{int(a + random.gauss(0, 0.3) > 0.5)}\t{a}\t{b}\n" for a, b in rows))
CHANNELS = [channel("train", "train", ContentType="csv"), channel("validation", "validation")]


def read_artifacts(name, archive="model"):
    with tarfile.open(fileobj=io.BytesIO(get(f"out/{name}/output/{archive}.tar.gz"))) as tar:
        return {member.name: tar.extractfile(member).read() for member in tar if member.isfile()}


def deploy(name, content, image=IMAGE, **variables):
    put(name, pack(content, "w:gz"))
    container = {"Image": image, "ModelDataUrl": f"s3://mine/{name}", "Environment": variables}
    sagemaker.create_model(ModelName=name, PrimaryContainer=container, ExecutionRoleArn=ROLE)
    variant = {"VariantName": "v", "ModelName": name, "InitialInstanceCount": 1}
    variants = [variant | {"InstanceType": "ml.m5.large"}]
    sagemaker.create_endpoint_config(EndpointConfigName=name, ProductionVariants=variants)
    sagemaker.create_endpoint(EndpointName=name, EndpointConfigName=name)
    sagemaker.get_waiter("endpoint_in_service").wait(EndpointName=name)

    def invoke(body, kind="text/csv", **options):
        response = runtime.invoke_endpoint(
            EndpointName=name, Body=body, ContentType=kind, **options
        )
        return response["Body"].read().decode()

    return invoke


hyperparameters = {"objective": "binary:logistic", "num_round": "50", "early_stopping_rounds": "5"}
for name, options in {"best": {}, "folds": {"_kfold": "3"}, "typo": {"max_dept": "2"}}.items():
    start(name, 1, IMAGE, HyperParameters=hyperparameters | options, InputDataConfig=CHANNELS)
legacy_hyperparameters = {
    "objective": "reg:linear",
    "silent": "0",
    "num_round": "3",
    "rate_drop": "0.3",
}
start("old", 1, LEGACY_IMAGE, HyperParameters=legacy_hyperparameters, InputDataConfig=CHANNELS)

try:
    raise SystemExit(f"accepted: {end('typo')}")
except AssertionError as error:
    assert "max_dept (did you mean max_depth?)" in str(error), error

end("best")
events = logs.filter_log_events(
    logGroupName="/aws/sagemaker/TrainingJobs", logStreamNamePrefix="best"
)
text = "\n".join(event["message"] for event in events["events"])
losses = [float(loss) for loss in re.findall(r"validation-logloss:(\S+)", text)]
booster = read_artifacts("best")["xgboost-model"]
trees = json.loads(booster)["learner"]["gradient_booster"]["model"]["trees"]
same((len(trees), len(losses)), (losses.index(min(losses)) + 1, len(trees) + 5))

end("folds")
same(sorted(read_artifacts("folds")), [f"xgboost-model-{fold}" for fold in range(3)])
same(len(read_artifacts("folds", "output")["predictions.csv"].splitlines()), 300)

end("old")
EVALUATE_SCRIPT = """
import os, pickle, tarfile
tarfile.open("/opt/ml/processing/model/model.tar.gz").extractall(path="%s")
assert os.getcwd() == "%s", os.getcwd()
assert pickle.load(open("xgboost-model", "rb")).num_boosted_rounds() == 3
"""
EXTRACT_AND_WORKING_DIRS = {"parent": ("..", "/"), "here": (".", "/opt/ml/code")}
for name, dirs in EXTRACT_AND_WORKING_DIRS.items():
    put(f"{name}/evaluate.py", EVALUATE_SCRIPT % dirs)
    inputs = []
    for input_name, key in {
        "code": f"{name}/evaluate.py",
        "model": "out/old/output/model.tar.gz",
    }.items():
        source = {"S3Uri": f"s3://mine/{key}", "LocalPath": f"/opt/ml/processing/{input_name}"}
        inputs.append({"InputName": input_name, "S3Input": source | {"S3DataType": "S3Prefix"}})
    command = ["python3", "/opt/ml/processing/code/evaluate.py"]
    sagemaker.create_processing_job(
        ProcessingJobName=name,
        AppSpecification={"ImageUri": LEGACY_IMAGE, "ContainerEntrypoint": command},
        ProcessingInputs=inputs,
        ProcessingResources={"ClusterConfig": instances(1)},
        RoleArn=ROLE,
    )

for name in EXTRACT_AND_WORKING_DIRS:
    sagemaker.get_waiter("processing_job_completed_or_stopped").wait(ProcessingJobName=name)
assert not Path("/xgboost-model").exists()

# This pickle and these predictions come from XGBoost 0.90, which stores `base_score` (here 0.3) differently.
pickled_model = Path(__file__).with_name("xgboost-0.90.pkl").read_bytes()
response = deploy("pickled", {"xgboost-model": pickled_model}, LEGACY_IMAGE)("0.1,0.2\n0.9,0.8")
same([round(float(score), 5) for score in response.split(",")], [0.24325, 0.58577])
sagemaker.delete_endpoint(EndpointName="pickled")

pickled_model = Path(__file__).with_name("xgboost-0.90-classifier.pkl").read_bytes()
same(deploy("labels", {"xgboost-model": pickled_model}, LEGACY_IMAGE)("0.1,0.2\n0.9,0.8"), "3,7")
sagemaker.delete_endpoint(EndpointName="labels")

# The SDK sets SAGEMAKER_PROGRAM to an empty string if there is no script.
invoke = deploy("ensemble", read_artifacts("folds"), SAGEMAKER_PROGRAM="")
body = "0.05,0.5\n0.95,\n"
low, high = scores = [float(line) for line in invoke(body).splitlines()]
assert low < 0.5 < high, scores
rows = [{"score": score} for score in scores]
same(json.loads(invoke(body, Accept="application/json")), {"predictions": rows})
lines = invoke("0:0.05 1:0.5\n1 0:0.95", "text/libsvm", Accept="application/jsonlines")
same([json.loads(line) for line in lines.splitlines()], rows)
refused("expected 2 columns", invoke, "0.5")
sagemaker.delete_endpoint(EndpointName="ensemble")

script = b"""
def predict_fn(data, model):
    return [type(data).__name__, 2**53 + 1, True, model.predict(data) > 0.5]
"""
nested_files = {
    "export/booster.bin": booster,
    "export/code/inference.py": script,
    "._export": b"\0\5",
}
same(deploy("script", nested_files)(body), '["DMatrix", 9007199254740993, true, [false, true]]')

try:
    deploy("missing", {"xgboost-model": booster}, SAGEMAKER_PROGRAM="serve.py")
    raise SystemExit("an endpoint has started without its script")
except WaiterError as error:
    assert "is set to serve.py" in error.last_response["FailureReason"], error.last_response
