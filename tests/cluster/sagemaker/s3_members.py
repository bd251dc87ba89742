"""Sends every S3 member that is not applied, to a cluster that refuses ignored protections.

The classes come from `members/s3.toml`, and the requests from botocore's model. Prints the texts
that the coordinator's log must contain.
"""

import json
import pathlib
import tomllib
from typing import Any

from botocore import xform_name
from botocore.exceptions import ClientError
from support import put, refused, s3

TABLE = pathlib.Path(__file__).parents[3] / "frontends/sagemaker/src/members/s3.toml"
REQUIRED_VALUES = {
    "Bucket": "mine",
    "Key": "object",
    "CopySource": "mine/object",
    "PartNumber": 1,
    "UploadId": "0",
    "ObjectAttributes": ["ETag"],
}
VALUES_BY_TYPE = {
    "string": "x" * 32,
    "boolean": True,
    "timestamp": "2040-01-01",
    "integer": 1,
    "long": 1,
}
# Local buckets apply these, which `bucket_settings.py` tests.
APPLIED_ON_FOLDERS = {"ExpectedBucketOwner", "ExpectedSourceBucketOwner", "Tagging"}


def send(operation: str, member: str) -> None:
    shape = s3.meta.service_model.operation_model(operation).input_shape
    request: dict[str, Any] = {name: REQUIRED_VALUES[name] for name in shape.required_members}
    request[member] = VALUES_BY_TYPE[shape.members[member].type_name]
    getattr(s3, xform_name(operation))(**request)


put("object", b"1")
expected_log_texts = []
for operation, classes in tomllib.loads(TABLE.read_text())["operations"].items():
    for member in {
        *classes.get("refused", {}),
        *classes.get("protections", {}),
    } - APPLIED_ON_FOLDERS:
        # botocore adds the MD5 of a customer's key, and the refusal names only one member.
        refused(member.removesuffix("MD5"), send, operation, member)

    for member in classes.get("reported", {}).keys() - APPLIED_ON_FOLDERS:
        try:
            send(operation, member)
        except ClientError as error:
            # There is no such upload.
            assert error.response["ResponseMetadata"]["HTTPStatusCode"] < 500, error
        expected_log_texts.append(f"{operation}: `{member}` has no effect")

print(json.dumps({"expected_log_texts": expected_log_texts}))
