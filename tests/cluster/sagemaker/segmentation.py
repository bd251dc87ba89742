"""Semantic Segmentation learns with the SDK, and answers in SageMaker's forms."""

import io
import random

import numpy
from networks import deployed
from sagemaker.serializer_utils import read_records
from support import same, square

random.seed(1)
files, places = {}, [random.sample(range(40), 2) for _ in range(20)]
for at, (left, top) in enumerate(places):
    files[f"train/{at}.png"] = square(b"\xf0\x10\x10", b"\x80" * 3, left, top)
    files[f"train_annotation/{at}.png"] = square(b"\0" * 3, b"\x09" * 3, left, top)
files["label_map/train_label_map.json"] = [{"map": {"0": 9, "1": 0}}]
sizes = {"backbone": "resnet-18", "use_pretrained_model": False, "mini_batch_size": 6}
sizes |= {"base_size": 48, "crop_size": 48}
with deployed("semantic-segmentation", "validation:mIOU", 0.6, files, **sizes) as send:
    image = square(b"\xf0\x10\x10", b"\x80" * 3, 4, 36)
    same(send(image, "image/png")[:4], b"\x89PNG")
    found = read_records(io.BytesIO(send(image, "image/png", "application/x-protobuf")))[0].features
    shape = found["shape"].int32_tensor.values
    red = numpy.reshape(found["target"].float32_tensor.values, shape)[0, 1]
    assert red[48, 16] > 0.5 > red[16, 48], red
