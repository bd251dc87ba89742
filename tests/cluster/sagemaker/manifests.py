"""Training reads augmented manifests, and says which lines it cannot use."""

import json
import struct
import sys
import zlib
from pathlib import Path

import boto3
from support import ROLE, channel, cluster, end, put, refused, sagemaker, same, start

FOLDER = Path(sys.argv[-1]).parent / "labelled"
EPOCH = "stop.max_epochs = 1"
IMAGE = "811284229777.dkr.ecr.us-east-1.amazonaws.com/image-classification:1"


def picture(light):
    def chunk(data):
        return struct.pack(">I", len(data) - 4) + data + struct.pack(">I", zlib.crc32(data))

    head = b"IHDR" + struct.pack(">IIBBBBB", 8, 8, 8, 0, 0, 0, 0)
    rows = b"IDAT" + zlib.compress((b"\0" + bytes([light] * 8)) * 8)
    return b"\x89PNG\r\n\x1a\n" + b"".join(map(chunk, [head, rows, b"IEND"]))


def line(number, file):
    about = {"class-name": ["night", "day"][number % 2], "human-annotated": "yes"}
    return {"source-ref": file, "id": number, "time": number % 2, "time-metadata": about}


def manifest(lines):
    return "".join(json.dumps(it) + "\n" for it in lines)


def data(*names):
    found = channel("train", "out/m", kind="AugmentedManifestFile", InputMode="Pipe")
    found["DataSource"]["S3DataSource"]["AttributeNames"] = names
    return [found | {"ContentType": "application/x-recordio", "RecordWrapperType": "RecordIO"}]


(FOLDER / "out").mkdir(parents=True)
for number in range(32):
    content = picture(4 * number + 128 * (number % 2))
    put(f"pictures/{number}.png", content)
    (FOLDER / f"{number}.png").write_bytes(content)
    (FOLDER / f"{number}.txt").write_text(["moon and stars", "sun and sky"][number % 2])

# SageMaker's API keeps the numbers of the classes.
put("out/m", manifest(line(it, f"s3://mine/pictures/{it}.png") for it in range(32)))
settings = {"num_classes": "2", "epochs": "20", "mini_batch_size": "8", "num_layers": "8"}
settings |= {"learning_rate": "0.01", "optimizer": "adam", "image_shape": "1,8,8"}
job = {"image": IMAGE, "HyperParameters": settings}
start("listed", InputDataConfig=data("source-ref", "time"), **job)
refused("expected those of the image", start, "no", InputDataConfig=data("time"), **job)
refused("AugmentedManifestFile", start, "no", script="true", InputDataConfig=data("source-ref"))
model = {"Image": IMAGE, "ModelDataUrl": end("listed")["ModelArtifacts"]["S3ModelArtifacts"]}
sagemaker.create_model(ModelName="times", PrimaryContainer=model, ExecutionRoleArn=ROLE)
variant = {"VariantName": "v", "ModelName": "times", "InitialInstanceCount": 1}
variants = [variant | {"InstanceType": "ml.m5.large"}]
sagemaker.create_endpoint_config(EndpointConfigName="times", ProductionVariants=variants)
sagemaker.create_endpoint(EndpointName="times", EndpointConfigName="times")
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="times")
for light, expected in [(20, [1, 0]), (230, [0, 1])]:
    request = {"EndpointName": "times", "ContentType": "application/x-image"}
    answer = boto3.client("sagemaker-runtime").invoke_endpoint(Body=picture(light), **request)
    same([round(it) for it in json.load(answer["Body"])], expected)
sagemaker.delete_endpoint(EndpointName="times")


def check(lines, kind="", more=EPOCH, fails_with="", algorithm="image-classification"):
    """A job file, and a manifest as PowerShell saves it."""
    (FOLDER / "out/output.manifest").write_text(manifest(lines), "utf-16", newline="\r\n")
    kind = kind and f", content_type = 'application/jsonlines;attributes={kind}'"
    (FOLDER / "job.toml").write_text(
        f"name = 'a'\nalgorithm = '{algorithm}'\n{more}\n"
        f"channels.train = {{ uri = 'out/output.manifest'{kind} }}"
    )
    return json.dumps(cluster("data", "check", str(FOLDER / "job.toml"), fails_with=fails_with))


good = [line(it, f"../{it}.png") for it in range(32)]
assert '"label": "day"' in check(good)
check(good, "source-ref,tiem", fails_with="line 1: has no label `tiem` (its attributes are")
for bad, words in [
    ({"source-ref": "../0.png", "id": 1}, "has no label"),
    ({"source-ref": "../0.png", "time-metadata": {"failure-reason": "late"}}, "its labeling has"),
    (line(0, "s3://mine/gone.png"), "there is no file s3://mine/gone.png"),
    (good[0] | {"size": 1, "size-metadata": {}}, "has several labels"),
    (good[0] | {"label": "old"}, "has several labels"),
]:
    check([*good, bad], fails_with=f"line 33: {words}")
assert "line 33" in check([*good, bad], more=f"{EPOCH}\nallow_skipped = true")
swapped = good[0] | {"time": 1}
check([*good, swapped], "source-ref,time", fails_with="line 33: has the label 1 for the class")
texts = [line(it, f"file://{FOLDER}/{it}.txt") for it in range(32)]
assert "mode is `supervised`" in check(texts, more="", algorithm="blazingtext")
check(texts, "source-ref,tiem", "", "has no label `tiem`", algorithm="blazingtext")
cluster("data", "check", str(FOLDER / "out/output.manifest"), fails_with="names no image")
