"""Triton's own client against a folder that is deployed, and boto3 against AWS's image."""

import json
import os
import pathlib
import subprocess
import sys

import boto3
import numpy
import tritonclient.http as triton
from support import ROLE, cluster, pack, put, sagemaker

PYTHON = """import triton_python_backend_utils as pb, own
class TritonPythonModel:
    def execute(self, requests):
        return [pb.InferenceResponse([pb.Tensor("y", own.run(pb, it.inputs()))]) for it in requests]"""
CALL = "pb.InferenceRequest(x, ['y'], model_name='count', model_version=1).exec().output_tensors()"
EXPORT = """import onnxruntime.datasets as data, shutil, torch
shutil.copy(data.get_example("mul_1.onnx"), "graph/1/model.onnx")
torch.jit.trace(torch.nn.ReLU(), torch.ones(1).half()).save("script/1/model.pt")"""
SIDES = 'max_batch_size: 2 input {name: "x" data_type: TYPE_%s dims: 2} # A remark.\n'
SIDES += 'output [{name: "y", data_type: TYPE_FP16, dims: [-1] %s}] '
STEP = '{model_name: "%s" input_map {key: "x" value: "%s"} output_map {key: "y" value: "%s"}}'
STEPS = f"ensemble_scheduling {{step [{STEP % ('script', 'a', 'y')}, {STEP % ('call', 'x', 'a')}]}}"
COUNT = "run = lambda pb, x: (x[0].as_numpy() == 'é'.encode()).astype('f2') * %d"
FILES = {
    "all/config.pbtxt": SIDES % ("STRING", "") + 'platform: "ensemble"' + STEPS,
    "call/config.pbtxt": SIDES % ("STRING", "") + 'backend: "python"',
    "call/1/own.py": f"run = lambda pb, x: {CALL}[0].as_numpy() - 1",
    "count/config.pbtxt": SIDES % ("STRING", "") + "version_policy {all {}}",
    "script/config.pbtxt": SIDES % ("FP16", 'label_filename: "names"'),
    "script/names": "first\nsecond\n",
    **{f"count/{version}/own.py": COUNT % (version + 2) for version in (1, 10)},
    **{f"{place}/model.py": PYTHON for place in ("call/1", "count/1", "count/10")},
    **dict.fromkeys(["graph/1/model.onnx", "script/1/model.pt"], ""),
}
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
assert client.get_model_metadata("count")["versions"] == ["1", "10"]
assert client.get_model_config("graph")["input"][0]["dims"] == [3, 2]
texts = triton.InferInput("x", [1, 2], "BYTES").set_data_from_numpy(numpy.array([["a", "é"]], "O"))
assert client.infer("count", [texts]).as_numpy("y").tolist() == [[0, 12]]
best = client.infer("all", [texts], outputs=[triton.InferRequestedOutput("y", class_count=1)])
assert best.as_numpy("y").tolist() == [[b"2.000000:1:second"]]

put("graph.tar", pack({"graph/1/model.onnx": (root / "graph/1/model.onnx").read_bytes()}))
image = {"Image": "x/sagemaker-tritonserver:23.02-py3", "ModelDataUrl": "s3://mine/graph.tar"}
sagemaker.create_model(ModelName="graph", ExecutionRoleArn=ROLE, PrimaryContainer=image)
cluster("deploy", "graph")
runtime = boto3.client("sagemaker-runtime")
for change, size, expected in [
    ({}, 24, '"data":[0.0,2.0,6.0,12.0,20.0,30.0]'),
    ({"shape": [2, 3]}, 24, "input `X` of model `graph` has the shape [2, 3], expected [3, 2]"),
    ({"datatype": "INT32"}, 24, "has the type INT32, expected FP32"),
    ({"name": "x"}, 24, "has no input `x`: expected X"),
    ({}, 20, "has 20 bytes, expected 24"),
]:
    one = {"name": "X", "datatype": "FP32", "shape": [3, 2], **change}
    head = json.dumps({"inputs": [one | {"parameters": {"binary_data_size": size}}]})
    kind = f"application/vnd.sagemaker-triton.binary+json;json-header-size={len(head)}"
    body = head.encode() + numpy.arange(size / 4, dtype="f4").tobytes()
    try:
        answer = runtime.invoke_endpoint(EndpointName="graph", ContentType=kind, Body=body)
        found = answer["Body"].read().decode()
    except runtime.exceptions.ModelError as error:
        found = str(error)
    assert expected in found, found
(root / "all/config.pbtxt").write_text('platform: "tensorrt_plan"')
cluster("serve", str(root), "--listen", "127.0.0.1:0", fails_with="`tensorrt` is not supported")
