"""Two projects at the HTTP port: boto3, MLflow's routes, an endpoint, and the command line of a login.

The folder above the cluster's has the file of a small job.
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

FOLDER = pathlib.Path(sys.argv[-1]).parent
URL, IS_FOLDER = os.environ["AWS_ENDPOINT_URL"], "AWS_ENDPOINT_URL_S3" not in os.environ
ACCESS = json.loads(pathlib.Path(sys.argv[-1], "client.json").read_text())
SHARED, FILES = ("cohort", "projects") if IS_FOLDER else ("store", "prefix/files/projects")
PROMPT = json.dumps({"prompt": "a", "max_tokens": 1}).encode()
DENIED = "AccessDenied"


class User:
    def __init__(self, name, *options):
        self.key = cluster("key", "create", "--user", name, *options)[-1]["key"]
        self.folder = FOLDER / self.key.partition(".")[0]
        self.s3, self.sagemaker, self.runtime = map(
            self.client, ("s3", "sagemaker", "sagemaker-runtime")
        )

    def client(self, service):
        key, secret = self.key.split(".")
        config = Config(retries={"total_max_attempts": 1})
        keys = {"aws_access_key_id": key, "aws_secret_access_key": secret}
        return boto3.client(service, endpoint_url=URL, config=config, **keys)

    def does(self, *words, code=0):
        ended = subprocess.run(
            [sys.argv[1], "--dir", self.folder, *words],
            cwd=FOLDER / "code",
            env=os.environ | {"COHORT_KEY": self.key},
            capture_output=True,
            text=True,
            check=False,
        )
        assert ended.returncode == code, ended
        return ended.stdout + ended.stderr * bool(code)

    def login(self):
        self.does("login", ACCESS["coordinators"][0], "--ca", ACCESS["tls"]["ca"])
        return self


def ask(user, path, body=None, method=None):
    headers = {"Content-Type": "application/json"} if body else {}
    headers |= {"Authorization": f"Bearer {user.key}"} if user else {}
    try:
        with urllib.request.urlopen(
            urllib.request.Request(URL + path, body, headers, method=method)
        ) as answer:
            return answer.status, answer.read()
    except urllib.error.HTTPError as error:
        return error.code, error.read()


def statuses(users, *request):
    return [ask(user, *request)[0] for user in users]


def upload_as_over_tls(place):
    """There boto3 sends a body in chunks, with its checksum behind it and without Content-Length."""

    def in_chunks(params, **_):
        params["context"]["checksum"]["request_algorithm"]["in"] = "trailer"

    def look(request, **_):
        assert "Content-Length" not in request.headers, request.headers

    s3 = eve.client("s3")
    for operation in ("PutObject", "UploadPart"):
        s3.meta.events.register(f"before-call.s3.{operation}", in_chunks)
        s3.meta.events.register(f"before-send.s3.{operation}", look)
    for body in (b"", b"rows" * 100_000):
        s3.put_object(**place, Body=body)
        same(s3.get_object(**place)["Body"].read(), body)
    s3.upload_file(str(FOLDER / "code/large"), place["Bucket"], place["Key"])
    same(s3.head_object(**place)["ContentLength"], LARGE)


def buckets():
    if not IS_FOLDER:
        cluster("project", "set", "vision", "--bucket", "images")
    ann.s3.create_bucket(Bucket="images")
    place = {"Bucket": "images", "Key": "a b+c/é"}
    ann.s3.put_object(**place, Body=b"cat", Metadata={"by": "ann"})
    found = bob.s3.get_object(**place, Range="bytes=1-")
    same((found["Body"].read(), found["Metadata"]), (b"at", {"by": "ann"}))
    same(bob.s3.list_objects_v2(Bucket="images")["Contents"][0]["Key"], place["Key"])
    link = ann.s3.generate_presigned_url("get_object", place)
    same(ask(None, link.removeprefix(URL)), (200, b"cat"))
    ann.s3.upload_file(str(FOLDER / "code/large"), "images", "large")
    same(bob.s3.head_object(Bucket="images", Key="large")["ContentLength"], LARGE)
    refused("NoSuchKey", bob.s3.get_object, Bucket="images", Key="absent")
    refused("has the role viewer", bob.s3.put_object, **place, Body=b"")
    refused(DENIED, eve.s3.get_object, **place)
    refused(DENIED, eve.s3.create_bucket, Bucket="images")
    refused(DENIED, eve.s3.create_bucket, Bucket="mine")
    refused(DENIED, shop.s3.list_buckets)
    listed = [{it["Name"] for it in who.s3.list_buckets()["Buckets"]} for who in (bob, eve)]
    same([names - {SHARED} for names in listed], [{"images"}, set()])

    own, hers = ({"Bucket": SHARED, "Key": f"{FILES}/{it}/x"} for it in ("speech", "vision"))
    ann.s3.copy_object(**hers, CopySource=place)
    eve.s3.put_object(**own, Body=b"1")
    same(eve.s3.list_objects_v2(Bucket=SHARED, Prefix=f"{FILES}/speech/")["KeyCount"], 1)
    for prefix in ("", f"{FILES}/", f"{FILES}/speech", f"{FILES}/speech/../"):
        refused(DENIED, eve.s3.list_objects_v2, Bucket=SHARED, Prefix=prefix)
    refused(DENIED, eve.s3.copy_object, **own, CopySource=hers)
    both = {"Objects": [{"Key": it["Key"]} for it in (own, hers)]}
    refused(DENIED, eve.s3.delete_objects, Bucket=SHARED, Delete=both)
    same(ann.s3.get_object(**hers)["Body"].read(), b"cat")
    upload_as_over_tls(own)
    if IS_FOLDER:
        # The name is free again.
        eve.s3.create_bucket(Bucket="brief")
        eve.s3.delete_bucket(Bucket="brief")
        ann.s3.create_bucket(Bucket="brief")
    else:
        refused(DENIED, ada.s3.put_object, Bucket=SHARED, Key="prefix/audit/x", Body=b"")
        outside = {"Bucket": "cohort", "Key": "projects/speech/x"}
        refused(f"use s3://{SHARED}/{FILES}/speech/", eve.s3.put_object, **outside, Body=b"")
        # If the server has such a bucket, each project has its folder there. Strict roles ask for a claim.
        boto3.client("s3").create_bucket(Bucket="cohort")
        eve.s3.put_object(**outside, Body=b"")
        cluster("roles", "on", "--strict")
        refused(f"use s3://{SHARED}/{FILES}/speech/", eve.s3.get_object, **outside)
        line = "run --data a=s3://cohort/projects/vision/x -- true"
        assert "does not belong to project" in ann.login().does(*line.split(), code=6)
        cluster("project", "set", "default", "--bucket", "cohort")
        eve.s3.get_object(**outside)
        cluster("roles", "on", "--strict=false")
        refused(DENIED, ann.s3.get_object, **outside)
    for project, target in [("vision", "images/large"), ("speech", f"{SHARED}/{own['Key']}")]:
        entries = cluster("audit", "--project", project, "--outcome", "changed")
        assert f"s3://{target}" in [it.get("target") for it in entries], entries


def jobs():
    request = {
        "TrainingJobName": "reads",
        "RoleArn": ROLE,
        "AlgorithmSpecification": {"TrainingImage": SKLEARN, "TrainingInputMode": "File"},
        "HyperParameters": {"sagemaker_submit_directory": '"s3://images/absent"'},
        "OutputDataConfig": {"S3OutputPath": f"s3://{SHARED}/{FILES}/speech/out"},
        "ResourceConfig": instances(1),
        "StoppingCondition": {"MaxRuntimeInSeconds": 60},
    }
    refused("has no role", eve.sagemaker.create_training_job, **request)
    refused("has the role viewer", bob.sagemaker.create_training_job, **request)
    refused("needs a key", sagemaker.list_endpoints)
    same([len(it.sagemaker.list_endpoints()["Endpoints"]) for it in (bob, eve)], [1, 0])
    cluster("env", fails_with="need a key")


def cards():
    """Each project has its own names, and exports only to its own buckets."""
    card, output = {"ModelCardName": "card"}, {"S3OutputPath": "s3://images"}
    for user, status in [(ann, "Draft"), (eve, "Archived")]:
        user.sagemaker.create_model_card(**card, Content="{}", ModelCardStatus=status)
    eve.sagemaker.update_model_card(**card, Content='{"intended_uses": {}}')
    found = [it.sagemaker.search(Resource="ModelCard")["Results"] for it in (bob, eve)]
    same([[it["ModelCard"]["ModelCardVersion"] for it in one] for one in found], [[1], [2]])
    export = card | {"ModelCardExportJobName": "a", "OutputConfig": output}
    refused(DENIED, eve.sagemaker.create_model_card_export_job, **export)
    ann.sagemaker.create_model_card_export_job(**export)
    same(bob.s3.get_object(Bucket="images", Key="card/a.pdf")["Body"].read()[:4], b"%PDF")


def endpoint():
    users = (ann, shop, bob, eve, None)
    same(statuses(users, "/endpoints/small/invocations", PROMPT), [200, 200, 403, 403, 401])
    same(statuses(users, "/endpoints/small/ping"), [200, 200, 200, 403, 401])
    same(statuses(users, "/endpoints/smal%6c/invocations", PROMPT), [404, 403, 404, 404, 401])
    same(statuses(users, "/metrics"), [200, 403, 200, 200, 401])
    same(statuses(users, "/ping"), [200] * 5)
    call = {"EndpointName": "Small", "ContentType": "application/json", "Body": PROMPT}
    shop.runtime.invoke_endpoint(**call)
    refused(DENIED, eve.runtime.invoke_endpoint, **call)
    location = {"EndpointName": "small", "InputLocation": "s3://mine/secret"}
    refused(DENIED, ann.runtime.invoke_endpoint_async, **location)
    slow = User("ann", "--rate", "1")
    assert any(ask(slow, "/endpoints/small/ping")[0] == 429 for _ in range(100))
    cluster("key", "revoke", shop.key.partition(".")[0])
    same(statuses([shop], "/endpoints/small/invocations", PROMPT), [401])


def artifacts():
    status, made = ask(ann, "/api/2.0/mlflow/runs/create", b'{"experiment_id": "0"}')
    assert status == 200, made
    run = json.loads(made)["run"]["info"]
    same(run["user_id"], "ann")
    path = f"/api/2.0/mlflow-artifacts/artifacts/0/{run['run_id']}/artifacts/a.txt"
    same(statuses((ann, bob, eve, None), path, b"1", "PUT"), [200, 403, 403, 401])
    same(statuses((bob, eve), path, None, "DELETE"), [403, 403])
    same(statuses((bob, eve), path), [200, 403])


def logins():
    for user in (ann, bob, eve):
        user.login()
    assert str(LARGE) in ann.does("run", "--name", "counts", "--", "wc", "-c", "large")
    assert "has the role viewer" in bob.does("run", "--", "true", code=6)
    ann.does("predict", "small", "--text", "a", "--max-tokens", "1")
    ann.does("combine", "one=small", "two=small", "--name", "both")
    bob.does("predict", "small:1", "--text", "a", "--max-tokens", "1")
    variables = json.loads(eve.does("--json", "env"))
    same(variables["MLFLOW_TRACKING_TOKEN"], eve.key)
    assert (
        f"{FILES}/speech" in pathlib.Path(variables["SAGEMAKER_USER_CONFIG_OVERRIDE"]).read_text()
    )

    store = {"Bucket": "cohort-own-store"}
    weights = bob.s3.list_objects_v2(**store, Prefix="jobs/small/model/")["Contents"][0]["Key"]
    refused(DENIED, eve.s3.get_object, **store, Key=weights)
    refused(DENIED, ann.s3.put_object, **store, Key=weights, Body=b"")
    for prefix in ("", "audit/", "source/", "jobs/"):
        refused(DENIED, ada.s3.list_objects_v2, **store, Prefix=prefix)
    events = cluster("audit", "--limit", "1000")
    source = cluster("get", "command", "counts")[-1]["spec"]["source"]
    own = f"source/{source['week']}/{source['digest'][:16]}/content/"
    (sent,) = ann.s3.list_objects_v2(**store, Prefix=own)["Contents"]
    refused(DENIED, eve.s3.list_objects_v2, **store, Prefix=own)
    refused("another hash", ann.s3.put_object, **store, Key=sent["Key"], Body=b"other")
    copied = cluster("get", "model", "both")[-1]
    folder = json.dumps(copied).partition('"imported/')[2].partition('"')[0].partition("/")[0]
    key = f"imported/{folder}/1/model.json"
    refused("another file", ann.s3.put_object, **store, Key=key, Body=b"{}")

    noted = {(it.get("user"), it["front"], it["action"], it["outcome"]) for it in events}
    for entry in [
        ("ann", "s3", "PutObject", "changed"),
        ("eve", "s3", "GetObject", "refused"),
        ("eve", "sagemaker", "InvokeEndpoint", "refused"),
        (None, "endpoint", "POST /endpoints/small/invocations", "refused"),
    ]:
        assert entry in noted, (entry, noted)


# More than one part of an upload.
LARGE = 17 << 20
(FOLDER / "code").mkdir()
(FOLDER / "code/large").write_bytes(bytes(LARGE))
for line in [
    "project add vision",
    "project add speech",
    "user add ada --administrator",
    "user add ann --role vision=member",
    "user add bob --role vision=viewer",
    "user add eve --role speech=member",
    f"--project vision submit {FOLDER}/job.toml --follow --set stop.max_steps=1",
    "--project vision deploy small",
    "roles on",
]:
    cluster(*line.split())
ada, ann, bob, eve = map(User, ("ada", "ann", "bob", "eve"))
shop = User("ann", "--endpoint", "small")
for part in (buckets, jobs, cards, endpoint, artifacts, logins):
    part()
