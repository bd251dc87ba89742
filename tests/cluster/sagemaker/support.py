"""What the scripts in this folder share."""

import hashlib
import io
import json
import os
import platform
import struct
import subprocess
import sys
import tarfile
import time
import zlib
from typing import Any

import boto3
from botocore.exceptions import ClientError, WaiterError

s3, sagemaker = boto3.client("s3"), boto3.client("sagemaker")
s3.create_bucket(Bucket="mine")
ROLE = "arn:aws:iam::000000000000:role/cohort"
SIDE, SQUARE = 64, 24
SKLEARN = "x/sagemaker-scikit-learn:1.2-1-cpu-py3"


def cluster(*words: str, fails_with: str = "") -> list[Any]:
    """Runs the program as the user bob. The script's arguments name it, and the cluster's folder."""
    command = [sys.argv[1], "--dir", sys.argv[-1], "--json", *words]
    ended = subprocess.run(
        command, capture_output=True, text=True, env=os.environ | {"USER": "bob"}, check=False
    )
    assert (ended.returncode != 0) == bool(
        fails_with
    ) and fails_with in ended.stdout + ended.stderr, ended
    return [json.loads(line) for line in ended.stdout.splitlines() if line.startswith("{")]


def put(key, body, **more):
    return s3.put_object(Bucket="mine", Key=key, Body=body, **more)


def get(key, **more):
    return s3.get_object(Bucket="mine", Key=key, **more)["Body"].read()


def pack(files, mode="w"):
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode=mode) as archive:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            archive.addfile(entry, io.BytesIO(content))
    return packed.getvalue()


def write_image(path, files, **config):
    """An archive as `docker save` writes it."""
    layer = pack(files)
    description = {
        "architecture": "arm64" if platform.machine() == "aarch64" else "amd64",
        "config": {"Env": ["PATH=/bin", "LD_LIBRARY_PATH=/lib"], **config},
        "rootfs": {"diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config", "Layers": ["layer"]}]
    parts = {"manifest.json": manifest, "config": description}
    parts = {name: json.dumps(part).encode() for name, part in parts.items()}
    path.write_bytes(pack({**parts, "layer": layer}))
    return str(path)


def square(colour, ground, left, top):
    """A PNG file."""

    def chunk(kind, data):
        return (
            struct.pack(">I", len(data)) + kind + data + struct.pack(">I", zlib.crc32(kind + data))
        )

    empty = b"\0" + ground * SIDE
    full = empty[: 1 + 3 * left] + colour * SQUARE + empty[1 + 3 * (left + SQUARE) :]
    rows = b"".join(full if top <= row < top + SQUARE else empty for row in range(SIDE))
    head = chunk(b"IHDR", struct.pack(">IIBBBBB", SIDE, SIDE, 8, 2, 0, 0, 0))
    return b"\x89PNG\r\n\x1a\n" + head + chunk(b"IDAT", zlib.compress(rows)) + chunk(b"IEND", b"")


def same(found, expected):
    assert found == expected, f"found {found!r:.500}, expected {expected!r:.500}"


def until(find):
    deadline = time.monotonic() + 240
    while not (found := find()):
        assert time.monotonic() < deadline, "it has not happened"
        time.sleep(0.1)
    return found


def refused(words, call, *arguments, **request):
    try:
        call(*arguments, **request)
    except ClientError as error:
        assert words in str(error), error
    else:
        raise AssertionError(f"accepted, expected {words}")


def instances(count):
    return {"InstanceType": "ml.m5.large", "InstanceCount": count, "VolumeSizeInGB": 1}


def channel(name, key, distribution="FullyReplicated", kind="S3Prefix", **more):
    source = {
        "S3DataType": kind,
        "S3Uri": f"s3://mine/{key}",
        "S3DataDistributionType": distribution,
    }
    return {"ChannelName": name, "DataSource": {"S3DataSource": source}, **more}


def start(name, count=1, image=SKLEARN, script=None, **more):
    algorithm = {"TrainingImage": image, "TrainingInputMode": "File"}
    algorithm |= {"ContainerEntrypoint": ["sh", "-c", script]} if script else {}
    request = {
        "OutputDataConfig": {"S3OutputPath": "s3://mine/out"},
        "ResourceConfig": instances(count),
        **more,
    }
    sagemaker.create_training_job(
        TrainingJobName=name, RoleArn=ROLE, AlgorithmSpecification=algorithm, **request
    )


def end(name):
    try:
        sagemaker.get_waiter("training_job_completed_or_stopped").wait(TrainingJobName=name)
    except WaiterError as error:
        raise AssertionError(error.last_response.get("FailureReason")) from error
    return sagemaker.describe_training_job(TrainingJobName=name)
