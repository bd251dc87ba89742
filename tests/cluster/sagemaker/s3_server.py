"""Tests which members and settings reach the S3 server that holds the store, with roles on."""

import json
import os
from typing import Any

import boto3
from support import cluster, refused, s3, same

# `s3` talks to the server itself.
server = s3
BUCKET = {"Bucket": "audit"}
TAGS = [{"Key": "team", "Value": "risk"}]
SWITCHES = ["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"]


def connect(user: str) -> Any:
    key_id, secret = cluster("key", "create", "--user", user)[-1]["key"].split(".")
    url = os.environ["AWS_ENDPOINT_URL"]
    return boto3.client(
        "s3", endpoint_url=url, aws_access_key_id=key_id, aws_secret_access_key=secret
    )


cluster("project", "add", "risk", "--bucket", "audit")
cluster("user", "add", "ada", "--administrator")
cluster("user", "add", "max", "--role", "risk=member", "--without-roles")
cluster("user", "add", "vic", "--role", "risk=viewer")
administrator, member, viewer = map(connect, ("ada", "max", "vic"))
cluster("roles", "on", "--strict=false")

# An invalid name does not reach the server.
refused("InvalidBucketName", administrator.create_bucket, Bucket="My_Bucket")

# Object Lock reaches the server.
member.create_bucket(
    **BUCKET, ObjectLockEnabledForBucket=True, CreateBucketConfiguration={"Tags": TAGS}
)
record = BUCKET | {"Key": "record"}
retention = {"ObjectLockMode": "COMPLIANCE", "ObjectLockRetainUntilDate": "2040-01-01"}
version = member.put_object(**record, Body=b"1", **retention, ExpectedBucketOwner="000000000000")[
    "VersionId"
]
same(member.head_object(**record)["ObjectLockMode"], "COMPLIANCE")
refused("AccessDenied", member.delete_object, **record, VersionId=version)

# An ACL does not.
member.put_object(**BUCKET, Key="private", Body=b"1", ACL="public-read")
same(len(server.get_object_acl(**BUCKET, Key="private")["Grants"]), 1)

# The bucket's settings are the server's.
same(viewer.get_bucket_tagging(**BUCKET)["TagSet"], TAGS)
refused("AccessDenied", viewer.delete_bucket_tagging, **BUCKET)
member.delete_bucket_tagging(**BUCKET)
refused("NoSuchTagSet", server.get_bucket_tagging, **BUCKET)
refused("AccessDenied", administrator.put_bucket_tagging, Bucket="store", Tagging={"TagSet": TAGS})

# Only an administrator can weaken the public access block.
closed, opened = dict.fromkeys(SWITCHES, True), dict.fromkeys(SWITCHES, False)
member.put_public_access_block(**BUCKET, PublicAccessBlockConfiguration=closed)
refused(
    "administrator", member.put_public_access_block, **BUCKET, PublicAccessBlockConfiguration=opened
)
refused("administrator", member.delete_public_access_block, **BUCKET)
same(server.get_public_access_block(**BUCKET)["PublicAccessBlockConfiguration"], closed)
administrator.delete_public_access_block(**BUCKET)
refused("NoSuchPublicAccessBlockConfiguration", member.get_public_access_block, **BUCKET)

# The same holds for the protection of earlier versions.
member.put_bucket_versioning(**BUCKET, VersioningConfiguration={"Status": "Enabled"})
refused(
    "administrator",
    member.put_bucket_versioning,
    **BUCKET,
    VersioningConfiguration={"Status": "Suspended"},
)
refused("administrator", member.delete_bucket_lifecycle, **BUCKET)
refused("administrator", member.delete_bucket_encryption, **BUCKET)

# A policy would grant access on the server, so it stays in the cluster.
statement = {
    "Effect": "Allow",
    "Principal": {"Service": "sagemaker.amazonaws.com"},
    "Action": "s3:*",
}
policy = json.dumps({"Statement": [statement]})
member.put_bucket_policy(**BUCKET, Policy=policy)
same(viewer.get_bucket_policy(**BUCKET)["Policy"], policy)
refused("NoSuchBucketPolicy", server.get_bucket_policy, **BUCKET)
member.delete_bucket_policy(**BUCKET)
refused("NoSuchBucketPolicy", member.get_bucket_policy, **BUCKET)
refused("does not forward", administrator.put_bucket_acl, **BUCKET, ACL="public-read")
