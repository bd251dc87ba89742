"""Tests the default bucket, the settings of local buckets, and the members that they apply."""

import io
import json
import urllib.error
import urllib.request
from typing import Any

import boto3
import requests
from botocore.config import Config
from support import get, put, refused, s3, same

BUCKET = {"Bucket": "settings"}
TAGS = [{"Key": "team", "Value": "a&<b> ü"}]
ACCOUNT = "000000000000"
s3_v4 = boto3.client("s3", config=Config(signature_version="s3v4"))

same(s3.list_objects_v2(Bucket="cohort", Prefix="team")["KeyCount"], 0)

# Unset settings give AWS's errors or defaults.
s3.create_bucket(**BUCKET)
UNSET_ERRORS = {
    "get_bucket_tagging": "NoSuchTagSet",
    "get_bucket_policy": "NoSuchBucketPolicy",
    "get_public_access_block": "NoSuchPublicAccessBlockConfiguration",
    "get_bucket_ownership_controls": "OwnershipControlsNotFoundError",
    "get_bucket_encryption": "ServerSideEncryptionConfigurationNotFoundError",
    "get_bucket_lifecycle_configuration": "NoSuchLifecycleConfiguration",
    "get_bucket_cors": "NoSuchCORSConfiguration",
    "get_bucket_website": "NoSuchWebsiteConfiguration",
    "get_bucket_replication": "ReplicationConfigurationNotFoundError",
    "get_object_lock_configuration": "ObjectLockConfigurationNotFoundError",
}


def assert_nothing_is_set() -> None:
    for operation, code in UNSET_ERRORS.items():
        refused(f"({code})", getattr(s3, operation), **BUCKET)
    assert "Status" not in s3.get_bucket_versioning(**BUCKET)


assert_nothing_is_set()
same([it["Permission"] for it in s3.get_bucket_acl(**BUCKET)["Grants"]], ["FULL_CONTROL"])
refused("NoSuchBucket", s3.put_bucket_tagging, Bucket="missing", Tagging={"TagSet": TAGS})


def policy(effect: str, principal: Any) -> str:
    statement = {"Effect": effect, "Principal": principal, "Action": "s3:*", "Resource": "*"}
    return json.dumps({"Version": "2012-10-17", "Statement": [statement]})


def lifecycle(status: str, **action: Any) -> dict[str, Any]:
    return {"Rules": [{"ID": "old", "Filter": {"Prefix": "tmp/"}, "Status": status, **action}]}


# Settings that would promise something false are refused, with advice.
sse = {"Rules": [{"ApplyServerSideEncryptionByDefault": {"SSEAlgorithm": "AES256"}}]}
cors = {"CORSRules": [{"AllowedMethods": ["GET"], "AllowedOrigins": ["*"]}]}
refused("would not be enforced", s3.put_bucket_policy, **BUCKET, Policy=policy("Deny", "*"))
refused("cluster user set", s3.put_bucket_policy, **BUCKET, Policy=policy("Allow", "*"))
refused("MalformedPolicy", s3.put_bucket_policy, **BUCKET, Policy="{")
refused(
    "store.encryption", s3.put_bucket_encryption, **BUCKET, ServerSideEncryptionConfiguration=sse
)
refused(
    "cluster backup",
    s3.put_bucket_versioning,
    **BUCKET,
    VersioningConfiguration={"Status": "Enabled"},
)
refused(
    "do not run",
    s3.put_bucket_lifecycle_configuration,
    **BUCKET,
    LifecycleConfiguration=lifecycle("Enabled", Expiration={"Days": 1}),
)
refused("CORS rules", s3.put_bucket_cors, **BUCKET, CORSConfiguration=cors)
refused("only a private ACL", s3.put_bucket_acl, **BUCKET, ACL="public-read")
refused(
    "Object Lock",
    s3.put_object_lock_configuration,
    **BUCKET,
    ObjectLockConfiguration={"ObjectLockEnabled": "Enabled"},
)
refused("InvalidTag", s3.put_bucket_tagging, **BUCKET, Tagging={"TagSet": TAGS * 2})
assert_nothing_is_set()

# The others are read back as they were sent.
public_access_block = {"BlockPublicAcls": True, "BlockPublicPolicy": False}
ownership = {"Rules": [{"ObjectOwnership": "BucketOwnerEnforced"}]}
service_policy = policy("Allow", {"Service": "sagemaker.amazonaws.com"})
old_versions = lifecycle("Enabled", NoncurrentVersionExpiration={"NoncurrentDays": 7})
s3.put_bucket_tagging(**BUCKET, Tagging={"TagSet": TAGS})
s3.put_public_access_block(**BUCKET, PublicAccessBlockConfiguration=public_access_block)
s3.put_bucket_ownership_controls(**BUCKET, OwnershipControls=ownership)
s3.put_bucket_policy(**BUCKET, Policy=service_policy)
s3.put_bucket_lifecycle_configuration(**BUCKET, LifecycleConfiguration=old_versions)
s3.put_bucket_versioning(**BUCKET, VersioningConfiguration={"Status": "Suspended"})
s3.put_bucket_acl(**BUCKET, ACL="private")
acl = s3.get_bucket_acl(**BUCKET)
s3.put_bucket_acl(**BUCKET, AccessControlPolicy={"Grants": acl["Grants"], "Owner": acl["Owner"]})

same(s3.get_bucket_tagging(**BUCKET)["TagSet"], TAGS)
same(s3.get_public_access_block(**BUCKET)["PublicAccessBlockConfiguration"], public_access_block)
same(s3.get_bucket_ownership_controls(**BUCKET)["OwnershipControls"], ownership)
same(s3.get_bucket_policy(**BUCKET)["Policy"], service_policy)
same(s3.get_bucket_lifecycle_configuration(**BUCKET)["Rules"], old_versions["Rules"])
same(s3.get_bucket_versioning(**BUCKET)["Status"], "Suspended")
s3.delete_bucket_policy(**BUCKET)
refused("NoSuchBucketPolicy", s3.get_bucket_policy, **BUCKET)

# Settings end with their bucket, and can come with a new one.
s3.delete_bucket(**BUCKET)
s3.create_bucket(**BUCKET)
assert_nothing_is_set()
s3.delete_bucket(**BUCKET)
configuration = {"LocationConstraint": "eu-west-1", "Tags": TAGS}
s3.create_bucket(
    **BUCKET, CreateBucketConfiguration=configuration, ObjectOwnership="BucketOwnerEnforced"
)
same(s3.get_bucket_tagging(**BUCKET)["TagSet"], TAGS)
same(s3.get_bucket_ownership_controls(**BUCKET)["OwnershipControls"], ownership)
s3.delete_bucket(**BUCKET)
refused("InvalidBucketName", s3.create_bucket, Bucket="My_Bucket")
refused("Object Lock", s3.create_bucket, **BUCKET, ObjectLockEnabledForBucket=True)
refused("404", s3.head_bucket, **BUCKET)


def tags_of(key: str) -> dict[str, str]:
    tag_set = s3.get_object_tagging(Bucket="mine", Key=key)["TagSet"]
    return {tag["Key"]: tag["Value"] for tag in tag_set}


# The tags of objects survive copies and multipart uploads, and change nothing else.
tagged = {"Bucket": "mine", "Key": "members/tagged"}
e_tag = put(tagged["Key"], b"1", Tagging="a=1&b=x%26y", ContentType="text/csv")["ETag"]
s3.copy_object(CopySource=tagged, Bucket="mine", Key="members/copy")
s3.copy_object(
    CopySource=tagged,
    Bucket="mine",
    Key="members/retagged",
    Tagging="c=3",
    TaggingDirective="REPLACE",
)
s3.upload_fileobj(io.BytesIO(bytes(9 << 20)), "mine", "members/parts", {"Tagging": "d=4"})
same(
    [tags_of(f"members/{name}") for name in ("copy", "retagged", "parts")],
    [{"a": "1", "b": "x&y"}, {"c": "3"}, {"d": "4"}],
)
s3.put_object_tagging(**tagged, Tagging={"TagSet": TAGS})
same(s3.get_object_tagging(**tagged)["TagSet"], TAGS)
s3.delete_object_tagging(**tagged)
head = s3.head_object(**tagged)
same([tags_of(tagged["Key"]), head["ETag"], head["ContentType"]], [{}, e_tag, "text/csv"])
same(s3.head_object(**tagged, ResponseContentType="a/b")["ContentType"], "a/b")
assert "ServerSideEncryption" not in head

# Conditions and owners are checked, and operations that we lack change no object.
refused("AccessDenied", put, tagged["Key"], b"2", ExpectedBucketOwner="123456789012")
refused(
    "AccessDenied",
    s3.copy_object,
    CopySource="mine/members/parts",
    **tagged,
    ExpectedSourceBucketOwner="123456789012",
)
refused("only the version", s3.get_object_tagging, **tagged, VersionId="3")
refused("NotImplemented", s3.rename_object, **tagged, RenameSource="mine/members/copy")
refused("only a private ACL", s3.put_object_acl, **tagged, ACL="public-read")
s3.put_object_acl(**tagged, ACL="private")
same(get(tagged["Key"], ExpectedBucketOwner=ACCOUNT), b"1")
upload = tagged | {"UploadId": s3.create_multipart_upload(**tagged)["UploadId"]}
refused(
    "PreconditionFailed", s3.abort_multipart_upload, **upload, IfMatchInitiatedTime="2020-01-01"
)
started = s3.list_multipart_uploads(Bucket="mine", Prefix="members/")["Uploads"][0]["Initiated"]
s3.abort_multipart_upload(**upload, IfMatchInitiatedTime=started)


def put_with_url(key: str, **members: str) -> int:
    """Uploads with a presigned URL that has the members as parameters, as JavaScript's SDK does."""

    def add_members(request: Any, **_: Any) -> None:
        request.params = members

    s3_v4.meta.events.register("before-sign.s3", add_members)
    url = s3_v4.generate_presigned_url("put_object", {"Bucket": "mine", "Key": key})
    s3_v4.meta.events.unregister("before-sign.s3", add_members)
    try:
        with urllib.request.urlopen(urllib.request.Request(url, b"3", method="PUT")) as response:
            return int(response.status)
    except urllib.error.HTTPError as error:
        return error.code


def post_with_form(key: str, fields: dict[str, str]) -> int:
    conditions = [{name: value} for name, value in fields.items()]
    form = s3_v4.generate_presigned_post("mine", key, fields, conditions)
    # Only with an SDK's header does the cluster's port pass a form to S3.
    headers = {"amz-sdk-invocation-id": "1"}
    response = requests.post(form["url"], form["fields"], files={"file": b"3"}, headers=headers)
    return int(response.status_code)


# Presigned URLs and HTML forms have members too.
lock = {"x-amz-object-lock-legal-hold": "ON"}
customer_key = {"x-amz-server-side-encryption-customer-algorithm": "AES256"}
for protection in (lock, customer_key):
    same(
        [put_with_url("members/no", **protection), post_with_form("members/no", protection)],
        [501, 501],
    )
refused("404", s3.head_object, Bucket="mine", Key="members/no")

metadata = {"x-amz-meta-colour": "red"}
same(
    [put_with_url("members/url", **metadata), post_with_form("members/form", metadata)], [200, 204]
)
for key in ("members/url", "members/form"):
    same([get(key), s3.head_object(Bucket="mine", Key=key)["Metadata"]], [b"3", {"colour": "red"}])

boto3.resource("s3").Bucket("mine").objects.filter(Prefix="members/").delete()
