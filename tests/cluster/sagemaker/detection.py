"""Trains object detection on red and blue squares, and checks that the endpoint finds them in new images."""

import os
import random
import sys
from pathlib import Path

from support import SIDE, SQUARE, cluster, same, square

COLOURS = {"blue": b"\x10\x10\xf0", "red": b"\xf0\x10\x10"}


os.chdir(Path(sys.argv[-1]).parent)
random.seed(1)
for folder, count in (Path("train"), 48), (Path("validation"), 12):
    folder.mkdir()
    for number in range(count):
        colour = list(COLOURS)[number % 2]
        left, top = (random.randrange(SIDE - SQUARE) for _ in range(2))
        (folder / f"{number}.png").write_bytes(square(COLOURS[colour], b"\x80" * 3, left, top))
        corners = {"xmin": left, "ymin": top, "xmax": left + SQUARE, "ymax": top + SQUARE}
        box = "".join(f"<{name}>{value}</{name}>" for name, value in corners.items())
        annotation = f"<object><name>{colour}</name><bndbox>{box}</bndbox></object>"
        (folder / f"{number}.xml").write_text(f"<annotation>{annotation}</annotation>")

# Start from random weights, so that the test needs no model hub.
Path("job.toml").write_text(f"""
name = "squares"
algorithm = "object-detection"
channels = {{ train.uri = "train", validation.uri = "validation" }}
[hyperparameters]
base_network = "resnet-18"
use_pretrained_model = 0
image_shape = {SIDE}
epochs = 20
""")
result = cluster("submit", "job.toml", "--follow")[-1]
same((result["state"], result["model"]), ("succeeded", "squares:1"))
assert result["metrics"]["validation:mAP"] > 0.7, result

cluster("deploy", "squares")
for number, (colour, left, top) in enumerate([("blue", 8, 30), ("red", 33, 5)]):
    Path("ask.png").write_bytes(square(COLOURS[colour], b"\x80" * 3, left, top))
    top_detection = cluster("predict", "squares", "--input", "ask.png")[-1]["prediction"][0]
    # A detection is [class, score, left, top, right, bottom], with coordinates relative to the image size.
    same(top_detection[0], number)
    for actual, expected in zip(
        top_detection[2:], [left, top, left + SQUARE, top + SQUARE], strict=True
    ):
        assert abs(actual * SIDE - expected) < 8, top_detection
