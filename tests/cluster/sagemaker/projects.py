"""Tests isolation between two projects over HTTP: boto3, MLflow, an endpoint and the CLI after login.

Expects a small job.toml in the parent of the cluster directory.
"""

import json
import os
import pathlib
import subprocess
import sys
import urllib.error
import urllib.request

import boto3
from botocore.config import Config
from support import ROLE, SKLEARN, cluster, instances, refused, sagemaker, same

WORK_DIR = pathlib.Path(sys.argv[-1]).parent
URL = os.environ["AWS_ENDPOINT_URL"]
IS_LOCAL_STORE = "AWS_ENDPOINT_URL_S3" not in os.environ
CLIENT_CONFIG = json.loads(pathlib.Path(sys.argv[-1], "client.json").read_text())
SHARED_BUCKET, PROJECTS_PREFIX = (
    ("cohort", "projects") if IS_LOCAL_STORE else ("store", "prefix/files/projects")
)
PROMPT = json.dumps({"prompt": "a", "max_tokens": 1}).encode()
DENIED = "AccessDenied"


class User:
    def __init__(self, name, *options):
        self.key = cluster("key", "create", "--user", name, *options)[-1]["key"]
        self.folder = WORK_DIR / self.key.partition(".")[0]
        self.s3, self.sagemaker, self.runtime = map(
            self.client, ("s3", "sagemaker", "sagemaker-runtime")
        )

    def client(self, service):
        key_id, secret = self.key.split(".")
        config = Config(retries={"total_max_attempts": 1})
        credentials = {"aws_access_key_id": key_id, "aws_secret_access_key": secret}
        return boto3.client(service, endpoint_url=URL, config=config, **credentials)

    # Runs `cluster` as this user, and asserts that it exits with `code`. Exit code 6 means denied.
    def does(self, *args, code=0):
        result = subprocess.run(
            [sys.argv[1], "--dir", self.folder, *args],
            cwd=WORK_DIR / "code",
            env=os.environ | {"COHORT_KEY": self.key},
            capture_output=True,
            text=True,
            check=False,
        )
        assert result.returncode == code, result
        return result.stdout + result.stderr * bool(code)

    def login(self):
        self.does("login", CLIENT_CONFIG["coordinators"][0], "--ca", CLIENT_CONFIG["tls"]["ca"])
        return self


def http_request(user, path, body=None, method=None):
    headers = {"Content-Type": "application/json"} if body else {}
    headers |= {"Authorization": f"Bearer {user.key}"} if user else {}
    try:
        with urllib.request.urlopen(
            urllib.request.Request(URL + path, body, headers, method=method)
        ) as response:
            return response.status, response.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()


def status_per_user(users, *request):
    return [http_request(user, *request)[0] for user in users]


def check_chunked_upload(location):
    """Uploads as boto3 does over TLS: chunked, with a trailing checksum and no Content-Length."""

    def use_trailing_checksum(params, **_):
        params["context"]["checksum"]["request_algorithm"]["in"] = "trailer"

    def assert_no_content_length(request, **_):
        assert "Content-Length" not in request.headers, request.headers

    s3 = eve.client("s3")
    for operation in ("PutObject", "UploadPart"):
        s3.meta.events.register(f"before-call.s3.{operation}", use_trailing_checksum)
        s3.meta.events.register(f"before-send.s3.{operation}", assert_no_content_length)

    for body in (b"", b"rows" * 100_000):
        s3.put_object(**location, Body=body)
        same(s3.get_object(**location)["Body"].read(), body)
    s3.upload_file(str(WORK_DIR / "code/large"), location["Bucket"], location["Key"])
    same(s3.head_object(**location)["ContentLength"], LARGE_FILE_BYTES)


def check_buckets():
    if not IS_LOCAL_STORE:
        cluster("project", "set", "vision", "--bucket", "images")
    ann.s3.create_bucket(Bucket="images")
    location = {"Bucket": "images", "Key": "a b+c/é"}
    ann.s3.put_object(**location, Body=b"cat", Metadata={"by": "ann"})
    response = bob.s3.get_object(**location, Range="bytes=1-")
    same((response["Body"].read(), response["Metadata"]), (b"at", {"by": "ann"}))
    same(bob.s3.list_objects_v2(Bucket="images")["Contents"][0]["Key"], location["Key"])

    presigned_url = ann.s3.generate_presigned_url("get_object", location)
    same(http_request(None, presigned_url.removeprefix(URL)), (200, b"cat"))
    ann.s3.upload_file(str(WORK_DIR / "code/large"), "images", "large")
    same(bob.s3.head_object(Bucket="images", Key="large")["ContentLength"], LARGE_FILE_BYTES)

    refused("NoSuchKey", bob.s3.get_object, Bucket="images", Key="absent")
    refused("has the role viewer", bob.s3.put_object, **location, Body=b"")
    refused(DENIED, eve.s3.get_object, **location)
    refused(DENIED, eve.s3.create_bucket, Bucket="images")
    refused(DENIED, eve.s3.create_bucket, Bucket="mine")
    refused(DENIED, endpoint_only_user.s3.list_buckets)
    bucket_names = [{it["Name"] for it in user.s3.list_buckets()["Buckets"]} for user in (bob, eve)]
    same([names - {SHARED_BUCKET} for names in bucket_names], [{"images"}, set()])

    speech_object, vision_object = (
        {"Bucket": SHARED_BUCKET, "Key": f"{PROJECTS_PREFIX}/{it}/x"} for it in ("speech", "vision")
    )
    ann.s3.copy_object(**vision_object, CopySource=location)
    eve.s3.put_object(**speech_object, Body=b"1")
    same(
        eve.s3.list_objects_v2(Bucket=SHARED_BUCKET, Prefix=f"{PROJECTS_PREFIX}/speech/")[
            "KeyCount"
        ],
        1,
    )
    for prefix in (
        "",
        f"{PROJECTS_PREFIX}/",
        f"{PROJECTS_PREFIX}/speech",
        f"{PROJECTS_PREFIX}/speech/../",
    ):
        refused(DENIED, eve.s3.list_objects_v2, Bucket=SHARED_BUCKET, Prefix=prefix)
    refused(DENIED, eve.s3.copy_object, **speech_object, CopySource=vision_object)
    delete_request = {"Objects": [{"Key": it["Key"]} for it in (speech_object, vision_object)]}
    refused(DENIED, eve.s3.delete_objects, Bucket=SHARED_BUCKET, Delete=delete_request)
    same(ann.s3.get_object(**vision_object)["Body"].read(), b"cat")
    check_chunked_upload(speech_object)

    if IS_LOCAL_STORE:
        # Another project can reuse a deleted bucket's name.
        eve.s3.create_bucket(Bucket="brief")
        eve.s3.delete_bucket(Bucket="brief")
        ann.s3.create_bucket(Bucket="brief")
    else:
        refused(DENIED, ada.s3.put_object, Bucket=SHARED_BUCKET, Key="prefix/audit/x", Body=b"")
        foreign_object = {"Bucket": "cohort", "Key": "projects/speech/x"}
        refused(
            f"use s3://{SHARED_BUCKET}/{PROJECTS_PREFIX}/speech/",
            eve.s3.put_object,
            **foreign_object,
            Body=b"",
        )

        # If the S3 server has a `cohort` bucket, each project gets a prefix in it. With strict roles, the bucket
        # must be claimed first.
        boto3.client("s3").create_bucket(Bucket="cohort")
        eve.s3.put_object(**foreign_object, Body=b"")
        cluster("roles", "on", "--strict")
        refused(
            f"use s3://{SHARED_BUCKET}/{PROJECTS_PREFIX}/speech/",
            eve.s3.get_object,
            **foreign_object,
        )
        line = "run --data a=s3://cohort/projects/vision/x -- true"
        assert "does not belong to project" in ann.login().does(*line.split(), code=6)
        cluster("project", "set", "default", "--bucket", "cohort")
        eve.s3.get_object(**foreign_object)
        cluster("roles", "on", "--strict=false")
        refused(DENIED, ann.s3.get_object, **foreign_object)

    for project, target in [
        ("vision", "images/large"),
        ("speech", f"{SHARED_BUCKET}/{speech_object['Key']}"),
    ]:
        entries = cluster("audit", "--project", project, "--outcome", "changed")
        assert f"s3://{target}" in [it.get("target") for it in entries], entries


def check_jobs():
    request = {
        "TrainingJobName": "reads",
        "RoleArn": ROLE,
        "AlgorithmSpecification": {"TrainingImage": SKLEARN, "TrainingInputMode": "File"},
        "HyperParameters": {"sagemaker_submit_directory": '"s3://images/absent"'},
        "OutputDataConfig": {"S3OutputPath": f"s3://{SHARED_BUCKET}/{PROJECTS_PREFIX}/speech/out"},
        "ResourceConfig": instances(1),
        "StoppingCondition": {"MaxRuntimeInSeconds": 60},
    }
    refused("has no role", eve.sagemaker.create_training_job, **request)
    refused("has the role viewer", bob.sagemaker.create_training_job, **request)
    refused("needs a key", sagemaker.list_endpoints)
    same([len(it.sagemaker.list_endpoints()["Endpoints"]) for it in (bob, eve)], [1, 0])
    cluster("env", fails_with="need a key")


def check_model_cards():
    """Checks that card names are per project, and that exports go only to the project's buckets."""
    card = {"ModelCardName": "card"}
    output = {"S3OutputPath": "s3://images"}
    for user, status in [(ann, "Draft"), (eve, "Archived")]:
        user.sagemaker.create_model_card(**card, Content="{}", ModelCardStatus=status)
    eve.sagemaker.update_model_card(**card, Content='{"intended_uses": {}}')
    results_per_user = [it.sagemaker.search(Resource="ModelCard")["Results"] for it in (bob, eve)]
    same(
        [[it["ModelCard"]["ModelCardVersion"] for it in results] for results in results_per_user],
        [[1], [2]],
    )

    export = card | {"ModelCardExportJobName": "a", "OutputConfig": output}
    refused(DENIED, eve.sagemaker.create_model_card_export_job, **export)
    ann.sagemaker.create_model_card_export_job(**export)
    same(bob.s3.get_object(Bucket="images", Key="card/a.pdf")["Body"].read()[:4], b"%PDF")


def check_endpoint():
    users = (ann, endpoint_only_user, bob, eve, None)
    same(status_per_user(users, "/endpoints/small/invocations", PROMPT), [200, 200, 403, 403, 401])
    same(status_per_user(users, "/endpoints/small/ping"), [200, 200, 200, 403, 401])
    same(
        status_per_user(users, "/endpoints/smal%6c/invocations", PROMPT), [404, 403, 404, 404, 401]
    )
    same(status_per_user(users, "/metrics"), [200, 403, 200, 200, 401])
    same(status_per_user(users, "/ping"), [200] * 5)

    request = {"EndpointName": "Small", "ContentType": "application/json", "Body": PROMPT}
    endpoint_only_user.runtime.invoke_endpoint(**request)
    refused(DENIED, eve.runtime.invoke_endpoint, **request)
    location = {"EndpointName": "small", "InputLocation": "s3://mine/secret"}
    refused(DENIED, ann.runtime.invoke_endpoint_async, **location)

    rate_limited_user = User("ann", "--rate", "1")
    assert any(
        http_request(rate_limited_user, "/endpoints/small/ping")[0] == 429 for _ in range(100)
    )
    cluster("key", "revoke", endpoint_only_user.key.partition(".")[0])
    same(status_per_user([endpoint_only_user], "/endpoints/small/invocations", PROMPT), [401])


def check_artifacts():
    status, body = http_request(ann, "/api/2.0/mlflow/runs/create", b'{"experiment_id": "0"}')
    assert status == 200, body
    run = json.loads(body)["run"]["info"]
    same(run["user_id"], "ann")

    path = f"/api/2.0/mlflow-artifacts/artifacts/0/{run['run_id']}/artifacts/a.txt"
    same(status_per_user((ann, bob, eve, None), path, b"1", "PUT"), [200, 403, 403, 401])
    same(status_per_user((bob, eve), path, None, "DELETE"), [403, 403])
    same(status_per_user((bob, eve), path), [200, 403])


def check_logins():
    for user in (ann, bob, eve):
        user.login()
    assert str(LARGE_FILE_BYTES) in ann.does("run", "--name", "counts", "--", "wc", "-c", "large")
    assert "has the role viewer" in bob.does("run", "--", "true", code=6)
    ann.does("predict", "small", "--text", "a", "--max-tokens", "1")
    ann.does("combine", "one=small", "two=small", "--name", "both")
    bob.does("predict", "small:1", "--text", "a", "--max-tokens", "1")

    variables = json.loads(eve.does("--json", "env"))
    same(variables["MLFLOW_TRACKING_TOKEN"], eve.key)
    assert (
        f"{PROJECTS_PREFIX}/speech"
        in pathlib.Path(variables["SAGEMAKER_USER_CONFIG_OVERRIDE"]).read_text()
    )

    store = {"Bucket": "cohort-own-store"}
    weights_key = bob.s3.list_objects_v2(**store, Prefix="jobs/small/model/")["Contents"][0]["Key"]
    refused(DENIED, eve.s3.get_object, **store, Key=weights_key)
    refused(DENIED, ann.s3.put_object, **store, Key=weights_key, Body=b"")
    for prefix in ("", "audit/", "source/", "jobs/"):
        refused(DENIED, ada.s3.list_objects_v2, **store, Prefix=prefix)

    events = cluster("audit", "--limit", "1000")
    source = cluster("get", "command", "counts")[-1]["spec"]["source"]
    source_prefix = f"source/{source['week']}/{source['digest'][:16]}/content/"
    (uploaded_object,) = ann.s3.list_objects_v2(**store, Prefix=source_prefix)["Contents"]
    refused(DENIED, eve.s3.list_objects_v2, **store, Prefix=source_prefix)
    refused("another hash", ann.s3.put_object, **store, Key=uploaded_object["Key"], Body=b"other")

    combined_model = cluster("get", "model", "both")[-1]
    folder = (
        json.dumps(combined_model).partition('"imported/')[2].partition('"')[0].partition("/")[0]
    )
    key = f"imported/{folder}/1/model.json"
    refused("another file", ann.s3.put_object, **store, Key=key, Body=b"{}")

    audit_entries = {(it.get("user"), it["front"], it["action"], it["outcome"]) for it in events}
    for entry in [
        ("ann", "s3", "PutObject", "changed"),
        ("eve", "s3", "GetObject", "refused"),
        ("eve", "sagemaker", "InvokeEndpoint", "refused"),
        (None, "endpoint", "POST /endpoints/small/invocations", "refused"),
    ]:
        assert entry in audit_entries, (entry, audit_entries)


# Large enough to need a multipart upload.
LARGE_FILE_BYTES = 17 << 20
(WORK_DIR / "code").mkdir()
(WORK_DIR / "code/large").write_bytes(bytes(LARGE_FILE_BYTES))
for line in [
    "project add vision",
    "project add speech",
    "user add ada --administrator",
    "user add ann --role vision=member --without-roles",
    "user add bob --role vision=viewer",
    "user add eve --role speech=member",
    f"--project vision submit {WORK_DIR}/job.toml --follow --set stop.max_steps=1",
    "--project vision deploy small",
    "roles on --strict=false",
]:
    cluster(*line.split())

ada, ann, bob, eve = map(User, ("ada", "ann", "bob", "eve"))
endpoint_only_user = User("ann", "--endpoint", "small")
for check in (
    check_buckets,
    check_jobs,
    check_model_cards,
    check_endpoint,
    check_artifacts,
    check_logins,
):
    check()
