"""Triton's own client against a folder that is deployed, and boto3 against AWS's image."""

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

PYTHON = """import triton_python_backend_utils as pb, own
class TritonPythonModel:
    def execute(self, requests):
        return [pb.InferenceResponse([pb.Tensor("y", own.run(pb, it.inputs()))]) for it in requests]"""
CALL = "pb.InferenceRequest(x, ['y'], model_name='count', model_version=1).exec().output_tensors()"
EXPORT = """import onnxruntime.datasets as data, shutil, torch
shutil.copy(data.get_example("mul_1.onnx"), "graph/1/model.onnx")
torch.jit.trace(torch.nn.ReLU(), torch.ones(1).half()).save("script/1/model.pt")"""
SIDES = 'max_batch_size: 2 input {name: "x" data_type: TYPE_%s dims: 2} # A remark.\n'
SIDES += 'output [{name: "y", data_type: TYPE_%s, dims: [-1]}] '
STEP = '{model_name: "%s" input_map {key: "x" value: "%s"} output_map {key: "y" value: "%s"}}'
STEPS = f"ensemble_scheduling {{step [{STEP % ('script', 'a', 'y')}, {STEP % ('call', 'x', 'a')}]}}"
COUNT = "run = lambda pb, x: (x[0].as_numpy() == 'é'.encode()).astype('f2') * %d"
ARRAYS = {
    np_to_triton_dtype(it): numpy.array([[0, -1]]).astype(it)
    for it in map(numpy.dtype, "?bhilBHILefd")
}
ARRAYS["STRING"] = numpy.array([[b"", b"\xff\0"]], object)
FILES = {
    "all/config.pbtxt": SIDES % ("STRING", "FP16") + 'platform: "ensemble"' + STEPS,
    "call/config.pbtxt": SIDES % ("STRING", "FP16") + 'backend: "python"',
    "call/1/own.py": f"run = lambda pb, x: {CALL}[0].as_numpy() - 1",
    "count/config.pbtxt": SIDES % ("STRING", "FP16") + "version_policy {all {}}",
    "script/config.pbtxt": SIDES % ("FP16", "FP16"),
    **{f"{kind}/config.pbtxt": SIDES % (kind, kind) for kind in ARRAYS},
    **{f"{kind}/1/own.py": "run = lambda pb, x: x[0].as_numpy()[:, ::-1]" for kind in ARRAYS},
    **{f"count/{version}/own.py": COUNT % (version + 2) for version in (1, 10)},
    **dict.fromkeys(["graph/1/model.onnx", "script/1/model.pt"], ""),
}
FILES |= {name.replace("own", "model"): PYTHON for name in FILES if name.endswith("own.py")}
root = pathlib.Path(sys.argv[-1]).with_name("models")
for name, text in FILES.items():
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    (root / name).write_text(text)
subprocess.run([python := os.environ["COHORT_TEST_PYTHON"], "-c", EXPORT], cwd=root, check=True)
os.environ["VIRTUAL_ENV"] = str(pathlib.Path(python).parents[1])
os.environ["PATH"] = f"{os.path.dirname(python)}:{os.environ['PATH']}"
url = cluster("deploy", str(root), "--name", "models")[-1]["url"]
client = triton.InferenceServerClient(url.removeprefix("http://").removesuffix("/invocations"))
assert client.is_server_ready() and not client.is_model_ready("count", "2")
same(client.get_model_metadata("count")["versions"], ["1", "10"])
same(client.get_model_config("graph")["input"][0]["dims"], [3, 2])
texts = numpy.array([["a", "é"]], object)
cases = [("count", texts, [[0, 12]]), ("all", texts, [[0, 2]])]
for name, array, expected in cases + [
    (kind, it, it[:, ::-1].tolist()) for kind, it in ARRAYS.items()
]:
    given = triton.InferInput("x", [1, 2], np_to_triton_dtype(array.dtype)).set_data_from_numpy(
        array
    )
    same(client.infer(name, [given]).as_numpy("y").tolist(), expected)

put("graph.tar", pack({"graph/1/model.onnx": (root / "graph/1/model.onnx").read_bytes()}))
for name, account in (("graph", "785573368785"), ("own", "123456789012")):
    image = f"{account}.dkr.ecr.us-east-1.amazonaws.com/sagemaker-tritonserver:23.02-py3"
    container = {"Image": image, "ModelDataUrl": "s3://mine/graph.tar"}
    sagemaker.create_model(ModelName=name, ExecutionRoleArn=ROLE, PrimaryContainer=container)
cluster("deploy", "graph")
assert "Cohort's own server replaces" in str(cluster("logs", "graph"))
assert "COHORT_IMAGE" not in str(cluster("get", "model", "own"))
# A host that has the real image runs that. This one only answers /ping.
real = f"785573368785.dkr.ecr.us-east-1.amazonaws.com/sagemaker-tritonserver:{os.getpid()}"
files = root.with_name("real")
files.mkdir()
shutil.copy(shutil.which("busybox"), files)
(files / "Containerfile").write_text(
    'FROM scratch\nCOPY Containerfile /ping\nCOPY busybox /\nENTRYPOINT ["/busybox", "sh", "-c", '
    '"/busybox echo the real one; /busybox httpd -f -h / -p $SAGEMAKER_BIND_TO_PORT"]\n'
)
subprocess.run(["podman", "build", "--tag", real, files], check=True)
try:
    container = {"Image": real, "ModelDataUrl": "s3://mine/graph.tar"}
    sagemaker.create_model(ModelName="real", ExecutionRoleArn=ROLE, PrimaryContainer=container)
    cluster("stop", "models", "--endpoint")
    cluster("deploy", "real")
finally:
    subprocess.run(["podman", "rmi", real], check=True)
assert "the real one" in str(cluster("logs", "real"))
call = boto3.client("sagemaker-runtime").invoke_endpoint
one = {"name": "X", "datatype": "FP32", "shape": [3, 2], "data": [*range(6)]}
answer = json.load(call(EndpointName="graph", Body=json.dumps({"inputs": [one]}))["Body"])
same(answer["outputs"][0]["data"], [0, 2, 6, 12, 20, 30])
for change, expected in [
    ({"shape": [2, 3]}, "input `X` of model `graph` has the shape [2, 3], expected [3, 2]"),
    ({"datatype": "INT32"}, "has the type INT32, expected FP32"),
    ({"name": "x"}, "has no input `x`: expected X"),
    ({"parameters": {"binary_data_size": 20}}, "has 20 bytes, expected 24"),
]:
    head = json.dumps({"inputs": [one | change]})
    kind = f"application/vnd.sagemaker-triton.binary+json;json-header-size={len(head)}"
    refused(
        expected,
        call,
        EndpointName="graph",
        ContentType=kind,
        Body=head + "0" * 20 * ("parameters" in change),
    )
for text, expected in [
    ('platform: "tensorrt_plan"', "`tensorrt` is not supported"),
    ("\ninput: 3", "line 2: found `3`"),
]:
    (root / "BOOL/config.pbtxt").write_text(text)
    cluster("serve", str(root), "--listen", "127.0.0.1:0", fails_with=expected)
