"""Tests what infrastructure tools read back: IAM's roles and policies, and the tags of other services."""

import datetime
import json
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from unittest import mock

import boto3
from support import refused, same

iam = boto3.client("iam")
ROLE = {"RoleName": "Team_Role"}
TAGS = [{"Key": "team", "Value": "a&<b>"}]
AWS_POLICY = "arn:aws:iam::aws:policy/AmazonSageMakerFullAccess"


def document(action: str) -> dict[str, Any]:
    return {"Statement": [{"Effect": "Allow", "Action": action, "Sid": "a+b %20 <c>"}]}


# A role that was never created exists, because scripts look up those of their AWS account.
same(iam.get_role(RoleName="any")["Role"]["Arn"], "arn:aws:iam::000000000000:role/any")
same(iam.list_role_policies(RoleName="any")["PolicyNames"], [])

trust = document("sts:AssumeRole")
iam.create_role(**ROLE, Path="/ml/", AssumeRolePolicyDocument=json.dumps(trust), Tags=TAGS)
iam.update_role(**ROLE, Description="trains", MaxSessionDuration=7200)
role = iam.get_role(RoleName="team_role")["Role"]
same(role["Arn"], "arn:aws:iam::000000000000:role/ml/Team_Role")
same(
    [
        role["AssumeRolePolicyDocument"],
        role["Tags"],
        role["Description"],
        role["MaxSessionDuration"],
    ],
    [trust, TAGS, "trains", 7200],
)


def put_inline_policy(name: str) -> None:
    iam.put_role_policy(**ROLE, PolicyName=name, PolicyDocument=json.dumps(document(name)))


# Concurrent changes to one role are all kept.
names = [f"p{number}" for number in range(8)]
with ThreadPoolExecutor(len(names)) as pool:
    list(pool.map(put_inline_policy, names))
iam.delete_role_policy(**ROLE, PolicyName="p0")
same(iam.list_role_policies(**ROLE)["PolicyNames"], names[1:])
same(iam.get_role_policy(**ROLE, PolicyName="p3")["PolicyDocument"], document("p3"))
refused("NoSuchEntity", iam.get_role_policy, **ROLE, PolicyName="p0")

created = iam.create_policy(PolicyName="Reads", PolicyDocument=json.dumps(document("a")), Tags=TAGS)
policy = {"PolicyArn": created["Policy"]["Arn"]}
iam.create_policy_version(**policy, PolicyDocument=json.dumps(document("b")), SetAsDefault=True)
refused("DeleteConflict", iam.delete_policy_version, **policy, VersionId="v2")
iam.delete_policy_version(**policy, VersionId="v1")
same([it["VersionId"] for it in iam.list_policy_versions(**policy)["Versions"]], ["v2"])
same(iam.get_policy_version(**policy, VersionId="v2")["PolicyVersion"]["Document"], document("b"))
same(iam.get_policy(**policy)["Policy"]["Tags"], TAGS)

iam.attach_role_policy(**ROLE, **policy)
iam.attach_role_policy(**ROLE, PolicyArn=AWS_POLICY)
iam.detach_role_policy(**ROLE, PolicyArn=AWS_POLICY)
same(
    iam.list_attached_role_policies(**ROLE)["AttachedPolicies"], [{"PolicyName": "Reads", **policy}]
)

iam.delete_policy(**policy)
iam.delete_role(**ROLE)
refused("NoSuchEntity", iam.get_policy, **policy)
refused("NoSuchEntity", iam.get_role, **ROLE)
iam.create_role(**ROLE, AssumeRolePolicyDocument="{}")
same([iam.list_role_tags(**ROLE)["Tags"], iam.list_role_policies(**ROLE)["PolicyNames"]], [[], []])

# The tags of a repository.
ecr = boto3.client("ecr")
encryption = {"encryptionType": "AES256"}
ecr.create_repository(repositoryName="team/a", tags=TAGS, encryptionConfiguration=encryption)
(repository,) = ecr.describe_repositories(repositoryNames=["team/a"])["repositories"]
same(repository["encryptionConfiguration"], encryption)
arn = repository["repositoryArn"]
same(ecr.list_tags_for_resource(resourceArn=arn)["tags"], TAGS)
ecr.tag_resource(resourceArn=arn, tags=[{"Key": "stage", "Value": "test"}])
ecr.untag_resource(resourceArn=arn, tagKeys=["team"])
same(ecr.list_tags_for_resource(resourceArn=arn)["tags"], [{"Key": "stage", "Value": "test"}])
ecr.delete_repository(repositoryName="team/a")
refused("RepositoryNotFoundException", ecr.list_tags_for_resource, resourceArn=arn)

# CloudWatch gives the same answers in CBOR as in JSON.
json_client = boto3.client("cloudwatch")
with mock.patch("botocore.model.PRIORITY_ORDERED_SUPPORTED_PROTOCOLS", ["smithy-rpc-v2-cbor"]):
    cbor_client = boto3.Session().client("cloudwatch")


def call_both(operation: str, **request: Any) -> Any:
    from_json = getattr(json_client, operation)(**request)
    from_cbor = getattr(cbor_client, operation)(**request)
    del from_json["ResponseMetadata"]
    same(from_cbor.pop("ResponseMetadata")["HTTPHeaders"]["content-type"], "application/cbor")
    same(from_cbor, from_json)
    return from_cbor


now = datetime.datetime.now(datetime.UTC)
metric = {"Namespace": "Shop", "MetricName": "orders"}
cbor_client.put_metric_data(
    Namespace="Shop", MetricData=[{"MetricName": "orders", "Timestamp": now, "Values": [1.0, 0.1]}]
)
hour = datetime.timedelta(hours=1)
statistics = call_both(
    "get_metric_statistics",
    **metric,
    StartTime=now - hour,
    EndTime=now + hour,
    Period=60,
    Statistics=["Sum"],
)
same([point["Sum"] for point in statistics["Datapoints"]], [1.1])

rule = {"Statistic": "Sum", "Period": 60, "EvaluationPeriods": 1, "Threshold": 0.3}
cbor_client.put_metric_alarm(
    AlarmName="Few: orders", **metric, **rule, ComparisonOperator="LessThanThreshold", Tags=TAGS
)
(alarm,) = cbor_client.describe_alarms(AlarmNames=["Few: orders"])["MetricAlarms"]
same({name: alarm[name] for name in rule}, rule)
same(call_both("list_tags_for_resource", ResourceARN=alarm["AlarmArn"])["Tags"], TAGS)
cbor_client.untag_resource(ResourceARN=alarm["AlarmArn"], TagKeys=["team"])
same(call_both("list_tags_for_resource", ResourceARN=alarm["AlarmArn"])["Tags"], [])
cbor_client.delete_alarms(AlarmNames=["Few: orders"])
refused(
    "ResourceNotFoundException", cbor_client.list_tags_for_resource, ResourceARN=alarm["AlarmArn"]
)
