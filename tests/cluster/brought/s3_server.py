"""Listings, conditions and uploads in parts of S3 on a folder, and requests that are far too large."""

import base64
import hashlib
import zlib
from concurrent.futures import ThreadPoolExecutor

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError

config = Config(parameter_validation=False, retries={"total_max_attempts": 1})
s3, bucket = boto3.client("s3", config=config), {"Bucket": "near"}
s3.create_bucket(**bucket)


def code(call, **request):
    try:
        call(**request)
    except ClientError as error:
        return error.response["Error"]["Code"]
    return None


def same(found, expected):
    assert found == expected, f"found {found!r:.500}, expected {expected!r:.500}"


keys = ["a\x01", "a+b", "d/", "d/1", "p%20q"]
tags = [s3.put_object(**bucket, Key=key, Body=b"1")["ETag"] for key in keys]
for operation, member in (
    ("objects", "Contents"),
    ("objects_v2", "Contents"),
    ("object_versions", "Versions"),
):
    found = s3.get_paginator(f"list_{operation}").paginate(**bucket, MaxKeys=1).build_full_result()
    same([one["Key"] for one in found[member]], keys)
found = s3.list_objects_v2(**bucket, EncodingType="url", Delimiter="/", StartAfter="a ")
same([one["Key"] for one in found["Contents"]], ["a%2Bb", "p%2520q"])
same([found["StartAfter"], found["CommonPrefixes"]], ["a%20", [{"Prefix": "d/"}]])

# Of several writers that have seen the same version, one wins.
one = bucket | {"Key": "d/1"}
with ThreadPoolExecutor(8) as pool:
    codes = list(
        pool.map(lambda n: code(s3.put_object, **one, Body=b"x" * n, IfMatch=tags[3]), range(8))
    )
same([codes.count(None), codes.count("PreconditionFailed")], [1, 7])
same(s3.get_object(**one)["Body"].read(), b"x" * codes.index(None))
same(code(s3.delete_object, **one, IfMatch=tags[3]), "PreconditionFailed")
same(code(s3.delete_object, **one, VersionId="older"), "InvalidArgument")
same(code(s3.put_object, **bucket, Key="none", IfMatch=tags[3]), "NoSuchKey")

pieces = [b"a" * (5 << 20), b"b"]
whole = base64.b64encode(zlib.crc32(b"".join(pieces)).to_bytes(4, "big")).decode()
joined = base64.b64encode(
    hashlib.sha256(b"".join(hashlib.sha256(it).digest() for it in pieces)).digest()
).decode()
for algorithm, kind, checksum in (
    ("CRC32", "FULL_OBJECT", whole),
    ("SHA256", "COMPOSITE", f"{joined}-2"),
):
    name, asked = f"Checksum{algorithm}", {"ChecksumAlgorithm": algorithm}
    upload = one | {
        "UploadId": s3.create_multipart_upload(**one, **asked, ChecksumType=kind)["UploadId"]
    }
    parts = [
        {
            "PartNumber": number,
            "ETag": s3.upload_part(**upload, **asked, PartNumber=number, Body=piece)["ETag"],
        }
        for number, piece in enumerate(pieces, 1)
    ]
    same(s3.list_parts(**upload, MaxParts=1)["IsTruncated"], True)
    upload["MultipartUpload"] = {"Parts": parts}
    same(code(s3.complete_multipart_upload, **upload, **{name: "AAAAAA=="}), "BadDigest")
    for _ in ("first", "repeated"):
        same(s3.complete_multipart_upload(**upload, **{name: checksum})[name], checksum)
    same(s3.get_object(**one, PartNumber=2)["Body"].read(), b"b")
    found = s3.get_object_attributes(**one, ObjectAttributes=["ETag", "Checksum", "ObjectParts"])
    same(
        [found["Checksum"][name], found["ObjectParts"]["TotalPartsCount"], found["ETag"][-2:]],
        [checksum, 2, "-2"],
    )

gone = {"Objects": [{"Key": f"gone/{number}"} for number in range(1001)]}
same(len(s3.delete_objects(**bucket, Delete=gone)["Deleted"]), 1001)

# XML cannot hold this key.
s3.delete_object(**bucket, Key=keys[0])
boto3.resource("s3").Bucket("near").object_versions.delete()
s3.delete_bucket(**bucket)

sagemaker = boto3.client("sagemaker", config=config)
for count in (51, 100_000):
    many = [{"Key": "k", "Value": "v"}] * count
    same(code(sagemaker.create_model, ModelName="m", Tags=many), "ValidationException")
