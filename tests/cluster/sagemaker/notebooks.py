"""Tests notebook instances: lifecycle scripts, and that files survive a stop and a failed start."""

import base64
import pathlib
import sys

import requests
from support import *

NOTEBOOK = {"NotebookInstanceName": "Lab"}
LIFECYCLE_CONFIG = {"NotebookInstanceLifecycleConfigName": "Setup"}


def lifecycle_hook(script):
    return [{"Content": base64.b64encode(script.encode()).decode()}]


def wait(state):
    sagemaker.get_waiter(f"notebook_instance_{state}").wait(**NOTEBOOK)


def sign_in():
    """Signs in to the notebook and returns a function that calls Jupyter's contents API."""
    session = requests.Session()
    presigned_url = sagemaker.create_presigned_notebook_instance_url(**NOTEBOOK)["AuthorizedUrl"]
    origin = session.get(presigned_url).url.partition("/apps/")[0]

    def contents_api(method, name, **body):
        url = f"{origin}/apps/lab/api/contents/{name}"
        response = session.request(method, url, json=body or None, headers={"Origin": origin})
        assert response.ok, response.text
        return response.json()["content"] if method == "GET" else None

    return contents_api


# The script has a BOM and CRLF, as on Windows. It must find the same Python and `cluster` binary as a notebook
# cell.
on_start = "\ufeffecho $USER >> starts\r\ncluster get notebook | grep -q lab\r\npip --version\r\n"
sagemaker.create_notebook_instance_lifecycle_config(
    **LIFECYCLE_CONFIG,
    OnCreate=lifecycle_hook("echo once >> created; touch old gone"),
    OnStart=lifecycle_hook(on_start),
)
same(
    sagemaker.describe_notebook_instance_lifecycle_config(**LIFECYCLE_CONFIG)["OnStart"],
    lifecycle_hook(on_start),
)

update_config = sagemaker.update_notebook_instance_lifecycle_config
other_config = {"NotebookInstanceLifecycleConfigName": "Other"}
sagemaker.create_notebook_instance_lifecycle_config(**other_config)
sagemaker.create_notebook_instance_lifecycle_config(NotebookInstanceLifecycleConfigName="Third")
update_config(**other_config, OnStart=lifecycle_hook("false"))
pages = sagemaker.get_paginator("list_notebook_instance_lifecycle_configs").paginate(
    SortBy="LastModifiedTime", PaginationConfig={"PageSize": 1}
)
names = list(pages.search("NotebookInstanceLifecycleConfigs[].NotebookInstanceLifecycleConfigName"))
same(names, ["Other", "Third", "Setup"])
for name in names[:2]:
    sagemaker.delete_notebook_instance_lifecycle_config(NotebookInstanceLifecycleConfigName=name)
refused("base64", update_config, **LIFECYCLE_CONFIG, OnStart=[{"Content": "echo plain!"}])

create_request = {**NOTEBOOK, "InstanceType": "ml.t3.medium", "RoleArn": ROLE}
refused(
    "does not exist",
    sagemaker.create_notebook_instance,
    **create_request,
    LifecycleConfigName="none",
)
refused(
    "DefaultCodeRepository",
    sagemaker.create_notebook_instance,
    **create_request,
    DefaultCodeRepository="r",
)
tags = [{"Key": "team", "Value": "a"}]
created = sagemaker.create_notebook_instance(
    **create_request, LifecycleConfigName="Setup", Tags=tags
)
same(sagemaker.list_tags(ResourceArn=created["NotebookInstanceArn"])["Tags"], tags)
refused("duplicate", sagemaker.create_notebook_instance, **create_request)

wait("in_service")
refused("Status (InService) not in", sagemaker.delete_notebook_instance, **NOTEBOOK)
cluster("notebook", "lab", "--gpus", "1", fails_with="`cluster stop lab` first")
listing = sagemaker.list_notebook_instances(
    StatusEquals="InService", NotebookInstanceLifecycleConfigNameContains="Set"
)
same([it["NotebookInstanceName"] for it in listing["NotebookInstances"]], ["Lab"])
same(sagemaker.list_training_jobs()["TrainingJobSummaries"], [])

contents_api = sign_in()
# This file must not shadow the standard library when Jupyter restarts.
contents_api("PUT", "json.py", type="file", format="text", content="raise SystemExit(9)")
contents_api("PATCH", "old", path="new")
contents_api("DELETE", "gone")
sagemaker.stop_notebook_instance(**NOTEBOOK)
wait("stopped")
cluster("delete", "lab", fails_with="--kind notebook")

update_config(**LIFECYCLE_CONFIG, OnStart=lifecycle_hook("echo failed >> starts; false; rm starts"))
sagemaker.start_notebook_instance(**NOTEBOOK)
try:
    wait("in_service")
except WaiterError as error:
    same(error.last_response["FailureReason"], "the OnStart script has failed with exit code 1")
else:
    raise AssertionError("it has started")

sagemaker.update_notebook_instance(
    **NOTEBOOK, InstanceType="ml.t3.large", DisassociateLifecycleConfig=True
)
description = sagemaker.describe_notebook_instance(**NOTEBOOK)
same(
    (description["NotebookInstanceStatus"], description["InstanceType"]), ("Failed", "ml.t3.large")
)
sagemaker.delete_notebook_instance_lifecycle_config(**LIFECYCLE_CONFIG)
same(sagemaker.list_notebook_instance_lifecycle_configs()["NotebookInstanceLifecycleConfigs"], [])

same(cluster("notebook", "lab")[0]["state"], "running")
contents_api = sign_in()
names = sorted(it["name"] for it in contents_api("GET", "") if it["type"] == "file")
same(names, ["created", "json.py", "new", "starts"])
same((contents_api("GET", "created"), contents_api("GET", "starts")), ("once\n", "ann\nfailed\n"))

cluster("stop", "lab")
wait("stopped")
sagemaker.delete_notebook_instance(**NOTEBOOK)
wait("deleted")

# A notebook created from the CLI starts with a copy of a folder, and its files are independent from then on.
project_dir = pathlib.Path(sys.argv[-1]).with_name("project")
project_dir.mkdir()
for name in ("changed", "gone"):
    (project_dir / name).write_text("first")
(script := project_dir.with_name("imports.sh")).write_text(
    "python -c 'import lightgbm, mlflow, pyarrow, xgboost'"
)
cluster("notebook", "lab", "--files", str(project_dir), "--start-script", str(script))

contents_api = sign_in()
same(contents_api("GET", "changed"), "first")
contents_api("PUT", "changed", type="file", format="text", content="second")
contents_api("DELETE", "gone")
cluster("stop", "lab")
wait("stopped")

cluster("notebook", "lab", "--defaults")
contents_api = sign_in()
same([it["name"] for it in contents_api("GET", "") if it["type"] == "file"], ["changed"])
same((contents_api("GET", "changed"), (project_dir / "changed").read_text()), ("second", "first"))
