"""Trains and serves the algorithms for images with SageMaker's SDK, on drawn squares.

Run it with version 2 of the SDK, after `eval "$(cluster env)"` for a cluster with two slots. It needs
the Hugging Face hub, and fails unless the endpoints answer well. With `--manifests`, the labels are in
augmented manifests.
"""

import json
import os
import random
import struct
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import boto3
from sagemaker import Session, image_uris
from sagemaker.estimator import Estimator
from sagemaker.inputs import TrainingInput
from sagemaker.s3 import S3Uploader

TYPE, IMAGE, SIDE, SQUARE = "ml.m5.large", "application/x-image", 64, 24
COUNTS = {"train": 32, "validation": 8}
COLOURS = (b"\0\0\xff", b"\xff\0\0")


def draw(kind: int) -> tuple[bytes, int, int]:
    """A BMP file with a red or a blue square, and its left and top."""
    left, top = (random.randrange(SIDE - SQUARE) for _ in range(2))
    pixels = b"".join(
        COLOURS[kind] if 0 <= x - left < SQUARE and 0 <= y - top < SQUARE else b"\x80" * 3
        for y in reversed(range(SIDE))
        for x in range(SIDE)
    )
    head = struct.pack("<2sI4xIIiiHH24x", b"BM", 54 + len(pixels), 54, 40, SIDE, SIDE, 1, 24)
    return head + pixels, left, top


def as_manifest(files: dict[str, bytes], channel: str, folder: str) -> TrainingInput:
    """The labels of a channel as Ground Truth writes them, with the settings that SageMaker demands."""
    labels: list[tuple[str, Any]] = []
    for key, body in files.items():
        if key.startswith(f"{channel}_lst/"):
            labels += [(it.split()[2], int(it.split()[1])) for it in body.decode().splitlines()]
        elif key.startswith(f"{channel}_annotation/"):
            labels.append((json.loads(body)["file"], json.loads(body)))
    lines = [{"source-ref": f"{folder}/{channel}/{file}", "square": it} for file, it in labels]
    lines.append({"source-ref": "none", "square-metadata": {"failure-reason": "expired"}})
    uri = f"{folder}/{channel}.manifest"
    S3Uploader.upload_string_as_file_body("\n".join(map(json.dumps, lines)), uri)
    return TrainingInput(
        uri,
        content_type="application/x-recordio",
        record_wrapping="RecordIO",
        s3_data_type="AugmentedManifestFile",
        input_mode="Pipe",
        attribute_names=["source-ref", "square"],
    )


@contextmanager
def served(algorithm: str, count: int, files: dict[str, bytes], **settings: Any) -> Iterator[Any]:
    """Trains on `count` instances. The folders of `files` are the channels."""
    session, name = Session(), f"{algorithm}-{time.time_ns() % 10**6}"
    bucket = session.default_bucket()
    for key, body in files.items():
        boto3.client("s3").put_object(Bucket=bucket, Key=f"{name}/{key}", Body=body)
    image = image_uris.retrieve(algorithm, session.boto_region_name)
    estimator = Estimator(image, "arn:aws:iam::000000000000:role/cohort", count, TYPE)
    usual = {"num_classes": 2, "num_training_samples": COUNTS["train"], "mini_batch_size": 8}
    estimator.set_hyperparameters(use_pretrained_model=1, **usual, **settings)
    channels = {
        channel: TrainingInput(f"s3://{bucket}/{name}/{channel}/", content_type=IMAGE)
        for channel in {key.split("/")[0] for key in files}
    }
    if "--manifests" in sys.argv:
        channels = {it: as_manifest(files, it, f"s3://{bucket}/{name}") for it in COUNTS}
    estimator.fit(channels, job_name=name, logs="None")
    metrics = session.describe_training_job(name)["FinalMetricDataList"]
    print(algorithm, {one["MetricName"]: one["Value"] for one in metrics})
    predictor = estimator.deploy(1, TYPE)
    try:
        yield lambda body: json.loads(predictor.predict(body, {"ContentType": IMAGE}))
    finally:
        predictor.delete_endpoint()


def classify() -> None:
    files: dict[str, bytes] = {}
    for channel, count in COUNTS.items():
        files |= {f"{channel}/{at}.bmp": draw(at % 2)[0] for at in range(count)}
        lines = "".join(f"{at}\t{at % 2}\t{at}.bmp\n" for at in range(count))
        files[f"{channel}_lst/all.lst"] = lines.encode()
    settings = {"num_layers": 18, "image_shape": f"3,{SIDE},{SIDE}", "epochs": 8}
    with served("image-classification", 2, files, **settings) as ask:
        found = [ask(draw(kind)[0])[kind] for kind in (0, 1)]
    print(f"the right classes have the probabilities {found}")
    if min(found) < 0.5:
        sys.exit("the endpoint answers with a wrong class")


def detect() -> None:
    files: dict[str, bytes] = {}
    for channel, count in COUNTS.items():
        for at in range(count):
            files[f"{channel}/{at}.bmp"], left, top = draw(at % 2)
            box = {"class_id": at % 2, "left": left, "top": top, "width": SQUARE, "height": SQUARE}
            size = {"width": SIDE, "height": SIDE, "depth": 3}
            note = {"file": f"{at}.bmp", "image_size": [size], "annotations": [box]}
            files[f"{channel}_annotation/{at}.json"] = json.dumps(note).encode()
    settings = {"base_network": "resnet-18", "image_shape": SIDE, "epochs": 12}
    body, left, top = draw(1)
    with served("object-detection", 1, files, **settings) as ask:
        kind, _, *corners = ask(body)["prediction"][0]
    found, true = [round(it * SIDE) for it in corners], [left, top, left + SQUARE, top + SQUARE]
    print(f"found the class {kind} at {found}, expected 1 at {true}")
    if kind != 1 or any(abs(one - other) > 6 for one, other in zip(found, true, strict=True)):
        sys.exit("the endpoint answers with a wrong box")


if __name__ == "__main__":
    if "AWS_ENDPOINT_URL" not in os.environ:
        sys.exit('run `eval "$(cluster env)"` first')
    random.seed(1)
    classify()
    detect()
