"""Sample inputs and models shared by the limit checks."""

import functools
import gzip
import json
import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from .rig import ROLE, Body, LimitsCluster, RejectedError

MIB = 1 << 20
# An inference script. It responds to the body "bytes N" with N bytes, and to any other body with that body's size.
# For "sleep N", it first sleeps for N seconds.
HANDLER_SOURCE = """import time
def model_fn(folder): pass
def transform_fn(model, body, kind, accept):
    word, _, number = (body.encode() if isinstance(body, str) else body)[:20].partition(b" ")
    if word == b"sleep": time.sleep(int(number))
    return bytes(int(number)) if word == b"bytes" else str(len(body))
"""


def numbered_names(count: int, prefix: str = "w") -> list[str]:
    return [f"{prefix}{number}" for number in range(count)]


def numbered_flags(flag: str, count: int, template: str = "w{}") -> list[str]:
    return [f"{flag}={template.format(number)}" for number in range(count)]


def size(document: Any) -> int:
    return len(json.dumps(document, separators=(",", ":")))


def tags(total: int, bytes_per_tag: int) -> dict[str, str]:
    """Returns tags whose JSON key-value pairs add up to `total` bytes."""
    sizes = [min(bytes_per_tag, total - start) for start in range(0, total, bytes_per_tag)]
    return {f"{number:04}": "x" * (it - size(["0000", ""])) for number, it in enumerate(sizes)}


def block_store_folder(cluster: LimitsCluster, folder: str) -> Path:
    """Replaces a store folder with a file, so that even root cannot write there."""
    if (path := cluster.store / folder).exists():
        os.rename(path, cluster.folder / cluster.name())
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    return path


def submit_command(c: LimitsCluster, **extra_fields: Any) -> str:
    """Submits a command without starting a CLI process, and returns its id."""
    spec = {"name": c.name(), "argv": ["sleep", "999"], "ranks": 1, "folder": str(c.work)}
    return str(c.command("submit", spec=spec | extra_fields)["record"]["id"])


def create_training_job(
    cluster: LimitsCluster, script: str, name: str = "", **extra_fields: Any
) -> str:
    image = "x/sagemaker-scikit-learn:1.2-1-cpu-py3"
    algorithm = {"TrainingImage": image, "TrainingInputMode": "File"}
    cluster.aws("sagemaker").create_training_job(
        TrainingJobName=(name := name or cluster.name()),
        RoleArn=ROLE,
        AlgorithmSpecification=algorithm | {"ContainerEntrypoint": ["sh", "-c", script]},
        OutputDataConfig={"S3OutputPath": "s3://bucket/out"},
        ResourceConfig={"InstanceType": "ml.m5.large", "InstanceCount": 1, "VolumeSizeInGB": 1},
        **extra_fields,
    )
    return name


def invoke(
    c: LimitsCluster, endpoint: str, body: Body, route: str = "invocations", **extra_fields: Any
) -> str:
    return c.http("POST", f"/endpoints/{endpoint}/{route}", body, **extra_fields)


def fetch_curves(cluster: LimitsCluster, *arguments: str) -> dict[str, Any]:
    all_curves = cluster.json("metrics", *arguments)["curves"]
    return {it["metric"]: it for it in all_curves if not it["metric"].startswith("system:")}


def zero_chunks(count: int) -> Iterator[bytes]:
    return (bytes(min(MIB, count - start)) for start in range(0, count, MIB))


def gzip_repeated(head: bytes, piece: bytes, times: int, tail: bytes = b"") -> bytes:
    """Returns gzip data that expands to `head`, `piece` repeated `times` times, and `tail`."""
    return gzip.compress(head) + gzip.compress(piece) * times + gzip.compress(tail)


def black_png(width: int, height: int, colour: int = 0, include_pixels: bool = True) -> bytes:
    """Returns a black PNG image. `colour` is 0 for greyscale or 6 for RGBA."""

    def chunk(data: bytes) -> bytes:
        return struct.pack(">I", len(data) - 4) + data + struct.pack(">I", zlib.crc32(data))

    head = b"IHDR" + struct.pack(">IIBBBBB", width, height, 8, colour, 0, 0, 0)
    pixels = bytes((1 + width * (4 if colour else 1)) * height * include_pixels)
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        map(chunk, [head, b"IDAT" + zlib.compress(pixels), b"IEND"])
    )


def create_many_files(folder: Path, count: int, content: bytes = b"", suffix: str = "") -> Path:
    """Creates `count` files as hard links, which saves time and disk space."""
    for start in range(0, count, 1000):
        (subfolder := folder / str(start)).mkdir(parents=True)
        (subfolder / f"0{suffix}").write_bytes(content)
        folder_fd = os.open(subfolder, os.O_RDONLY)
        for number in range(1, min(1000, count - start)):
            os.link(f"0{suffix}", f"{number}{suffix}", src_dir_fd=folder_fd, dst_dir_fd=folder_fd)
        os.close(folder_fd)
    return folder


def create_model_with_files(cluster: LimitsCluster, files: dict[str, str]) -> str:
    """Runs a script that saves `files` as its model, and returns the model's name."""
    code = f"import os\nfor name, text in {files!r}.items():\n"
    return cluster.python(
        code + " open(os.environ['CLUSTER_MODEL_DIR'] + '/' + name, 'w').write(text)"
    )


@functools.cache
def handler_model(cluster: LimitsCluster) -> str:
    return create_model_with_files(cluster, {"inference.py": HANDLER_SOURCE})


@functools.cache
def deploy(cluster: LimitsCluster, model: str, *options: str) -> str:
    cluster.cli("deploy", model, "--name", name := cluster.name(), *options)
    return name


def handler_endpoint(cluster: LimitsCluster, *options: str) -> str:
    return deploy(cluster, handler_model(cluster), *options)


def write_job_file(
    c: LimitsCluster, algorithm: str, data: Path | str, more: str = "", **settings: Any
) -> Path:
    lines = "".join(f"{key} = {json.dumps(it)}\n" for key, it in settings.items())
    head = f"name = '{c.name()}'\nalgorithm = '{algorithm}'\nchannels.train.uri = '{data}'\n"
    return c.file(f"{head}{more}\n[hyperparameters]\n{lines}", "job.toml")


def train(
    c: LimitsCluster, algorithm: str, data: Path | str, more: str = "", **settings: Any
) -> str:
    """Trains a model and returns its name."""
    file = write_job_file(c, algorithm, data, more, **settings)
    c.cli("submit --follow", file)
    # The name is the first quoted string in the job file.
    return file.read_text().split("'")[1]


TINY_TRANSFORMER = {"layers": 1, "width": 8, "heads": 1}
ONE_STEP = "stop.max_steps = 1\nbatch = { global = 1, lanes = 1 }"


@functools.cache
def language_model(cluster: LimitsCluster) -> str:
    return train(
        cluster,
        "transformer",
        cluster.file("a b c d\n" * 999, "a.txt"),
        ONE_STEP,
        **TINY_TRANSFORMER,
    )


def wait_for_success(cluster: LimitsCluster, kind: str, name: str) -> Any:
    """Waits for a record to finish and returns its status. Raises `RejectedError` unless it succeeded."""
    cluster.wait_until(lambda: cluster.record(kind, name)["status"]["ended_ms"])
    if (status := cluster.record(kind, name)["status"])["phase"] != "succeeded":
        raise RejectedError(json.dumps(status))
    return status
