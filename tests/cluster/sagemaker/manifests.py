"""Tests that training reads augmented manifests, and reports the lines that it cannot use."""

import json
import struct
import sys
import zlib
from pathlib import Path

import boto3
from support import ROLE, channel, cluster, end, put, refused, sagemaker, same, start

FOLDER = Path(sys.argv[-1]).parent / "labelled"
ONE_EPOCH = "stop.max_epochs = 1"
IMAGE = "811284229777.dkr.ecr.us-east-1.amazonaws.com/image-classification:1"


def gray_png(brightness):
    def chunk(data):
        return struct.pack(">I", len(data) - 4) + data + struct.pack(">I", zlib.crc32(data))

    header = b"IHDR" + struct.pack(">IIBBBBB", 8, 8, 8, 0, 0, 0, 0)
    rows = b"IDAT" + zlib.compress((b"\0" + bytes([brightness] * 8)) * 8)
    return b"\x89PNG\r\n\x1a\n" + b"".join(map(chunk, [header, rows, b"IEND"]))


def manifest_line(number, file):
    metadata = {"class-name": ["night", "day"][number % 2], "human-annotated": "yes"}
    return {"source-ref": file, "id": number, "time": number % 2, "time-metadata": metadata}


def to_json_lines(lines):
    return "".join(json.dumps(entry) + "\n" for entry in lines)


def data(*names):
    train_channel = channel("train", "out/m", kind="AugmentedManifestFile", InputMode="Pipe")
    train_channel["DataSource"]["S3DataSource"]["AttributeNames"] = names
    return [
        train_channel | {"ContentType": "application/x-recordio", "RecordWrapperType": "RecordIO"}
    ]


(FOLDER / "out").mkdir(parents=True)
for number in range(32):
    content = gray_png(4 * number + 128 * (number % 2))
    put(f"pictures/{number}.png", content)
    (FOLDER / f"{number}.png").write_bytes(content)
    (FOLDER / f"{number}.txt").write_text(["moon and stars", "sun and sky"][number % 2])

# Through the SageMaker API, classes keep their indices from the manifest.
put(
    "out/m",
    to_json_lines(manifest_line(index, f"s3://mine/pictures/{index}.png") for index in range(32)),
)
settings = {"num_classes": "2", "epochs": "20", "mini_batch_size": "8", "num_layers": "8"}
settings |= {"learning_rate": "0.01", "optimizer": "adam", "image_shape": "1,8,8"}
job_options = {"image": IMAGE, "HyperParameters": settings}
start("listed", InputDataConfig=data("source-ref", "time"), **job_options)
refused("expected the image", start, "no", InputDataConfig=data("time"), **job_options)
refused("AugmentedManifestFile", start, "no", script="true", InputDataConfig=data("source-ref"))

model = {"Image": IMAGE, "ModelDataUrl": end("listed")["ModelArtifacts"]["S3ModelArtifacts"]}
sagemaker.create_model(ModelName="times", PrimaryContainer=model, ExecutionRoleArn=ROLE)
variant = {"VariantName": "v", "ModelName": "times", "InitialInstanceCount": 1}
variants = [variant | {"InstanceType": "ml.m5.large"}]
sagemaker.create_endpoint_config(EndpointConfigName="times", ProductionVariants=variants)
sagemaker.create_endpoint(EndpointName="times", EndpointConfigName="times")
sagemaker.get_waiter("endpoint_in_service").wait(EndpointName="times")

for brightness, expected in [(20, [1, 0]), (230, [0, 1])]:
    request = {"EndpointName": "times", "ContentType": "application/x-image"}
    response = boto3.client("sagemaker-runtime").invoke_endpoint(
        Body=gray_png(brightness), **request
    )
    same([round(probability) for probability in json.load(response["Body"])], expected)
sagemaker.delete_endpoint(EndpointName="times")


def run_data_check(
    lines, kind="", extra_settings=ONE_EPOCH, fails_with="", algorithm="image-classification"
):
    """Runs `cluster data check` on a manifest saved as PowerShell would: UTF-16 with CRLF."""
    (FOLDER / "out/output.manifest").write_text(to_json_lines(lines), "utf-16", newline="\r\n")
    kind = kind and f", content_type = 'application/jsonlines;attributes={kind}'"
    (FOLDER / "job.toml").write_text(
        f"name = 'a'\nalgorithm = '{algorithm}'\n{extra_settings}\n"
        f"channels.train = {{ uri = 'out/output.manifest'{kind} }}"
    )
    return json.dumps(cluster("data", "check", str(FOLDER / "job.toml"), fails_with=fails_with))


valid_lines = [manifest_line(index, f"../{index}.png") for index in range(32)]
assert '"label": "day"' in run_data_check(valid_lines)
run_data_check(
    valid_lines, "source-ref,tiem", fails_with="line 1: has no label `tiem` (its attributes are"
)
for invalid_line, message in [
    ({"source-ref": "../0.png", "id": 1}, "has no label"),
    ({"source-ref": "../0.png", "time-metadata": {"failure-reason": "late"}}, "its labeling has"),
    (manifest_line(0, "s3://mine/missing.png"), "there is no file s3://mine/missing.png"),
    (valid_lines[0] | {"size": 1, "size-metadata": {}}, "has several labels"),
    (valid_lines[0] | {"label": "old"}, "has several labels"),
]:
    run_data_check([*valid_lines, invalid_line], fails_with=f"line 33: {message}")
assert "line 33" in run_data_check(
    [*valid_lines, invalid_line], extra_settings=f"{ONE_EPOCH}\nallow_skipped = true"
)
mislabeled_line = valid_lines[0] | {"time": 1}
run_data_check(
    [*valid_lines, mislabeled_line],
    "source-ref,time",
    fails_with="line 33: has the label 1 for the class",
)

text_lines = [manifest_line(index, f"file://{FOLDER}/{index}.txt") for index in range(32)]
assert "mode is `supervised`" in run_data_check(
    text_lines, extra_settings="", algorithm="blazingtext"
)
run_data_check(text_lines, "source-ref,tiem", "", "has no label `tiem`", algorithm="blazingtext")
cluster("data", "check", str(FOLDER / "out/output.manifest"), fails_with="lists no image")
