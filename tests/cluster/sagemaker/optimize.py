"""`cluster optimize` and compilation jobs. All models of programs use the packages of one image."""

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
TRAIN = """
import joblib, numpy
from sklearn import datasets, ensemble, pipeline, preprocessing
rows, labels = datasets.make_classification(400, 4, flip_y=0.3, random_state=0)
# Ten trees often have a tie.
forest = ensemble.RandomForestClassifier(10, random_state=0)
model = pipeline.make_pipeline(preprocessing.StandardScaler(), forest)
joblib.dump(model.fit(rows[:300], labels[:300]), "/opt/ml/model/model.joblib")
"""
SCRIPT = b"""
import json
def predict_fn(rows, model): return model.predict(rows), model.predict_proba(rows)
def output_fn(found, accept):
    return json.dumps({"label": found[0].tolist(), "percent": (100 * found[1]).round().tolist()})
"""
# Its answers depend on more than the model.
MOODY = b"""
import itertools
calls = itertools.count()
def predict_fn(rows, model): return model.predict(rows) + next(calls)
"""
ROWS = [[(row * prime) % 41 / 10 - 2 for prime in (3, 7, 11, 13)] for row in range(40)]
LINES = [",".join(map(str, row)) for row in ROWS]
pathlib.Path("rows.csv").write_text("a,b,c,d,y\n" + "".join(f"{line},1\n" for line in LINES))
put("rows.csv", "\n".join(LINES))
put("train.py", TRAIN)
code = [channel("code", "train.py")]
start("train", script="python /opt/ml/input/data/code/train.py", InputDataConfig=code)
ARCHIVE = end("train")["ModelArtifacts"]["S3ModelArtifacts"]


def create(name, script=None, archive=ARCHIVE, image=SKLEARN):
    container = {"Image": image, "ModelDataUrl": archive}
    if script:
        put(f"{name}.tar.gz", pack({"inference.py": script}, "w:gz"))
        container["Environment"] = {"SAGEMAKER_SUBMIT_DIRECTORY": f"s3://mine/{name}.tar.gz"}
    sagemaker.create_model(ModelName=name, PrimaryContainer=container)


def answers(model, bodies, is_optimized):
    """Of an endpoint, also to requests that it refuses."""
    name, found = model.replace(":", "-"), []
    cluster("deploy", model, "--name", name)
    for body in bodies:
        try:
            answer = runtime.invoke_endpoint(EndpointName=name, Body=body, ContentType="text/csv")
            found.append((answer["ContentType"], answer["Body"].read().decode()))
        except runtime.exceptions.ModelError as error:
            found.append(error.response["OriginalStatusCode"])
    same("with ONNX Runtime" in json.dumps(cluster("logs", name)), is_optimized)
    cluster("stop", name)
    return found


# A step of a pipeline makes a version that answers as its original, with the user's functions.
create("forest", SCRIPT)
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
bodies = [*LINES[:10], "\n".join(LINES), "1,2", "1,2,3,", "1,2,3,inf"]
same(answers("forest:2", bodies, True), answers("forest:1", bodies, False))

# Nothing is registered of a model whose answers change.
create("moody", MOODY)
data = ["--data", "s3://mine/rows.csv"]
cluster("optimize", "moody", *data, fails_with="not as right: only 0 of 40 answers are the same")
cluster("get", "model", "moody:2", fails_with="moody")
cluster("optimize", "forest", *data, fails_with="optimised already: name `forest:1`")

# A compilation job.
job = {
    "CompilationJobName": "Neo",
    "RoleArn": ROLE,
    "InputConfig": {"S3Uri": ARCHIVE, "Framework": "SKLEARN", "DataInputConfig": '{"x": [1, 4]}'},
    "OutputConfig": {"S3OutputLocation": "s3://mine/compiled", "TargetDevice": "ml_c5"},
    "StoppingCondition": {"MaxRuntimeInSeconds": 600},
}
for words, part, change in [
    ("expected KERAS", "InputConfig", {"Framework": "MXNET"}),
    ("expected shapes", "InputConfig", {"DataInputConfig": "[1, 4]"}),
    ("Could not find model data", "InputConfig", {"S3Uri": "s3://mine/missing"}),
    ("ml_inf1 is not available", "OutputConfig", {"TargetDevice": "ml_inf1"}),
    ("unknown field `mcpu`", "OutputConfig", {"CompilerOptions": '{"mcpu": "x"}'}),
]:
    refused(words, sagemaker.create_compilation_job, **job | {part: job[part] | change})
sagemaker.create_compilation_job(**job)
refused("ResourceInUse", sagemaker.create_compilation_job, **job)
cluster("follow", "neo")
found = sagemaker.describe_compilation_job(CompilationJobName="Neo")
compiled = found["ModelArtifacts"]["S3ModelArtifacts"]
same(compiled, "s3://mine/compiled/model-ml_c5.tar.gz")
listed = sagemaker.list_compilation_jobs(StatusEquals="COMPLETED")["CompilationJobSummaries"]
same([one["CompilationJobName"] for one in listed], ["Neo"])
same(sagemaker.list_training_jobs(NameContains="neo")["TrainingJobSummaries"], [])
sagemaker.delete_compilation_job(CompilationJobName="Neo")
assert get("compiled/model-ml_c5.tar.gz")
create("compiled", SCRIPT, compiled, found["InferenceImage"])
same(answers("compiled", LINES[:3], True), answers("forest:1", LINES[:3], False))
sagemaker.create_compilation_job(**job | {"CompilationJobName": "stopped"})
sagemaker.stop_compilation_job(CompilationJobName="stopped")
cluster("follow", "stopped", fails_with="stopped")

# A built-in model keeps its requests and answers.
cluster("example", "digits")
cluster("submit", "digits/job.toml", "--follow", "--set", "stop.max_steps=4")
images = [",".join(str((row * at) % 17) for at in range(64)) for row in range(20)]
pathlib.Path("images.csv").write_text("\n".join(images))
cluster("optimize", "digits", "--data", "images.csv", "--speedup", "0")
cluster("deploy", "digits:2", "--name", "fast")
old, new = (
    cluster("predict", it, "--input", "digits/sample.json")[0] for it in ("digits:1", "fast")
)
same((list(new), new["label"]), (list(old), old["label"]))
assert abs(new["probability"] - old["probability"]) < 1e-4, (old, new)
