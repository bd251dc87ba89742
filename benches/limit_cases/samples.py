"""Inputs and models that the cases of several sections need."""

import functools
import gzip
import json
import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from .rig import ROLE, Body, Cluster, Refused

MIB = 1 << 20
# Answers `bytes N` with so many, sleeps for `sleep N`, and else tells the size of the request.
HANDLER = """import time
def model_fn(folder): pass
def transform_fn(model, body, kind, accept):
    word, _, number = (body.encode() if isinstance(body, str) else body)[:20].partition(b" ")
    if word == b"sleep": time.sleep(int(number))
    return bytes(int(number)) if word == b"bytes" else str(len(body))
"""


def words(count: int, prefix: str = "w") -> list[str]:
    return [f"{prefix}{number}" for number in range(count)]


def flags(flag: str, count: int, form: str = "w{}") -> list[str]:
    return [f"{flag}={form.format(number)}" for number in range(count)]


def size(document: Any) -> int:
    return len(json.dumps(document, separators=(",", ":")))


def tags(total: int, each: int) -> dict[str, str]:
    """Tags that have so many bytes as pairs in JSON."""
    sizes = [min(each, total - start) for start in range(0, total, each)]
    return {f"{number:04}": "x" * (it - size(["0000", ""])) for number, it in enumerate(sizes)}


def block(c: Cluster, folder: str) -> Path:
    """A file in the place of a folder of the store, so that even root cannot write there."""
    if (path := c.store / folder).exists():
        os.rename(path, c.folder / c.name())
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    return path


def submit(c: Cluster, **more: Any) -> str:
    """A command, without the start of a client."""
    spec = {"name": c.name(), "argv": ["sleep", "999"], "ranks": 1, "folder": str(c.work)}
    return str(c.command("submit", spec=spec | more)["record"]["id"])


def training_job(c: Cluster, script: str, name: str = "", **more: Any) -> str:
    image = "x/sagemaker-scikit-learn:1.2-1-cpu-py3"
    algorithm = {"TrainingImage": image, "TrainingInputMode": "File"}
    c.aws("sagemaker").create_training_job(
        TrainingJobName=(name := name or c.name()),
        RoleArn=ROLE,
        AlgorithmSpecification=algorithm | {"ContainerEntrypoint": ["sh", "-c", script]},
        OutputDataConfig={"S3OutputPath": "s3://bucket/out"},
        ResourceConfig={"InstanceType": "ml.m5.large", "InstanceCount": 1, "VolumeSizeInGB": 1},
        **more,
    )
    return name


def invoke(c: Cluster, endpoint: str, body: Body, route: str = "invocations", **more: Any) -> str:
    return c.http("POST", f"/endpoints/{endpoint}/{route}", body, **more)


def curves(c: Cluster, *words: str) -> dict[str, Any]:
    found = c.json("metrics", *words)["curves"]
    return {it["metric"]: it for it in found if not it["metric"].startswith("system:")}


def zeros(count: int) -> Iterator[bytes]:
    return (bytes(min(MIB, count - start)) for start in range(0, count, MIB))


def packed(head: bytes, piece: bytes, times: int, tail: bytes = b"") -> bytes:
    """gzip's form of a huge text, in which `piece` is repeated."""
    return gzip.compress(head) + gzip.compress(piece) * times + gzip.compress(tail)


def png(width: int, height: int, colour: int = 0, is_whole: bool = True) -> bytes:
    """A black picture. `colour`: 0 is grey, and 6 RGBA."""

    def chunk(data: bytes) -> bytes:
        return struct.pack(">I", len(data) - 4) + data + struct.pack(">I", zlib.crc32(data))

    head = b"IHDR" + struct.pack(">IIBBBBB", width, height, 8, colour, 0, 0, 0)
    pixels = bytes((1 + width * (4 if colour else 1)) * height * is_whole)
    return b"\x89PNG\r\n\x1a\n" + b"".join(
        map(chunk, [head, b"IDAT" + zlib.compress(pixels), b"IEND"])
    )


def many_files(folder: Path, count: int, content: bytes = b"", end: str = "") -> Path:
    """Hard links, which take less time and room than files."""
    for start in range(0, count, 1000):
        (below := folder / str(start)).mkdir(parents=True)
        (below / f"0{end}").write_bytes(content)
        at = os.open(below, os.O_RDONLY)
        for number in range(1, min(1000, count - start)):
            os.link(f"0{end}", f"{number}{end}", src_dir_fd=at, dst_dir_fd=at)
        os.close(at)
    return folder


def saved(c: Cluster, files: dict[str, str]) -> str:
    """The model of a program that saves these files."""
    code = f"import os\nfor name, text in {files!r}.items():\n"
    return c.python(code + " open(os.environ['CLUSTER_MODEL_DIR'] + '/' + name, 'w').write(text)")


@functools.cache
def handler(c: Cluster) -> str:
    return saved(c, {"inference.py": HANDLER})


@functools.cache
def deploy(c: Cluster, model: str, *options: str) -> str:
    c.cli("deploy", model, "--name", name := c.name(), *options)
    return name


def endpoint(c: Cluster, *options: str) -> str:
    return deploy(c, handler(c), *options)


def job_file(c: Cluster, algorithm: str, data: Path | str, more: str = "", **settings: Any) -> Path:
    lines = "".join(f"{key} = {json.dumps(it)}\n" for key, it in settings.items())
    head = f"name = '{c.name()}'\nalgorithm = '{algorithm}'\nchannels.train.uri = '{data}'\n"
    return c.file(f"{head}{more}\n[hyperparameters]\n{lines}", "job.toml")


def train(c: Cluster, algorithm: str, data: Path | str, more: str = "", **settings: Any) -> str:
    """The name of the model."""
    file = job_file(c, algorithm, data, more, **settings)
    c.cli("submit --follow", file)
    return file.read_text().split("'")[1]


TINY = {"layers": 1, "width": 8, "heads": 1}
ONE_STEP = "stop.max_steps = 1\nbatch = { global = 1, lanes = 1 }"


@functools.cache
def language_model(c: Cluster) -> str:
    return train(c, "transformer", c.file("a b c d\n" * 999, "a.txt"), ONE_STEP, **TINY)


def ended(c: Cluster, kind: str, name: str) -> Any:
    """Waits for the end of a record, and returns its status. A failure is a refusal."""
    c.until(lambda: c.record(kind, name)["status"]["ended_ms"])
    if (status := c.record(kind, name)["status"])["phase"] != "succeeded":
        raise Refused(json.dumps(status))
    return status
