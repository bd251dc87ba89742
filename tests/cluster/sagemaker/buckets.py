"""S3 on a folder."""

import io
import os

import requests
from botocore import UNSIGNED
from botocore.config import Config
from support import *

keys = ["a+b %41", "d/1", "d/2", "long/" + "x" * 250, "ü&<"]
tags = [put(key, b"123")["ETag"] for key in keys]
for operation in ("list_objects", "list_objects_v2"):
    pages = lambda **more: s3.get_paginator(operation).paginate(Bucket="mine", MaxKeys=1, **more).build_full_result()
    same([(one["Key"], one["ETag"]) for one in pages()["Contents"]], list(zip(keys, tags)))
    same(pages(Delimiter="/")["CommonPrefixes"], [{"Prefix": "d/"}, {"Prefix": "long/"}])
same([get("d/1", Range=f"bytes={part}") for part in ("1-1", "1-", "-1", "-9")], [b"2", b"23", b"3", b"123"])
refused("InvalidRange", get, "d/1", Range="bytes=3-")
refused("404", s3.head_object, Bucket="mine", Key="d")
refused("NoSuchBucket", s3.put_object, Bucket="missing", Key="x")
refused("cannot both exist", put, "d", b"")
refused("cannot both exist", put, "d/1/x", b"")
refused("304", get, "d/1", IfNoneMatch=tags[1])
refused("PreconditionFailed", get, "d/1", IfMatch='"0"')
refused("PreconditionFailed", put, "d/1", b"4", IfNoneMatch="*")
once = boto3.client("s3", config=Config(signature_version="s3v4", retries={"total_max_attempts": 1}))
refused("BadDigest", once.put_object, Bucket="mine", Key="d/1", Body=b"4", ChecksumCRC32="AAAAAA==")
same(get("d/1"), b"123")

# In parts, over an object that has a checksum.
large = os.urandom(9 << 20)
s3.upload_fileobj(io.BytesIO(large), "mine", "d/1", {"Metadata": {"a": "b"}, "ContentType": "text/csv"})
refused("cannot both exist", once.upload_fileobj, io.BytesIO(large), "mine", "d")
s3.copy({"Bucket": "mine", "Key": "d/1"}, "mine", "d/2")
s3.copy_object(CopySource="mine/d/1", Bucket="mine", Key="d/1")
same([get("d/1"), get("d/2")], [large] * 2)
head = s3.head_object(Bucket="mine", Key="d/1")
same([head["Metadata"], head["ContentType"]], [{"a": "b"}, "text/csv"])
upload = {"Bucket": "mine", "Key": "u"}
upload["UploadId"] = s3.create_multipart_upload(**upload)["UploadId"]
refused("BadDigest", once.upload_part, PartNumber=1, Body=b"4", ChecksumCRC32="AAAAAA==", **upload)
refused("InvalidPart", s3.complete_multipart_upload, MultipartUpload={"Parts": [{"PartNumber": 1}]}, **upload)
refused("NoSuchUpload", s3.complete_multipart_upload, **upload | {"Key": "other"}, MultipartUpload={"Parts": [{"PartNumber": 1}]})
same([(one["Key"], one["UploadId"]) for one in s3.list_multipart_uploads(Bucket="mine")["Uploads"]], [("u", upload["UploadId"])])
s3.abort_multipart_upload(**upload)
refused("NoSuchUpload", s3.list_parts, **upload)

# Both versions of signatures.
for client in (s3, once):
    url = lambda operation, **more: client.generate_presigned_url(operation, {"Bucket": "mine", "Key": "p", **more})
    requests.put(url("put_object"), b"5").raise_for_status()
    answer = requests.get(url("get_object", ResponseContentType="a/b"))
    same([answer.content, answer.headers["content-type"]], [b"5", "a/b"])
    same(requests.get(url("get_object").replace("/p?", "/d/1?")).status_code, 403)
    assert not requests.get(url("get_object").split("?")[0]).ok

# The holder of a URL for an upload may add metadata, but may not turn the upload into a copy.
upload_url = once.generate_presigned_url("put_object", {"Bucket": "mine", "Key": "p"}, ExpiresIn=30 * 86400)
requests.put(upload_url, b"6", headers={"x-amz-meta-a": "b"}).raise_for_status()
same(s3.head_object(Bucket="mine", Key="p")["Metadata"], {"a": "b"})
same(requests.put(upload_url, headers={"x-amz-copy-source": "mine/d/1"}).status_code, 403)
same(get("p"), b"6")

for name in ("My_Bucket", "ab", ".hidden"):
    refused("InvalidBucketName", s3.create_bucket, Bucket=name)

anonymous = boto3.client("s3", config=Config(signature_version=UNSIGNED))
for call in (anonymous.get_object, anonymous.put_object, anonymous.delete_object):
    refused("AccessDenied", call, Bucket="mine", Key="p")

boto3.resource("s3").Bucket("mine").objects.delete()
put("d", b"")
s3.delete_object(Bucket="mine", Key="d")
s3.delete_bucket(Bucket="mine")
same([one["Name"] for one in s3.list_buckets()["Buckets"]], ["cohort"])
