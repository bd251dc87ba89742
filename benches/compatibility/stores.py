#!/usr/bin/env python3
"""Tests a cluster whose store is on an object storage server.

boto3 reads and writes objects, a job is killed with its cluster and resumed, its model is deployed, and a backup is
restored to another location.

Usage: benches/compatibility/stores.py CLUSTER SERVER... [--only objects] [--tests COMMAND]
Needs boto3 and `openssl`. The script starts each server on loopback:

  seaweedfs  S3 with TLS, a private CA and virtual hosts; needs `weed` (conda-forge)
  azurite    Azure; needs `azurite-blob` (npm: azurite)
  google     tests/google_storage.py, a mock of Google Cloud Storage
  profile    S3 with a credential process, as in single sign-on; needs COHORT_MOTO_SERVER

COMMAND runs with the settings in COHORT_TEST_STORE. For the store's own tests, use
`cargo nextest run -p cohort-checkpoint real_server a_large_model`.
"""

import argparse
import io
import json
import os
import random
import shlex
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import boto3
from botocore.exceptions import ClientError

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.object_stores import (
    BUCKET,
    JOB_TOML,
    SECRET,
    TRAINING_TEXT,
    StoreHarness,
    azurite,
    client,
    create_harness,
    google,
    kill,
    profile,
    seaweedfs,
    wait_for,
)


def error_code_of(action: Callable[[], object]) -> str:
    try:
        action()
    except ClientError as error:
        return str(error.response["Error"]["Code"])
    raise AssertionError("it was not refused")


def check_objects(harness: StoreHarness) -> None:
    """Exercises the S3 API with boto3, and leaves the training data in the store's `files/data` folder."""
    # `first` is the original cluster. Its backup is later restored as `second`.
    env = harness.ask("first", "env", "--user", "ann")
    url = env["AWS_ENDPOINT_URL"]
    keys = (env["AWS_ACCESS_KEY_ID"], env["AWS_SECRET_ACCESS_KEY"])
    assert "AWS_ENDPOINT_URL_S3" not in env and SECRET not in keys
    sagemaker = boto3.Session(*keys, region_name="us-east-1").client("sagemaker", endpoint_url=url)
    assert sagemaker.list_training_jobs()["TrainingJobSummaries"] == []

    s3 = client(url, *keys)
    # Only an S3 store has a key prefix, so later checks use the prefix to tell S3 from the other stores.
    bucket, key_prefix = (BUCKET, "first/files/") if harness.scheme == "s3" else ("cohort", "")
    bucket_setting = f"DefaultS3Bucket: {json.dumps(bucket) if key_prefix else bucket}"
    assert bucket_setting in Path(env["SAGEMAKER_USER_CONFIG_OVERRIDE"]).read_text()

    def object_location(key: str) -> dict[str, str]:
        return {"Bucket": bucket, "Key": key_prefix + key}

    def list_keys(prefix: str, operation: str = "list_objects_v2", **options: str) -> list[str]:
        pages = s3.get_paginator(operation).paginate(
            Bucket=bucket, Prefix=key_prefix + prefix, PaginationConfig={"PageSize": 2}, **options
        )
        listed_keys = pages.search("[Contents[].Key, CommonPrefixes[].Prefix][]")
        return sorted(key.removeprefix(key_prefix) for key in listed_keys if key)

    s3.put_object(
        **object_location("data/text.txt"),
        Body=TRAINING_TEXT,
        ContentType="text/x",
        Metadata={"by": "ann"},
    )
    head = s3.head_object(**object_location("data/text.txt"))
    assert (head["ContentLength"], head["ContentType"]) == (len(TRAINING_TEXT), "text/x"), head
    assert {name.lower(): it for name, it in head["Metadata"].items()} == {"by": "ann"}, head

    for byte_range, expected in {
        "3-4": TRAINING_TEXT[3:5],
        "2000-": TRAINING_TEXT[2000:],
        "-9": TRAINING_TEXT[-9:],
    }.items():
        part = s3.get_object(**object_location("data/text.txt"), Range=f"bytes={byte_range}")
        assert part["Body"].read() == expected, byte_range

    conditional_put = object_location("data/text.txt") | {"Body": "other", "IfNoneMatch": "*"}
    assert error_code_of(lambda: s3.put_object(**conditional_put)) == "PreconditionFailed"
    assert error_code_of(lambda: s3.get_object(**object_location("data/none"))) == "NoSuchKey"

    if harness.scheme != "s3":
        # Google and Azure never see these members, so the cluster must check them.
        upload = object_location("data/none") | {"Body": "a"}
        hold = {"ObjectLockLegalHoldStatus": "ON"}
        assert error_code_of(lambda: s3.put_object(**upload, **hold)) == "NotImplemented"
        wrong_checksum = {"ChecksumCRC32": "AAAAAA=="}
        assert error_code_of(lambda: s3.put_object(**upload, **wrong_checksum)) == "BadDigest"

    names = ["o/a", "o/a b+c%20&<ü>.txt", "o/ab", "o/b/1", "o/b/2", "o/empty"]
    for name in names:
        s3.put_object(**object_location(name), Body=b"" if name == "o/empty" else name.encode())
    assert s3.get_object(**object_location(names[1]))["Body"].read() == names[1].encode()
    assert list_keys("o/") == names
    # With ListObjects v1, SeaweedFS repeats an encoded key that ends a page.
    v1_keys = list_keys("o/", "list_objects")
    assert (sorted(set(v1_keys)) if key_prefix else v1_keys) == names, v1_keys
    assert list_keys("o/a") == names[:3]
    assert list_keys("o/", Delimiter="/") == [*names[:3], "o/b/", "o/empty"]
    assert list_keys("o/", StartAfter=key_prefix + "o/b/1") == names[4:]

    s3.copy_object(**object_location("o/copy"), CopySource=object_location("o/ab"))
    s3.delete_object(**object_location("o/ab"))
    assert (
        list_keys("o/ab") == []
        and s3.get_object(**object_location("o/copy"))["Body"].read() == b"o/ab"
    )

    # From 8 MiB on, boto3 uploads, copies and downloads in parts.
    large_body = random.Random(1).randbytes(9 << 20)
    downloaded = io.BytesIO()
    s3.upload_fileobj(io.BytesIO(large_body), **object_location("large"))
    s3.copy(object_location("large"), **object_location("larger"))
    s3.download_fileobj(**object_location("larger"), Fileobj=downloaded)
    assert downloaded.getvalue() == large_body

    large_objects = [{"Key": key_prefix + name} for name in ("large", "larger")]
    assert (
        s3.delete_objects(Bucket=bucket, Delete={"Objects": large_objects})["Deleted"]
        == large_objects
    )
    assert list_keys("large") == []

    if key_prefix:
        partly_forbidden = {
            "Objects": [{"Key": f"{key_prefix}o/a"}, {"Key": "first/encryption.json"}]
        }
        assert (
            error_code_of(lambda: s3.delete_objects(Bucket=bucket, Delete=partly_forbidden))
            == "AccessDenied"
        )
        assert "o/a" in list_keys("o/a")
    if not key_prefix:
        assert error_code_of(lambda: s3.create_bucket(Bucket="other")) == "AccessDenied"
        # Azure represents a folder like this when the account has a hierarchical namespace.
        s3.put_object(**object_location("o/b"), Body=b"", Metadata={"hdi_isfolder": "true"})
        assert error_code_of(lambda: s3.get_object(**object_location("o/b"))) == "NoSuchKey"
        assert [it for it in list_keys("o/") if it.startswith("o/b")] == ["o/b/", "o/b/1", "o/b/2"]

    # Read the same objects by their native URIs, as a command's input data.
    data = ["--data", f"in={harness.uri('first/files/o/b')}"]
    script = 'test "$(cat "$CLUSTER_DATA_IN"/*)" = o/b/1o/b/2'
    script += "".join(f' -a -z "${name}"' for name in harness.secrets)
    harness.run(*harness.words("first"), "run", "--name", "reads", *data, "--", "sh", "-c", script)
    print("  boto3 has written, listed, copied and read objects")


def check_job_lifecycle(harness: StoreHarness, cluster_process: subprocess.Popen[str]) -> None:
    def checkpoint_digest(cluster_name: str) -> object:
        return harness.ask(
            cluster_name, "checkpoint", "export", "tiny", "-o", f"{cluster_name}.out"
        )["sha256"]

    (harness.folder / "text.txt").write_bytes(TRAINING_TEXT)
    (harness.folder / "plain.toml").write_text(JOB_TOML.format(uri="text.txt"))
    reference_output = harness.run(
        harness.program, "--json", "--dir", "plain", "submit", "--local", "plain.toml"
    )
    expected = json.loads(reference_output.splitlines()[-1])["sha256"]

    (harness.folder / "job.toml").write_text(
        JOB_TOML.format(uri=harness.uri("first/files/data/text.txt"))
    )
    follower = harness.start(
        *harness.words("first"), "submit", "job.toml", "--follow", is_read=True
    )
    wait_for(follower, "checkpoint")
    kill(cluster_process)
    kill(follower)

    cluster_process = harness.up("first")
    final_status = harness.ask("first", "follow", "tiny")
    # The generation increases each time the job's ranks restart.
    assert final_status["generation"] > 1 and checkpoint_digest("first") == expected, final_status
    print("  a killed job has resumed, and has the weights of an undisturbed one")

    harness.ask("first", "deploy", "tiny")
    original_response = harness.ask("first", "predict", "tiny", "--text=to be", "--temperature=0")[
        "text"
    ]
    harness.ask("first", "backup", harness.uri("backup"))
    kill(cluster_process)

    harness.ask("second", "restore", harness.uri("backup"), harness.config("second"))
    harness.up("second")
    assert checkpoint_digest("second") == expected
    harness.ask("second", "deploy", "tiny")
    assert (
        harness.ask("second", "predict", "tiny", "--text=to be", "--temperature=0")["text"]
        == original_response
    )
    print("  its endpoint gives the same answer after a backup and a restore")


def main() -> None:
    servers = {
        start_server.__name__: start_server
        for start_server in (seaweedfs, azurite, google, profile)
    }
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("servers", nargs="+", choices=servers)
    parser.add_argument("--only", choices=["objects"])
    parser.add_argument("--tests", type=shlex.split)
    args = parser.parse_args()

    for name in args.servers:
        print(name, flush=True)
        with create_harness(args.cluster) as harness:
            servers[name](harness)
            if args.tests:
                settings = json.dumps({"uri": harness.uri("tests")} | harness.tables)
                env = harness.env | {"COHORT_TEST_STORE": settings}
                subprocess.run(args.tests, env=env, check=True)

            cluster_process = harness.up("first")
            check_objects(harness)
            if not args.only:
                check_job_lifecycle(harness, cluster_process)


if __name__ == "__main__":
    main()
