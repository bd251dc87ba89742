#!/usr/bin/env python3
"""Measures how much `cluster optimize` reduces the latency of single requests to endpoints.

The models are the random forest from `benches/serving.py`, PyTorch's ResNet-18 (weights timm/resnet18.a1_in1k, in
int8, on crops of scikit-image's photographs), and the CNN from `cluster example digits`. The original and optimized
versions are both deployed, and one client alternates between them.

Needs torch, safetensors, huggingface_hub, scikit-learn, scikit-image and pillow. The cluster's commands use the
same Python.
"""

import argparse
import http.client
import importlib.util
import io
import os
import statistics
import subprocess
import sys
import tempfile
import time
import urllib.parse
from pathlib import Path
from typing import Any

import numpy

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster

FOREST_SCRIPT = """
import joblib, os
from sklearn.datasets import load_iris
from sklearn.ensemble import RandomForestClassifier
forest = RandomForestClassifier(10, random_state=0).fit(*load_iris(return_X_y=True))
joblib.dump(forest, os.environ["CLUSTER_MODEL_DIR"] + "/model.joblib")
"""
RESNET_HANDLER = """
import safetensors.torch, torch
from torch import nn

class Block(nn.Module):
    def __init__(self, given, width):
        super().__init__()
        stride = width // given
        self.conv1, self.bn1 = nn.Conv2d(given, width, 3, stride, 1, bias=False), nn.BatchNorm2d(width)
        self.conv2, self.bn2 = nn.Conv2d(width, width, 3, 1, 1, bias=False), nn.BatchNorm2d(width)
        shorter = [nn.Conv2d(given, width, 1, stride, bias=False), nn.BatchNorm2d(width)]
        self.downsample = nn.Sequential(*shorter[: 2 * (stride > 1)])

    def forward(self, x):
        return (self.bn2(self.conv2(self.bn1(self.conv1(x)).relu_())) + self.downsample(x)).relu_()

class ResNet(nn.Module):
    def __init__(self):
        super().__init__()
        self.conv1, self.bn1 = nn.Conv2d(3, 64, 7, 2, 3, bias=False), nn.BatchNorm2d(64)
        self.pool = nn.MaxPool2d(3, 2, 1)
        self.layer1 = nn.Sequential(Block(64, 64), Block(64, 64))
        self.layer2 = nn.Sequential(Block(64, 128), Block(128, 128))
        self.layer3 = nn.Sequential(Block(128, 256), Block(256, 256))
        self.layer4 = nn.Sequential(Block(256, 512), Block(512, 512))
        self.fc = nn.Linear(512, 1000)

    def forward(self, x):
        x = self.pool(self.bn1(self.conv1(x)).relu_())
        return self.fc(self.layer4(self.layer3(self.layer2(self.layer1(x)))).mean((2, 3)))

def model_fn(folder):
    model = ResNet()
    model.load_state_dict(safetensors.torch.load_file(folder + "/model.safetensors"))
    return model.eval()

def output_fn(logits, accept):
    return [int(row.argmax()) for row in logits]
"""
# These photos show ImageNet classes. On others the model is uncertain, and int8 often changes its prediction.
PHOTOS = ["chelsea.png", "coffee.png", "motorcycle_left.png", "motorcycle_right.png"]
ROUNDS = 7
MEASUREMENT_SECONDS = 0.5


def random_crops(count: int) -> Any:
    """Returns square crops that span most of a photograph's height, normalized for ImageNet models."""
    from PIL import Image

    skimage_spec = importlib.util.find_spec("skimage")
    assert skimage_spec and skimage_spec.origin, "scikit-image is not installed"

    folder = Path(skimage_spec.origin).parent / "data"
    rng = numpy.random.default_rng(0)
    rows = []
    for number in range(count):
        photo = Image.open(folder / PHOTOS[number % len(PHOTOS)]).convert("RGB")
        side = int(min(photo.size) * rng.uniform(0.7, 1))
        left, top = (int(rng.integers(size - side + 1)) for size in photo.size)
        crop = numpy.asarray(photo.resize((224, 224), box=(left, top, left + side, top + side)))
        rows.append((crop / 255 - [0.485, 0.456, 0.406]) / [0.229, 0.224, 0.225])
    return numpy.array(rows, numpy.float32).transpose(0, 3, 1, 2).copy()


class OptimizeBenchmark:
    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster

    def forest(self, _: int) -> tuple[list[str], bytes, str]:
        from sklearn.datasets import load_iris

        numpy.savetxt("iris.csv", numpy.column_stack(load_iris(return_X_y=True)), "%g", ",")
        self.cluster.run_json("run", "--name", "forest", "--", sys.executable, "-c", FOREST_SCRIPT)
        return ["--data", "iris.csv", "--label", "4"], b"5.1,3.5,1.4,0.2", "text/csv"

    def resnet(self, rows: int) -> tuple[list[str], bytes, str]:
        from huggingface_hub import hf_hub_download

        weights = hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors")
        Path("inference.py").write_text(RESNET_HANDLER)
        copy_script = "import shutil, sys; [shutil.copy(it, sys.argv[1]) for it in sys.argv[2:]]"
        files = ["$CLUSTER_MODEL_DIR", weights, "inference.py"]
        self.cluster.run_json(
            "run", "--name", "resnet", "--", sys.executable, "-c", copy_script, *files
        )

        numpy.save("photos.npy", images := random_crops(rows))
        numpy.save(body := io.BytesIO(), images[:1])
        options = ["--data", "photos.npy", "--int8", "--agreement", "0.95"]
        return options, body.getvalue(), "application/x-npy"

    def digits(self, _: int) -> tuple[list[str], bytes, str]:
        from sklearn.datasets import load_digits

        self.cluster.run_json("example", "digits")
        self.cluster.run_json("submit", "digits/job.toml", "--follow")
        numpy.savetxt("digits.csv", numpy.column_stack(load_digits(return_X_y=True)), "%g", ",")
        body = Path("digits/sample.json").read_bytes()
        return ["--data", "digits.csv", "--label", "64"], body, "application/json"

    def compare(self, name: str, rows: int) -> None:
        # The method named after the model creates it, and returns its `optimize` options and a sample request.
        options, body, content_type = getattr(self, name)(rows)
        status = self.cluster.run_json("optimize", name, *options, "--speedup", "0")["status"]
        # Version 1 is the original model, and version 2 the optimized model.
        urls = [
            self.cluster.run_json("deploy", f"{name}:{version}", "--name", f"{name}-{version}")[
                "url"
            ]
            for version in (1, 2)
        ]

        # Discard the first round as warm-up.
        rounds = [
            [measure_median_latency(url, body, content_type) for url in urls]
            for _ in range(ROUNDS + 1)
        ][1:]
        for version in (1, 2):
            self.cluster.run_json("stop", f"{name}-{version}")

        original_ms, optimized_ms = (
            1e3 * statistics.median(side) for side in zip(*rounds, strict=True)
        )
        ratios = sorted(old / new for old, new in rounds)
        metrics = status["metrics"]
        print(
            f"{name}: {original_ms:.2f} ms -> {optimized_ms:.2f} ms over HTTP, {statistics.median(ratios):.2f} "
            f"times as fast ({ratios[0]:.2f} to {ratios[-1]:.2f}); `cluster optimize` measured "
            f"{metrics['original_latency_ms']:.3f} ms -> {metrics['latency_ms']:.3f} ms, "
            f"{metrics['speedup']:.2f} times; {metrics['agreement']:.1%} of {metrics['rows']:.0f} answers are "
            "the same",
            flush=True,
        )


def measure_median_latency(url: str, body: bytes, content_type: str) -> float:
    """Returns the median latency of sequential requests, in seconds."""
    address = urllib.parse.urlsplit(url)
    seconds = list[float]()
    connection = http.client.HTTPConnection(address.netloc)
    while sum(seconds) < MEASUREMENT_SECONDS:
        start = time.perf_counter()
        connection.request("POST", address.path, body, {"Content-Type": content_type})
        response = connection.getresponse()
        text = response.read()
        seconds.append(time.perf_counter() - start)
        assert response.status == 200, text

    connection.close()
    return statistics.median(seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path, help="the path of the program")
    parser.add_argument("--models", default="forest,resnet,digits")
    parser.add_argument("--rows", type=int, default=136, help="photographs for ResNet-18")
    args = parser.parse_args()

    with tempfile.TemporaryDirectory() as folder:
        cluster = Cluster(args.cluster, Path(folder))
        os.chdir(folder)
        # Otherwise the built-in server would wait 2 ms for further requests.
        Path("cluster.toml").write_text('[serve]\nbatch_wait = "0ms"\n')
        bench = OptimizeBenchmark(cluster)
        with cluster.up("--slots=4", stderr=subprocess.DEVNULL):
            for name in args.models.split(","):
                bench.compare(name, args.rows)


if __name__ == "__main__":
    main()
