"""Tests that Semantic Segmentation trains through the SDK and responds in SageMaker's formats."""

import io
import random

import numpy
from networks import train_and_deploy
from sagemaker.serializer_utils import read_records
from support import same, square

random.seed(1)
files = {}
positions = [random.sample(range(40), 2) for _ in range(20)]
for index, (left, top) in enumerate(positions):
    files[f"train/{index}.png"] = square(b"\xf0\x10\x10", b"\x80" * 3, left, top)
    files[f"train_annotation/{index}.png"] = square(b"\0" * 3, b"\x09" * 3, left, top)
files["label_map/train_label_map.json"] = [{"map": {"0": 9, "1": 0}}]

hyperparameters = {"backbone": "resnet-18", "use_pretrained_model": False, "mini_batch_size": 6}
hyperparameters |= {"base_size": 48, "crop_size": 48}
with train_and_deploy(
    "semantic-segmentation", "validation:mIOU", 0.6, files, **hyperparameters
) as invoke:
    image = square(b"\xf0\x10\x10", b"\x80" * 3, 4, 36)
    same(invoke(image, "image/png")[:4], b"\x89PNG")

    features = read_records(io.BytesIO(invoke(image, "image/png", "application/x-protobuf")))[
        0
    ].features
    shape = features["shape"].int32_tensor.values
    red_probability = numpy.reshape(features["target"].float32_tensor.values, shape)[0, 1]
    assert red_probability[48, 16] > 0.5 > red_probability[16, 48], red_probability
