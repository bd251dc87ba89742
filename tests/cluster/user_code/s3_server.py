"""Tests the folder-backed S3 server: listings, conditional requests, multipart uploads and oversized requests."""

import base64
import hashlib
import zlib
from concurrent.futures import ThreadPoolExecutor

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

config = Config(parameter_validation=False, retries={"total_max_attempts": 1})
s3 = boto3.client("s3", config=config)
bucket = {"Bucket": "near"}
s3.create_bucket(**bucket)


def error_code(call, **request):
    try:
        call(**request)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return None


def assert_equal(actual, expected):
    assert actual == expected, f"found {actual!r:.500}, expected {expected!r:.500}"


keys = ["a\x01", "a+b", "d/", "d/1", "p%20q"]
etags = [s3.put_object(**bucket, Key=key, Body=b"1")["ETag"] for key in keys]
for operation, result_key in (
    ("objects", "Contents"),
    ("objects_v2", "Contents"),
    ("object_versions", "Versions"),
):
    response = (
        s3.get_paginator(f"list_{operation}").paginate(**bucket, MaxKeys=1).build_full_result()
    )
    assert_equal([entry["Key"] for entry in response[result_key]], keys)

response = s3.list_objects_v2(**bucket, EncodingType="url", Delimiter="/", StartAfter="a ")
assert_equal([entry["Key"] for entry in response["Contents"]], ["a%2Bb", "p%2520q"])
assert_equal([response["StartAfter"], response["CommonPrefixes"]], ["a%20", [{"Prefix": "d/"}]])

# When several writers expect the same ETag, exactly one wins.
object_args = bucket | {"Key": "d/1"}
with ThreadPoolExecutor(8) as pool:
    codes = list(
        pool.map(
            lambda n: error_code(s3.put_object, **object_args, Body=b"x" * n, IfMatch=etags[3]),
            range(8),
        )
    )
assert_equal([codes.count(None), codes.count("PreconditionFailed")], [1, 7])
assert_equal(s3.get_object(**object_args)["Body"].read(), b"x" * codes.index(None))
assert_equal(error_code(s3.delete_object, **object_args, IfMatch=etags[3]), "PreconditionFailed")
assert_equal(error_code(s3.delete_object, **object_args, VersionId="older"), "InvalidArgument")
assert_equal(error_code(s3.put_object, **bucket, Key="none", IfMatch=etags[3]), "NoSuchKey")

pieces = [b"a" * (5 << 20), b"b"]
full_object_crc = base64.b64encode(zlib.crc32(b"".join(pieces)).to_bytes(4, "big")).decode()
composite_sha256 = base64.b64encode(
    hashlib.sha256(b"".join(hashlib.sha256(piece).digest() for piece in pieces)).digest()
).decode()
for algorithm, kind, checksum in (
    ("CRC32", "FULL_OBJECT", full_object_crc),
    ("SHA256", "COMPOSITE", f"{composite_sha256}-2"),
):
    name = f"Checksum{algorithm}"
    checksum_args = {"ChecksumAlgorithm": algorithm}
    upload = object_args | {
        "UploadId": s3.create_multipart_upload(**object_args, **checksum_args, ChecksumType=kind)[
            "UploadId"
        ]
    }
    parts = [
        {
            "PartNumber": number,
            "ETag": s3.upload_part(**upload, **checksum_args, PartNumber=number, Body=piece)[
                "ETag"
            ],
        }
        for number, piece in enumerate(pieces, 1)
    ]
    assert_equal(s3.list_parts(**upload, MaxParts=1)["IsTruncated"], True)

    upload["MultipartUpload"] = {"Parts": parts}
    assert_equal(
        error_code(s3.complete_multipart_upload, **upload, **{name: "AAAAAA=="}), "BadDigest"
    )
    for _ in ("first", "repeated"):
        assert_equal(s3.complete_multipart_upload(**upload, **{name: checksum})[name], checksum)

    assert_equal(s3.get_object(**object_args, PartNumber=2)["Body"].read(), b"b")
    response = s3.get_object_attributes(
        **object_args, ObjectAttributes=["ETag", "Checksum", "ObjectParts"]
    )
    assert_equal(
        [
            response["Checksum"][name],
            response["ObjectParts"]["TotalPartsCount"],
            response["ETag"][-2:],
        ],
        [checksum, 2, "-2"],
    )

missing_objects = {"Objects": [{"Key": f"gone/{number}"} for number in range(1001)]}
assert_equal(len(s3.delete_objects(**bucket, Delete=missing_objects)["Deleted"]), 1001)

# XML cannot represent this key, so the batch delete below cannot remove it.
s3.delete_object(**bucket, Key=keys[0])
boto3.resource("s3").Bucket("near").object_versions.delete()
s3.delete_bucket(**bucket)

sagemaker = boto3.client("sagemaker", config=config)
for count in (51, 100_000):
    many = [{"Key": "k", "Value": "v"}] * count
    assert_equal(
        error_code(sagemaker.create_model, ModelName="m", Tags=many), "ValidationException"
    )
