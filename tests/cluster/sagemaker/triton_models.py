"""Tests Triton model repositories: a deployed folder with Triton's client, and AWS's Triton image with boto3."""

import json
import os
import pathlib
import shutil
import subprocess
import sys

import boto3
import numpy
import tritonclient.http as triton
from support import ROLE, cluster, pack, put, refused, sagemaker, same
from tritonclient.utils import np_to_triton_dtype

PYTHON_BACKEND_MODEL = """import triton_python_backend_utils as pb, own
class TritonPythonModel:
    def execute(self, requests):
        return [pb.InferenceResponse([pb.Tensor("y", own.run(pb, it.inputs()))]) for it in requests]"""
NESTED_INFERENCE_CALL = (
    "pb.InferenceRequest(x, ['y'], model_name='count', model_version=1).exec().output_tensors()"
)
EXPORT_SCRIPT = """import onnxruntime.datasets as data, shutil, torch
shutil.copy(data.get_example("mul_1.onnx"), "graph/1/model.onnx")
torch.jit._trace.trace(torch.nn.ReLU(), torch.ones(1).half()).save("script/1/model.pt")"""
IO_CONFIG = 'max_batch_size: 2 input {name: "x" data_type: TYPE_%s dims: 2} # A remark.\n'
IO_CONFIG += 'output [{name: "y", data_type: TYPE_%s, dims: [-1]}] '
ENSEMBLE_STEP = (
    '{model_name: "%s" input_map {key: "x" value: "%s"} output_map {key: "y" value: "%s"}}'
)
ENSEMBLE_CONFIG = f"ensemble_scheduling {{step [{ENSEMBLE_STEP % ('script', 'a', 'y')}, {ENSEMBLE_STEP % ('call', 'x', 'a')}]}}"
COUNT_MODEL = "run = lambda pb, x: (x[0].as_numpy() == 'é'.encode()).astype('f2') * %d"
ARRAYS_BY_DTYPE = {
    np_to_triton_dtype(dtype): numpy.array([[0, -1]]).astype(dtype)
    for dtype in map(numpy.dtype, "?bhilBHILefd")
}
ARRAYS_BY_DTYPE["STRING"] = numpy.array([[b"", b"\xff\0"]], object)
REPOSITORY_FILES = {
    "all/config.pbtxt": IO_CONFIG % ("STRING", "FP16") + 'platform: "ensemble"' + ENSEMBLE_CONFIG,
    "call/config.pbtxt": IO_CONFIG % ("STRING", "FP16") + 'backend: "python"',
    "call/1/own.py": f"run = lambda pb, x: {NESTED_INFERENCE_CALL}[0].as_numpy() - 1",
    "count/config.pbtxt": IO_CONFIG % ("STRING", "FP16") + "version_policy {all {}}",
    "script/config.pbtxt": IO_CONFIG % ("FP16", "FP16"),
    **{
        f"{type_name}/config.pbtxt": IO_CONFIG % (type_name, type_name)
        for type_name in ARRAYS_BY_DTYPE
    },
    **{
        f"{type_name}/1/own.py": "run = lambda pb, x: x[0].as_numpy()[:, ::-1]"
        for type_name in ARRAYS_BY_DTYPE
    },
    **{f"count/{version}/own.py": COUNT_MODEL % (version + 2) for version in (1, 10)},
    **dict.fromkeys(["graph/1/model.onnx", "script/1/model.pt"], ""),
}
REPOSITORY_FILES |= {
    name.replace("own", "model"): PYTHON_BACKEND_MODEL
    for name in REPOSITORY_FILES
    if name.endswith("own.py")
}

repository_dir = pathlib.Path(sys.argv[-1]).with_name("models")
for name, text in REPOSITORY_FILES.items():
    (repository_dir / name).parent.mkdir(parents=True, exist_ok=True)
    (repository_dir / name).write_text(text)
subprocess.run(
    [python := os.environ["COHORT_TEST_PYTHON"], "-c", EXPORT_SCRIPT],
    cwd=repository_dir,
    check=True,
)
os.environ["VIRTUAL_ENV"] = str(pathlib.Path(python).parents[1])
os.environ["PATH"] = f"{os.path.dirname(python)}:{os.environ['PATH']}"

url = cluster("deploy", str(repository_dir), "--name", "models")[-1]["url"]
client = triton.InferenceServerClient(url.removeprefix("http://").removesuffix("/invocations"))
assert client.is_server_ready() and not client.is_model_ready("count", "2")
same(client.get_model_metadata("count")["versions"], ["1", "10"])
same(client.get_model_config("graph")["input"][0]["dims"], [3, 2])

strings = numpy.array([["a", "é"]], object)
cases = [("count", strings, [[0, 12]]), ("all", strings, [[0, 2]])]
for name, array, expected in cases + [
    (type_name, values, values[:, ::-1].tolist()) for type_name, values in ARRAYS_BY_DTYPE.items()
]:
    infer_input = triton.InferInput(
        "x", [1, 2], np_to_triton_dtype(array.dtype)
    ).set_data_from_numpy(array)
    same(client.infer(name, [infer_input]).as_numpy("y").tolist(), expected)

put("graph.tar", pack({"graph/1/model.onnx": (repository_dir / "graph/1/model.onnx").read_bytes()}))
for name, account in (("graph", "785573368785"), ("own", "123456789012")):
    image = f"{account}.dkr.ecr.us-east-1.amazonaws.com/sagemaker-tritonserver:23.02-py3"
    container = {"Image": image, "ModelDataUrl": "s3://mine/graph.tar"}
    sagemaker.create_model(ModelName=name, ExecutionRoleArn=ROLE, PrimaryContainer=container)
cluster("deploy", "graph")
assert "Cohort's built-in server instead of" in str(cluster("logs", "graph"))
assert "COHORT_IMAGE" not in str(cluster("get", "model", "own"))

# A host that has the image runs it instead of Cohort's server. This mock image serves only /ping.
local_image = f"785573368785.dkr.ecr.us-east-1.amazonaws.com/sagemaker-tritonserver:{os.getpid()}"
build_dir = repository_dir.with_name("real")
build_dir.mkdir()
shutil.copy(shutil.which("busybox"), build_dir)
(build_dir / "Containerfile").write_text(
    'FROM scratch\nCOPY Containerfile /ping\nCOPY busybox /\nENTRYPOINT ["/busybox", "sh", "-c", '
    '"/busybox echo the real one; /busybox httpd -f -h / -p $SAGEMAKER_BIND_TO_PORT"]\n'
)
subprocess.run(["podman", "build", "--tag", local_image, build_dir], check=True)
try:
    container = {"Image": local_image, "ModelDataUrl": "s3://mine/graph.tar"}
    sagemaker.create_model(ModelName="real", ExecutionRoleArn=ROLE, PrimaryContainer=container)
    cluster("stop", "models", "--endpoint")
    cluster("deploy", "real")
finally:
    subprocess.run(["podman", "rmi", local_image], check=True)
assert "the real one" in str(cluster("logs", "real"))

invoke_endpoint = boto3.client("sagemaker-runtime").invoke_endpoint
valid_input = {"name": "X", "datatype": "FP32", "shape": [3, 2], "data": [*range(6)]}
response = json.load(
    invoke_endpoint(EndpointName="graph", Body=json.dumps({"inputs": [valid_input]}))["Body"]
)
same(response["outputs"][0]["data"], [0, 2, 6, 12, 20, 30])

for override, expected in [
    ({"shape": [2, 3]}, "input `X` of model `graph` has the shape [2, 3], expected [3, 2]"),
    ({"datatype": "INT32"}, "has the type INT32, expected FP32"),
    ({"name": "x"}, "has no input `x`: expected X"),
    ({"parameters": {"binary_data_size": 20}}, "has 20 bytes, expected 24"),
]:
    json_header = json.dumps({"inputs": [valid_input | override]})
    kind = f"application/vnd.sagemaker-triton.binary+json;json-header-size={len(json_header)}"
    refused(
        expected,
        invoke_endpoint,
        EndpointName="graph",
        ContentType=kind,
        Body=json_header + "0" * 20 * ("parameters" in override),
    )

for text, expected in [
    ('platform: "tensorrt_plan"', "`tensorrt` is not supported"),
    ("\ninput: 3", "line 2: found `3`"),
]:
    (repository_dir / "BOOL/config.pbtxt").write_text(text)
    cluster("serve", str(repository_dir), "--listen", "127.0.0.1:0", fails_with=expected)
