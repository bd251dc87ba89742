"""Tests the SDK's `mpi` distribution with Open MPI. The jobs use network isolation, because MPI listens on all
interfaces.
"""

import io
import json
import os
import shutil
import tarfile
import tempfile
from pathlib import Path

from botocore.exceptions import WaiterError
from sagemaker.inputs import TrainingInput
from sagemaker.tensorflow import TensorFlow
from support import ROLE, SKLEARN, get, put, refused, sagemaker, same, start

TRAINING_SCRIPT = """
import json, os, sys
from pathlib import Path
from mpi4py import MPI

world, own = MPI.COMM_WORLD, os.environ
if "FAILS" in own:
    if world.rank == 1:
        raise ValueError(f"one of {world.size}")
    world.barrier()
[share] = Path("/opt/ml/input/data/training").iterdir()
total = world.allreduce(int(share.read_text()))
seen = world.gather([own["SM_CURRENT_HOST"], own["OMPI_COMM_WORLD_LOCAL_RANK"], own["MINE"], own["NCCL_DEBUG"]])
if world.rank == 0:
    print("total:", total)
    Path("/opt/ml/model/model.json").write_text(json.dumps([total, seen, sys.argv[1:]]))
"""
# If this is set, the SDK sends an isolated job's metrics to MLflow, which is not installed.
os.environ.pop("MLFLOW_TRACKING_URI", None)
folder = tempfile.TemporaryDirectory()
script = Path(folder.name, "train.py")
script.write_text(TRAINING_SCRIPT)
put("numbers/a", "1")
put("numbers/b", "10")
MPI_DIR = Path(os.environ["COHORT_TEST_MPI"])
MPI_ENV = {"PATH": f"{MPI_DIR}/bin:{os.environ['PATH']}", "LD_LIBRARY_PATH": f"{MPI_DIR}/lib"}


def wait_for_job(name):
    waiter = sagemaker.get_waiter("training_job_completed_or_stopped")
    try:
        waiter.wait(TrainingJobName=name)
    except WaiterError as error:
        return error.last_response
    return sagemaker.describe_training_job(TrainingJobName=name)


mpi_options = "-verbose --NCCL_DEBUG WARN -x MINE=7 -bind-to none"
TensorFlow(
    entry_point=str(script),
    role=ROLE,
    image_uri=SKLEARN,
    instance_count=2,
    instance_type="ml.m5.large",
    output_path="s3://mine/out",
    model_dir=False,
    hyperparameters={"rate": 0.5},
    metric_definitions=[{"Name": "total", "Regex": r"total: (\d+)"}],
    environment=MPI_ENV,
    enable_network_isolation=True,
    distribution={
        "mpi": {"enabled": True, "processes_per_host": 2, "custom_mpi_options": mpi_options}
    },
).fit(TrainingInput("s3://mine/numbers", distribution="ShardedByS3Key"), job_name="sum", wait=False)

job = wait_for_job("sum")
same((job["TrainingJobStatus"], job.get("FailureReason")), ("Completed", None))
same([metric["Value"] for metric in job["FinalMetricDataList"]], [22])
with tarfile.open(fileobj=io.BytesIO(get("out/sum/output/model.tar.gz"))) as archive:
    model = json.load(archive.extractfile("model.json"))
expected_rank_info = [[f"algo-{host}", local, "7", "WARN"] for host in "12" for local in "01"]
same(model, [22, expected_rank_info, ["--rate", "0.5"]])


def rerun_expecting_failure(name, mpi=None, **job_options):
    """Reruns the script with default MPI settings, and returns the failure reason. Bypasses the SDK, whose `fit`
    takes seconds.
    """
    hyperparameters = {
        key: value for key, value in job["HyperParameters"].items() if "_mpi_" not in key
    }
    hyperparameters |= {
        f"sagemaker_mpi_{key}": value for key, value in {"enabled": "true", **(mpi or {})}.items()
    }
    data = job["InputDataConfig"]
    start(
        name,
        2,
        HyperParameters=hyperparameters,
        InputDataConfig=data,
        EnableNetworkIsolation=True,
        **job_options,
    )
    return wait_for_job(name)["FailureReason"]


reason = rerun_expecting_failure("fails", Environment=MPI_ENV | {"FAILS": "1"})
assert reason.endswith(": ValueError: one of 2"), reason
if not shutil.which("mpirun"):
    reason = rerun_expecting_failure("without")
    assert "needs Open MPI, but this host has no `mpirun`" in reason, reason

refused(
    "is `-1`; expected a number", rerun_expecting_failure, "no", {"num_of_processes_per_host": "-1"}
)
refused(
    "--NCCL_DEBUG has no value",
    rerun_expecting_failure,
    "no",
    {"custom_mpi_options": "--NCCL_DEBUG"},
)
refused(
    "with your own image is not available",
    rerun_expecting_failure,
    "no",
    image="registry.invalid/mine:1",
)
