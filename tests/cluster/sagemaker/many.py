"""Tests multi-model endpoints.

Arguments: the `cluster` binary, the compiled many.c, and the cluster folder.
"""

import contextlib
import json
import os
import shutil
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import boto3
from botocore.config import Config
from support import SKLEARN, cluster, pack, put, refused, s3, sagemaker, same, write_image

runtime = boto3.client("sagemaker-runtime", config=Config(retries={"total_max_attempts": 1}))
FOLDER = Path(sys.argv[-1]).parent
# A test model consists of a name and the number of MiB to allocate. A load or a request can block until a file
# exists.
INFERENCE_SCRIPT = b"""
import os, pathlib, time
def wait(gate):
    pathlib.Path(gate + "-reached").touch()
    while not os.path.exists(gate):
        time.sleep(0.01)
def model_fn(folder):
    name, size, *gate = pathlib.Path(folder, "data").read_text().split()
    [wait(one) for one in gate]
    held = [b"x" * (1 << 20) for _ in range(int(size))]
    return name, held, os.environ.setdefault("FIRST", name)
def transform_fn(model, body, kind, accept):
    if body == "die":
        os.abort()
    if body.startswith("/"):
        wait(body)
    return f"{model[0]} {model[2]} {os.getpid()}", "text/plain"
"""


def invoke(model, body="1", endpoint="many"):
    request = {"EndpointName": endpoint, "ContentType": "text/csv", "Body": body}
    while True:
        with contextlib.suppress(runtime.exceptions.ModelNotReadyException):
            return runtime.invoke_endpoint(TargetModel=model, **request)["Body"].read().decode()


def serving_process(name, body="1"):
    """Invokes a model, checks the response, and returns the /proc path of the process that served it."""
    model_name, first_loaded, pid = invoke(f"{name}.tar.gz", body).split()
    same((model_name, first_loaded), (name, name))
    return Path("/proc", pid)


def upload_model(name, size=0, gate=""):
    put(f"models/{name}.tar.gz", pack({"./data": f"{name} {size} {gate}".encode()}, "w:gz"))


def eventually(condition):
    for _ in range(1200):
        if result := condition():
            return result
        time.sleep(0.05)
    raise AssertionError("it has not happened")


def create(name, image, **variables):
    container = {"Image": image, "Mode": "MultiModel", "ModelDataUrl": "s3://mine/models/"}
    sagemaker.create_model(ModelName=name, Containers=[container | {"Environment": variables}])


container = {"Image": SKLEARN, "Mode": "MultiModel"}
refused("expected s3://BUCKET", sagemaker.create_model, ModelName="bad", Containers=[container])
put("code.tar.gz", pack({"serve.py": INFERENCE_SCRIPT}, "w:gz"))
code = {"SAGEMAKER_PROGRAM": "serve.py", "SAGEMAKER_SUBMIT_DIRECTORY": "s3://mine/code.tar.gz"}
# This image needs no packages, so nothing is installed.
create("many", "x/image-classification:1", COHORT_MODEL_WAIT_SECONDS="1", **code)
# Deploy while the S3 prefix is still empty.
cluster("deploy", "many", "--model-memory", "192MiB", "--model-disk", "1MiB")
pool = ThreadPoolExecutor(8)

# Concurrent requests share one load, which continues after the first request has timed out.
gate = FOLDER / "load"
upload_model("slow", gate=gate)
request = {"EndpointName": "many", "TargetModel": "slow.tar.gz", "Body": "1"}
refused("(ModelNotReadyException)", runtime.invoke_endpoint, **request)
pending_requests = [pool.submit(serving_process, "slow") for _ in range(7)]
upload_model("quick")
quick_process = serving_process("quick")
gate.touch()
same(len({future.result() for future in pending_requests} | {serving_process("slow")}), 1)

refused("(ValidationError)", runtime.invoke_endpoint, EndpointName="many", Body="1")
refused("Failed to download model data(bucket: mine, key: models/no)", invoke, "no")
refused("Invalid target model `../code.tar.gz`", invoke, "../code.tar.gz")
put("models/torn.tar.gz", pack({"data": os.urandom(9999)}, "w:gz")[:999])
refused("Failed to extract model data archive `torn.tar.gz`", invoke, "torn.tar.gz")
put("models/bomb.tgz", pack({"data": bytes(2 << 20)}, "w:gz"))
refused("raise --model-disk", invoke, "bomb.tgz")
put("models/empty.tar", pack({"other": b""}))
refused("cannot load model `empty.tar`: FileNotFoundError", invoke, "empty.tar")

# A crash affects only one model, which is reloaded on its next request.
slow_process = serving_process("slow")
refused("its process was terminated (SIGABRT)", serving_process, "quick", "die")
assert serving_process("quick") != quick_process and serving_process("slow") == slow_process

# Only two of these models fit. The busy one stays although it is the oldest, and the idle one is evicted.
for name in "abc":
    upload_model(name, 60)
gate = FOLDER / "answer"
process_a = serving_process("a")
held_request = pool.submit(serving_process, "a", str(gate))
eventually(Path(f"{gate}-reached").exists)
process_b = serving_process("b")
process_c = serving_process("c")
eventually(lambda: not process_b.exists())
gate.touch()
same((held_request.result(), serving_process("c")), (process_a, process_c))

upload_model("huge", 200)
refused("server error (507)", invoke, "huge.tar.gz")
refused("raise --model-memory", invoke, "huge.tar.gz")

# A model that is replaced or deleted in S3 stops being served.
serving_process("quick")
put("models/quick.tar.gz", pack({"data": b"new 0"}, "w:gz"))
eventually(lambda: invoke("/quick.tar.gz").startswith("new new"))
s3.delete_object(Bucket="mine", Key="models/slow.tar.gz")
refused("Failed to download model data", eventually, lambda: not invoke("slow.tar.gz"))

dimensions = {"EndpointName": "many", "VariantName": "AllTraffic"}
request = {"Namespace": "AWS/SageMaker", "MetricName": "ModelCacheHit", "Period": 86400}
request["Dimensions"] = [{"Name": name, "Value": value} for name, value in dimensions.items()]
request |= {"StartTime": time.time() - 3600, "EndTime": time.time() + 60, "Statistics": ["Average"]}
cloudwatch = boto3.client("cloudwatch")
points = eventually(lambda: cloudwatch.get_metric_statistics(**request)["Datapoints"])
assert 0 <= points[0]["Average"] < 1, points
sagemaker.delete_endpoint(EndpointName="many")

# A custom container that implements the /models API. It responds with the model's text and its load count.
files = {"bin/serve": Path(sys.argv[2]).read_bytes()}
create("own", write_image(FOLDER / "own", files, Entrypoint=["/bin/serve"]))
variant = {"VariantName": "v", "ModelName": "own", "InstanceType": "ml.m5.large"}
variants = [variant | {"InitialInstanceCount": 1}]
sagemaker.create_endpoint_config(EndpointConfigName="own", ProductionVariants=variants)
sagemaker.create_endpoint(EndpointName="own", EndpointConfigName="own")
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="own")

for name in ("x", "y", "known", "huge"):
    put(f"models/own/{name}/data", name)
responses = [invoke(f"own/{name}", "1", "own") for name in ("x", "y", "x", "known", "x", "y")]
same(responses, ["x 1", "y 2", "x 2", "known 3", "x 3", "y 4"])
refused("client error (404)", invoke, "own/y", "404", "own")
same([invoke("own/y", body, "own") for body in ("1", "forget", "1")], ["y 4", "", "y 5"])
refused("has no other model loaded, but returned 507", invoke, "own/huge", "1", "own")
same(invoke("own/x", "1", "own"), "x 6")
put("models/own/dot.tar.gz", pack({".": b"dot"}, "w:gz"))
same(invoke("own/dot.tar.gz", "1", "own"), "dot 7")
sagemaker.delete_endpoint(EndpointName="own")

# Deploy a local folder with the CLI: two models whose modules share a name, and a built-in model.
models = FOLDER / "shops"
for name in ("north", "south"):
    (models / name).mkdir(parents=True)
    (models / name / "numpy.py").write_text(f"NAME = '{name}'")
    (models / name / "inference.py").write_text(
        "import numpy\ndef model_fn(folder): pass\ndef transform_fn(*_): return {numpy.NAME: 1}"
    )
shutil.copytree(next(FOLDER.glob("c/**/model.safetensors")).parent, models / "text")

cluster("deploy", str(FOLDER / "none"), "--many", fails_with="is not a folder")
cluster("deploy", "small", "--model-memory", "1GiB", fails_with="is a single model")
cluster("deploy", str(models), "--many", "--replicas", "2")
same(len(cluster("deploy", f"{models}/", "--many")), 1)
same([model["version"] for model in cluster("models") if model["name"] == "shops"], [1])

predict_args = ["predict", "shops", "--text", "a", "--seed", "1", "--max-tokens", "5"]
for name in ("north", "south", "north"):
    same(cluster(*predict_args, "--target-model", name), [{name: 1}])
same(
    cluster(*predict_args, "--target-model", "text"), cluster("predict", "small", *predict_args[2:])
)
cluster(*predict_args, fails_with="--target-model")
cluster(*predict_args, "--target-model", "west", fails_with="there is no model `west`")

request = {"EndpointName": "shops", "TargetModel": "south", "Body": json.dumps(1)}
eventually(lambda: len(cluster("endpoints")[-1]["status"]["replicas"]) == 2)
response_headers = [
    runtime.invoke_endpoint(**request)["ResponseMetadata"]["HTTPHeaders"] for _ in range(6)
]
same(len({headers["x-cohort-replica"] for headers in response_headers}), 1)
