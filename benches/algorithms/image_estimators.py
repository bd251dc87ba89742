"""Trains and serves the image algorithms through the SageMaker SDK, on synthetic images of squares.

Requires SDK version 2, the Hugging Face Hub and a cluster with two slots. Run `eval "$(cluster env)"` first. Fails
if the endpoints predict poorly. With `--manifests`, labels are passed in augmented manifests.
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

INSTANCE_TYPE = "ml.m5.large"
IMAGE_CONTENT_TYPE = "application/x-image"
IMAGE_SIZE = 64
SQUARE_SIZE = 24
IMAGES_PER_CHANNEL = {"train": 32, "validation": 8}
# Red and blue, in BMP's blue-green-red byte order.
COLOURS = (b"\0\0\xff", b"\xff\0\0")


def draw_square(class_id: int) -> tuple[bytes, int, int]:
    """Returns a BMP image of a red or blue square, and the square's left and top coordinates."""
    left, top = (random.randrange(IMAGE_SIZE - SQUARE_SIZE) for _ in range(2))
    pixels = b"".join(
        COLOURS[class_id]
        if 0 <= x - left < SQUARE_SIZE and 0 <= y - top < SQUARE_SIZE
        else b"\x80" * 3
        for y in reversed(range(IMAGE_SIZE))
        for x in range(IMAGE_SIZE)
    )
    # A 54-byte BMP header for 24 bits per pixel.
    header = struct.pack(
        "<2sI4xIIiiHH24x", b"BM", 54 + len(pixels), 54, 40, IMAGE_SIZE, IMAGE_SIZE, 1, 24
    )
    return header + pixels, left, top


def upload_manifest(files: dict[str, bytes], channel: str, folder: str) -> TrainingInput:
    """Uploads a channel's labels as a Ground Truth manifest, and returns an input with the settings SageMaker
    requires.
    """
    labels: list[tuple[str, Any]] = []
    for key, body in files.items():
        if key.startswith(f"{channel}_lst/"):
            # The columns of a .lst file are index, class and file name.
            labels += [(it.split()[2], int(it.split()[1])) for it in body.decode().splitlines()]
        elif key.startswith(f"{channel}_annotation/"):
            labels.append((json.loads(body)["file"], json.loads(body)))

    lines = [{"source-ref": f"{folder}/{channel}/{file}", "square": it} for file, it in labels]
    # Include an entry whose labelling failed.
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
def train_and_deploy(
    algorithm: str, count: int, files: dict[str, bytes], **settings: Any
) -> Iterator[Any]:
    """Trains and deploys a model, and yields a predict function. Each folder in `files` is a channel."""
    session = Session()
    name = f"{algorithm}-{time.time_ns() % 10**6}"
    bucket = session.default_bucket()
    for key, body in files.items():
        boto3.client("s3").put_object(Bucket=bucket, Key=f"{name}/{key}", Body=body)

    image = image_uris.retrieve(algorithm, session.boto_region_name)
    estimator = Estimator(image, "arn:aws:iam::000000000000:role/cohort", count, INSTANCE_TYPE)
    common_settings = {
        "num_classes": 2,
        "num_training_samples": IMAGES_PER_CHANNEL["train"],
        "mini_batch_size": 8,
    }
    estimator.set_hyperparameters(use_pretrained_model=1, **common_settings, **settings)
    channels = {
        channel: TrainingInput(f"s3://{bucket}/{name}/{channel}/", content_type=IMAGE_CONTENT_TYPE)
        for channel in {key.split("/")[0] for key in files}
    }
    if "--manifests" in sys.argv:
        channels = {
            it: upload_manifest(files, it, f"s3://{bucket}/{name}") for it in IMAGES_PER_CHANNEL
        }

    estimator.fit(channels, job_name=name, logs="None")
    metrics = session.describe_training_job(name)["FinalMetricDataList"]
    print(algorithm, {metric["MetricName"]: metric["Value"] for metric in metrics})

    predictor = estimator.deploy(1, INSTANCE_TYPE)
    try:
        yield lambda body: json.loads(predictor.predict(body, {"ContentType": IMAGE_CONTENT_TYPE}))
    finally:
        predictor.delete_endpoint()


def check_classification() -> None:
    files: dict[str, bytes] = {}
    for channel, count in IMAGES_PER_CHANNEL.items():
        files |= {f"{channel}/{index}.bmp": draw_square(index % 2)[0] for index in range(count)}
        lines = "".join(f"{index}\t{index % 2}\t{index}.bmp\n" for index in range(count))
        files[f"{channel}_lst/all.lst"] = lines.encode()

    settings = {"num_layers": 18, "image_shape": f"3,{IMAGE_SIZE},{IMAGE_SIZE}", "epochs": 8}
    with train_and_deploy("image-classification", 2, files, **settings) as predict:
        probabilities = [predict(draw_square(class_id)[0])[class_id] for class_id in (0, 1)]
    print(f"the right classes have the probabilities {probabilities}")
    if min(probabilities) < 0.5:
        sys.exit("the endpoint answers with a wrong class")


def check_detection() -> None:
    files: dict[str, bytes] = {}
    for channel, count in IMAGES_PER_CHANNEL.items():
        for index in range(count):
            files[f"{channel}/{index}.bmp"], left, top = draw_square(index % 2)
            box = {
                "class_id": index % 2,
                "left": left,
                "top": top,
                "width": SQUARE_SIZE,
                "height": SQUARE_SIZE,
            }
            size = {"width": IMAGE_SIZE, "height": IMAGE_SIZE, "depth": 3}
            annotation = {"file": f"{index}.bmp", "image_size": [size], "annotations": [box]}
            files[f"{channel}_annotation/{index}.json"] = json.dumps(annotation).encode()

    settings = {"base_network": "resnet-18", "image_shape": IMAGE_SIZE, "epochs": 12}
    body, left, top = draw_square(1)
    with train_and_deploy("object-detection", 1, files, **settings) as predict:
        class_id, _, *corners = predict(body)["prediction"][0]

    predicted_box = [round(it * IMAGE_SIZE) for it in corners]
    expected_box = [left, top, left + SQUARE_SIZE, top + SQUARE_SIZE]
    print(f"found the class {class_id} at {predicted_box}, expected 1 at {expected_box}")
    if class_id != 1 or any(
        abs(actual - expected) > 6
        for actual, expected in zip(predicted_box, expected_box, strict=True)
    ):
        sys.exit("the endpoint answers with a wrong box")


if __name__ == "__main__":
    if "AWS_ENDPOINT_URL" not in os.environ:
        sys.exit('run `eval "$(cluster env)"` first')
    random.seed(1)
    check_classification()
    check_detection()
