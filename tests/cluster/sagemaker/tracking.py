"""Tests MLflow tracking servers and the `sagemaker-mlflow` plugin, from a client and inside a job."""

import os
import sys
import urllib.request

from support import ROLE, cluster, refused, sagemaker, same

# As a safeguard, point the plugin at the test cluster so that it can never contact AWS.
ENDPOINT_OVERRIDE = f"SAGEMAKER_MLFLOW_CUSTOM_ENDPOINT={os.environ['AWS_ENDPOINT_URL']}"
os.environ.update([ENDPOINT_OVERRIDE.split("=")], MLFLOW_HTTP_REQUEST_MAX_RETRIES="0")
LOGGING_SCRIPT = """
import mlflow
with mlflow.start_run(run_name="through-the-arn") as run:
    mlflow.log_metric("loss", 0.5)
    mlflow.log_text("kept", "note.txt")
assert mlflow.get_tracking_uri().startswith("arn:")
assert mlflow.artifacts.load_text(f"runs:/{run.info.run_id}/note.txt") == "kept"
assert mlflow.get_run(run.info.run_id).data.metrics == {"loss": 0.5}
"""

name = {"TrackingServerName": "Team"}
request = {"ArtifactStoreUri": "s3://mine/mlflow", "RoleArn": ROLE, **name}
create = sagemaker.create_mlflow_tracking_server
list_servers = sagemaker.list_mlflow_tracking_servers
arn = create(**request, Tags=[{"Key": "a", "Value": "b"}])["TrackingServerArn"]
refused("already exists", create, **request)

description = sagemaker.describe_mlflow_tracking_server(**name)
same((description["TrackingServerArn"], description["TrackingServerStatus"]), (arn, "Created"))
same([summary["TrackingServerArn"] for summary in list_servers()["TrackingServerSummaries"]], [arn])
same(list_servers(TrackingServerStatus="Stopped")["TrackingServerSummaries"], [])
same(sagemaker.list_tags(ResourceArn=arn)["Tags"], [{"Key": "a", "Value": "b"}])
assert "mlflow-server" not in str(sagemaker.list_artifacts())

import mlflow
from sagemaker_mlflow.presigned_url import get_presigned_url

mlflow.set_tracking_uri(arn)
exec(LOGGING_SCRIPT)  # noqa: S102
same(mlflow.MlflowClient().create_registered_model("by-arn").name, "by-arn")

browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
browser.open(get_presigned_url())
assert b"through-the-arn" in browser.open(f"{description['TrackingServerUrl']}/runs").read()

sagemaker.delete_mlflow_tracking_server(**name)
refused("ResourceNotFound", sagemaker.describe_mlflow_tracking_server, **name)

run_args = [
    "run",
    "--name",
    "logs",
    "-e",
    ENDPOINT_OVERRIDE,
    "-e",
    f"MLFLOW_TRACKING_URI={arn}",
    "--",
]
job_run_assertion = "assert run.info.run_id.startswith('logs'), run"
os.chdir(os.path.dirname(sys.argv[-1]))
os.environ.pop("MLFLOW_TRACKING_URI")
cluster(*run_args, sys.executable, "-c", LOGGING_SCRIPT + job_run_assertion)
