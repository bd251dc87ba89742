"""Notebook instances with their scripts, and the files that JupyterLab has after a stop and a failed start."""

import base64
import pathlib
import sys

import requests
from support import *

NAME, CONFIG = {"NotebookInstanceName": "Lab"}, {"NotebookInstanceLifecycleConfigName": "Setup"}


def hook(script):
    return [{"Content": base64.b64encode(script.encode()).decode()}]


def wait(state):
    sagemaker.get_waiter(f"notebook_instance_{state}").wait(**NAME)


def sign_in():
    """A function that calls the API for Jupyter's files."""
    session = requests.Session()
    link = sagemaker.create_presigned_notebook_instance_url(**NAME)["AuthorizedUrl"]
    origin = session.get(link).url.partition("/apps/")[0]

    def files(method, name, **body):
        url = f"{origin}/apps/lab/api/contents/{name}"
        answer = session.request(method, url, json=body or None, headers={"Origin": origin})
        assert answer.ok, answer.text
        return answer.json()["content"] if method == "GET" else None

    return files


# As Windows saves it. The Python and the program are those that a cell gets.
on_start = "\ufeffecho $USER >> starts\r\ncluster get notebook | grep -q lab\r\npip --version\r\n"
sagemaker.create_notebook_instance_lifecycle_config(
    **CONFIG, OnCreate=hook("echo once >> created; touch old gone"), OnStart=hook(on_start)
)
same(sagemaker.describe_notebook_instance_lifecycle_config(**CONFIG)["OnStart"], hook(on_start))
update_config = sagemaker.update_notebook_instance_lifecycle_config
other = {"NotebookInstanceLifecycleConfigName": "Other"}
sagemaker.create_notebook_instance_lifecycle_config(**other)
sagemaker.create_notebook_instance_lifecycle_config(NotebookInstanceLifecycleConfigName="Third")
update_config(**other, OnStart=hook("false"))
pages = sagemaker.get_paginator("list_notebook_instance_lifecycle_configs").paginate(
    SortBy="LastModifiedTime", PaginationConfig={"PageSize": 1}
)
names = list(pages.search("NotebookInstanceLifecycleConfigs[].NotebookInstanceLifecycleConfigName"))
same(names, ["Other", "Third", "Setup"])
for name in names[:2]:
    sagemaker.delete_notebook_instance_lifecycle_config(NotebookInstanceLifecycleConfigName=name)
refused("base64", update_config, **CONFIG, OnStart=[{"Content": "echo plain!"}])
new = {**NAME, "InstanceType": "ml.t3.medium", "RoleArn": ROLE}
refused("does not exist", sagemaker.create_notebook_instance, **new, LifecycleConfigName="none")
refused(
    "DefaultCodeRepository", sagemaker.create_notebook_instance, **new, DefaultCodeRepository="r"
)
tags = [{"Key": "team", "Value": "a"}]
created = sagemaker.create_notebook_instance(**new, LifecycleConfigName="Setup", Tags=tags)
same(sagemaker.list_tags(ResourceArn=created["NotebookInstanceArn"])["Tags"], tags)
refused("duplicate", sagemaker.create_notebook_instance, **new)
wait("in_service")
refused("Status (InService) not in", sagemaker.delete_notebook_instance, **NAME)
cluster("notebook", "lab", "--gpus", "1", fails_with="`cluster stop lab` first")
listed = sagemaker.list_notebook_instances(
    StatusEquals="InService", NotebookInstanceLifecycleConfigNameContains="Set"
)
same([it["NotebookInstanceName"] for it in listed["NotebookInstances"]], ["Lab"])
same(sagemaker.list_training_jobs()["TrainingJobSummaries"], [])

files = sign_in()
# Jupyter must not import this one.
files("PUT", "json.py", type="file", format="text", content="raise SystemExit(9)")
files("PATCH", "old", path="new")
files("DELETE", "gone")
sagemaker.stop_notebook_instance(**NAME)
wait("stopped")
cluster("delete", "lab", fails_with="--kind notebook")

update_config(**CONFIG, OnStart=hook("echo failed >> starts; false; rm starts"))
sagemaker.start_notebook_instance(**NAME)
try:
    wait("in_service")
except WaiterError as error:
    same(error.last_response["FailureReason"], "the script OnStart has failed with exit code 1")
else:
    raise AssertionError("it has started")

sagemaker.update_notebook_instance(
    **NAME, InstanceType="ml.t3.large", DisassociateLifecycleConfig=True
)
found = sagemaker.describe_notebook_instance(**NAME)
same((found["NotebookInstanceStatus"], found["InstanceType"]), ("Failed", "ml.t3.large"))
sagemaker.delete_notebook_instance_lifecycle_config(**CONFIG)
same(sagemaker.list_notebook_instance_lifecycle_configs()["NotebookInstanceLifecycleConfigs"], [])
same(cluster("notebook", "lab")[0]["state"], "running")
files = sign_in()
names = sorted(it["name"] for it in files("GET", "") if it["type"] == "file")
same(names, ["created", "json.py", "new", "starts"])
same((files("GET", "created"), files("GET", "starts")), ("once\n", "ann\nfailed\n"))
cluster("stop", "lab")
wait("stopped")
sagemaker.delete_notebook_instance(**NAME)
wait("deleted")

# A notebook of the command line begins with a copy of a folder, and then keeps its own files.
project = pathlib.Path(sys.argv[-1]).with_name("project")
project.mkdir()
for name in ("changed", "gone"):
    (project / name).write_text("first")
(script := project.with_name("imports.sh")).write_text(
    "python -c 'import lightgbm, mlflow, pyarrow, xgboost'"
)
cluster("notebook", "lab", "--files", str(project), "--start-script", str(script))
files = sign_in()
same(files("GET", "changed"), "first")
files("PUT", "changed", type="file", format="text", content="second")
files("DELETE", "gone")
cluster("stop", "lab")
wait("stopped")
cluster("notebook", "lab", "--defaults")
files = sign_in()
same([it["name"] for it in files("GET", "") if it["type"] == "file"], ["changed"])
same((files("GET", "changed"), (project / "changed").read_text()), ("second", "first"))
