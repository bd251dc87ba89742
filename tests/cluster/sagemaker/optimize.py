"""Tests `cluster optimize` and compilation jobs. All script-based models share one image's packages."""

import json
import os
import pathlib
import sys

import boto3
from support import (
    ROLE,
    SKLEARN,
    channel,
    cluster,
    end,
    get,
    pack,
    put,
    refused,
    sagemaker,
    same,
    start,
)

os.chdir(pathlib.Path(sys.argv[-1]).parent)
runtime = boto3.client("sagemaker-runtime")
TRAINING_SCRIPT = """
import joblib, numpy
from sklearn import datasets, ensemble, pipeline, preprocessing
rows, labels = datasets.make_classification(400, 4, flip_y=0.3, random_state=0)
# Ten trees often have a tie.
forest = ensemble.RandomForestClassifier(10, random_state=0)
model = pipeline.make_pipeline(preprocessing.StandardScaler(), forest)
joblib.dump(model.fit(rows[:300], labels[:300]), "/opt/ml/model/model.joblib")
"""
INFERENCE_SCRIPT = b"""
import json
def predict_fn(rows, model): return model.predict(rows), model.predict_proba(rows)
def output_fn(found, accept):
    return json.dumps({"label": found[0].tolist(), "percent": (100 * found[1]).round().tolist()})
"""
# The predictions change with every call, so an optimised model can never match them.
STATEFUL_SCRIPT = b"""
import itertools
calls = itertools.count()
def predict_fn(rows, model): return model.predict(rows) + next(calls)
"""
ROWS = [[(row * prime) % 41 / 10 - 2 for prime in (3, 7, 11, 13)] for row in range(40)]
CSV_LINES = [",".join(map(str, row)) for row in ROWS]

pathlib.Path("rows.csv").write_text("a,b,c,d,y\n" + "".join(f"{line},1\n" for line in CSV_LINES))
put("rows.csv", "\n".join(CSV_LINES))
put("train.py", TRAINING_SCRIPT)
code = [channel("code", "train.py")]
start("train", script="python /opt/ml/input/data/code/train.py", InputDataConfig=code)
MODEL_ARCHIVE_URI = end("train")["ModelArtifacts"]["S3ModelArtifacts"]


def create(name, script=None, archive=MODEL_ARCHIVE_URI, image=SKLEARN):
    container = {"Image": image, "ModelDataUrl": archive}
    if script:
        put(f"{name}.tar.gz", pack({"inference.py": script}, "w:gz"))
        container["Environment"] = {"SAGEMAKER_SUBMIT_DIRECTORY": f"s3://mine/{name}.tar.gz"}
    sagemaker.create_model(ModelName=name, PrimaryContainer=container)


def collect_responses(model, bodies, is_optimized):
    """Deploys the model and returns its response to each body, or the status code if rejected."""
    name = model.replace(":", "-")
    responses = []
    cluster("deploy", model, "--name", name)
    for body in bodies:
        try:
            response = runtime.invoke_endpoint(EndpointName=name, Body=body, ContentType="text/csv")
            responses.append((response["ContentType"], response["Body"].read().decode()))
        except runtime.exceptions.ModelError as error:
            responses.append(error.response["OriginalStatusCode"])

    same("with ONNX Runtime" in json.dumps(cluster("logs", name)), is_optimized)
    cluster("stop", name)
    return responses


# A pipeline step creates an optimised version that keeps the user's handlers and matches the original's responses.
create("forest", INFERENCE_SCRIPT)
pathlib.Path("faster").mkdir()
pathlib.Path("faster/pipeline.toml").write_text("""
[steps.onnx]
optimize = { model = "forest:1", data = "../rows.csv", label = "y", speedup = 0 }
[steps.publish]
register = { model = "{steps.onnx.model}", group = "best" }
""")
cluster("pipeline", "run", "faster/pipeline.toml")

[version] = cluster("get", "model", "forest:2")
same(version["spec"]["about"]["metadata"]["optimized_from"], "forest:1")
metrics = version["spec"]["files"]["fact"]["metrics"]
same((metrics["rows"], metrics["agreement"]), (40, 1))
same(metrics["accuracy"], metrics["original_accuracy"])
same(cluster("get", "model", "best:1")[0]["spec"]["from"], "forest:2")
lineage = json.dumps(cluster("lineage", "forest:2"))
assert "forest:1" in lineage and "rows.csv" in lineage, lineage

bodies = [*CSV_LINES[:10], "\n".join(CSV_LINES), "1,2", "1,2,3,", "1,2,3,inf"]
same(collect_responses("forest:2", bodies, True), collect_responses("forest:1", bodies, False))

# No version is registered if optimisation changes the predictions.
create("moody", STATEFUL_SCRIPT)
data = ["--data", "s3://mine/rows.csv"]
cluster(
    "optimize", "moody", *data, fails_with="not as accurate: only 0 of 40 responses are identical"
)
cluster("get", "model", "moody:2", fails_with="moody")
cluster("optimize", "forest", *data, fails_with="already optimised: use `forest:1`")

# SageMaker's compilation job API.
job_request = {
    "CompilationJobName": "Neo",
    "RoleArn": ROLE,
    "InputConfig": {
        "S3Uri": MODEL_ARCHIVE_URI,
        "Framework": "SKLEARN",
        "DataInputConfig": '{"x": [1, 4]}',
    },
    "OutputConfig": {"S3OutputLocation": "s3://mine/compiled", "TargetDevice": "ml_c5"},
    "StoppingCondition": {"MaxRuntimeInSeconds": 600},
}
for expected_error, section, override in [
    ("expected KERAS", "InputConfig", {"Framework": "MXNET"}),
    ("expected shapes", "InputConfig", {"DataInputConfig": "[1, 4]"}),
    ("Could not find model data", "InputConfig", {"S3Uri": "s3://mine/missing"}),
    ("ml_inf1 is not available", "OutputConfig", {"TargetDevice": "ml_inf1"}),
    ("unknown field `mcpu`", "OutputConfig", {"CompilerOptions": '{"mcpu": "x"}'}),
]:
    refused(
        expected_error,
        sagemaker.create_compilation_job,
        **job_request | {section: job_request[section] | override},
    )

sagemaker.create_compilation_job(**job_request)
refused("ResourceInUse", sagemaker.create_compilation_job, **job_request)
cluster("follow", "neo")
description = sagemaker.describe_compilation_job(CompilationJobName="Neo")
compiled_uri = description["ModelArtifacts"]["S3ModelArtifacts"]
same(compiled_uri, "s3://mine/compiled/model-ml_c5.tar.gz")
summaries = sagemaker.list_compilation_jobs(StatusEquals="COMPLETED")["CompilationJobSummaries"]
same([summary["CompilationJobName"] for summary in summaries], ["Neo"])
same(sagemaker.list_training_jobs(NameContains="neo")["TrainingJobSummaries"], [])

sagemaker.delete_compilation_job(CompilationJobName="Neo")
assert get("compiled/model-ml_c5.tar.gz")
create("compiled", INFERENCE_SCRIPT, compiled_uri, description["InferenceImage"])
same(
    collect_responses("compiled", CSV_LINES[:3], True),
    collect_responses("forest:1", CSV_LINES[:3], False),
)

sagemaker.create_compilation_job(**job_request | {"CompilationJobName": "stopped"})
sagemaker.stop_compilation_job(CompilationJobName="stopped")
cluster("follow", "stopped", fails_with="stopped")

# An optimised built-in model keeps its request and response formats.
cluster("example", "digits")
cluster("submit", "digits/job.toml", "--follow", "--set", "stop.max_steps=4")
images = [",".join(str((row * pixel) % 17) for pixel in range(64)) for row in range(20)]
pathlib.Path("images.csv").write_text("\n".join(images))
cluster("optimize", "digits", "--data", "images.csv", "--speedup", "0")
cluster("deploy", "digits:2", "--name", "fast")
original_prediction, optimized_prediction = (
    cluster("predict", model, "--input", "digits/sample.json")[0] for model in ("digits:1", "fast")
)
same(
    (list(optimized_prediction), optimized_prediction["label"]),
    (list(original_prediction), original_prediction["label"]),
)
assert abs(optimized_prediction["probability"] - original_prediction["probability"]) < 1e-4, (
    original_prediction,
    optimized_prediction,
)
