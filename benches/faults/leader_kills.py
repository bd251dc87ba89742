#!/usr/bin/env python3
"""Repeatedly kills the leader of three coordinators under load. The last kill is permanent.

Meanwhile, SageMaker jobs run (some until their time limit), a busy endpoint is updated and scaled, and a schedule
fires every second. Fails if anything is lost or done twice, or if a request to a surviving coordinator fails.
Prints how soon a new job runs after each kill.

Usage: benches/faults/leader_kills.py CLUSTER [KILLS]

CLUSTER is the path to the `cluster` binary. Defaults to 20 kills. Requires boto3.
"""

import collections
import datetime
import io
import itertools
import os
import random
import statistics
import sys
import tarfile
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import wait_until
from harness.replicated import ReplicatedCluster, run_fault_test

IMAGE = "x/sagemaker-scikit-learn:1.2-1-cpu-py3"
ROLE = "arn:aws:iam::000000000000:role/cohort"
JOB_TIME_LIMIT_SECONDS = 3
INFERENCE_SCRIPT = """
def model_fn(folder): pass
def transform_fn(model, body, kind, accept): return f"{VERSION} {2 * int(body)}"
"""
SCALING_TARGET = {
    "ServiceNamespace": "sagemaker",
    "ResourceId": "endpoint/web/variant/v",
    "ScalableDimension": "sagemaker:variant:DesiredInstanceCount",
}


def train(cluster: ReplicatedCluster, number: int) -> None:
    """Runs and checks one training job. Even-numbered jobs complete, and odd-numbered jobs hit their time limit."""
    name = f"job-{number}"
    hits_time_limit = number % 2 == 1
    script = f"echo >> {cluster.folder}/{name}; echo {name} > /opt/ml/model/name; exec sleep "
    cluster.call(
        "sagemaker",
        "create_training_job",
        TrainingJobName=name,
        RoleArn=ROLE,
        AlgorithmSpecification={
            "TrainingImage": IMAGE,
            "TrainingInputMode": "File",
            "ContainerEntrypoint": ["sh", "-c", script + ("1000" if hits_time_limit else "1")],
        },
        OutputDataConfig={"S3OutputPath": "s3://mine/out"},
        ResourceConfig={"InstanceType": "ml.m5.large", "InstanceCount": 1, "VolumeSizeInGB": 1},
        StoppingCondition={
            "MaxRuntimeInSeconds": JOB_TIME_LIMIT_SECONDS if hits_time_limit else 600
        },
    )

    def describe_if_finished() -> Any:
        description = cluster.call("sagemaker", "describe_training_job", TrainingJobName=name)
        return description["TrainingJobStatus"] not in ("InProgress", "Stopping") and description

    job = wait_until(f"the end of {name}", describe_if_finished)
    assert job["SecondaryStatus"] == ("MaxRuntimeExceeded" if hits_time_limit else "Completed"), job

    model_archive = cluster.call(
        "s3", "get_object", Bucket="mine", Key=f"out/{name}/output/model.tar.gz"
    )
    start_marker = cluster.folder / name
    # On a busy machine, the time limit can expire before the script starts.
    if start_marker.exists() or not hits_time_limit:
        assert start_marker.read_text() == "\n", f"{name} started more than once"
        with tarfile.open(fileobj=io.BytesIO(model_archive)) as archive:
            assert [Path(path).name for path in archive.getnames()] == ["name"], name


def invoke(cluster: ReplicatedCluster, number: int) -> str:
    """Invokes the endpoint and returns the model version that responded."""
    request = {"EndpointName": "web", "ContentType": "text/csv", "Body": str(number)}
    response = cluster.call("sagemaker-runtime", "invoke_endpoint", **request)
    version, doubled = str(response.decode()).split()
    assert int(doubled) == 2 * number, response
    time.sleep(0.05)
    return version


def wait_for_endpoint(cluster: ReplicatedCluster, config: str, replicas: int) -> None:
    def is_settled() -> bool:
        description = cluster.call("sagemaker", "describe_endpoint", EndpointName="web")
        assert "FailureReason" not in description, description
        counts = [
            variant["CurrentInstanceCount"] for variant in description.get("ProductionVariants", [])
        ]
        state = (description["EndpointStatus"], description["EndpointConfigName"], counts)
        return state == ("InService", config, [replicas])

    wait_until(f"{replicas} replicas of {config}", is_settled)


def set_max_replicas(cluster: ReplicatedCluster, max_replicas: int) -> None:
    request = {"MinCapacity": 1, "MaxCapacity": max_replicas, **SCALING_TARGET}
    cluster.call("application-autoscaling", "register_scalable_target", **request)


def deploy(cluster: ReplicatedCluster) -> None:
    cluster.call("s3", "create_bucket", Bucket="mine")
    for name in "ab":
        code = f"VERSION = {name!r}{INFERENCE_SCRIPT}"
        cluster.call("s3", "put_object", Bucket="mine", Key=f"{name}/inference.py", Body=code)
        container = {"Image": IMAGE, "ModelDataUrl": f"s3://mine/{name}"}
        cluster.call("sagemaker", "create_model", ModelName=name, PrimaryContainer=container)
        variants = [{"VariantName": "v", "ModelName": name, "InitialInstanceCount": 1}]
        request: dict[str, Any] = {"EndpointConfigName": name, "ProductionVariants": variants}
        cluster.call("sagemaker", "create_endpoint_config", **request)

    cluster.call("sagemaker", "create_endpoint", EndpointName="web", EndpointConfigName="a")
    wait_for_endpoint(cluster, "a", 1)

    set_max_replicas(cluster, 1)
    metric = {"PredefinedMetricType": "SageMakerVariantInvocationsPerInstance"}
    tracking = {"TargetValue": 1, "PredefinedMetricSpecification": metric, "ScaleOutCooldown": 0}
    policy = {"PolicyName": "p", "PolicyType": "TargetTrackingScaling", **SCALING_TARGET}
    request = {"TargetTrackingScalingPolicyConfiguration": tracking, **policy}
    cluster.call("application-autoscaling", "put_scaling_policy", **request)


def change(cluster: ReplicatedCluster, number: int) -> None:
    """Updates the endpoint, lets it scale out to two replicas, and scales it back in."""
    # Alternate between the endpoint configs `b` and `a`.
    config = "ba"[number % 2]
    cluster.call("sagemaker", "update_endpoint", EndpointName="web", EndpointConfigName=config)
    wait_for_endpoint(cluster, config, 1)
    assert invoke(cluster, number) == config, "the former model answers after the update"
    for max_replicas in (2, 1):
        set_max_replicas(cluster, max_replicas)
        wait_for_endpoint(cluster, config, max_replicas)


def check_schedule(cluster: ReplicatedCluster) -> int:
    """Checks that the schedule fired exactly once per second, and returns its run count."""
    cluster.run_json("schedule", "pause", "tick")

    def poll_finished_runs() -> Any:
        status = cluster.run_json("schedule", "show", "tick")["status"]
        lines = (cluster.folder / "ticks").read_text().split()
        return not status["waiting_ms"] and len(lines) >= status["runs"] and (status, lines)

    status, lines = wait_until("the last runs", poll_finished_runs)
    times = sorted(datetime.datetime.fromisoformat(line).timestamp() for line in lines)
    intervals = collections.Counter(b - a for a, b in itertools.pairwise(times))
    assert set(intervals) == {1} and len(times) == status["runs"], (intervals, status)
    return len(times)


def measure(cluster: ReplicatedCluster, kills: int) -> None:
    cluster.connect()
    deploy(cluster)
    tick_args = ["--shared-folder", "--", "sh", "-c", "echo $CLUSTER_SCHEDULED_TIME >> ticks"]
    cluster.run_json(
        "schedule", "run", "--name", "tick", "--every", "1s", "--overlap", "allow", *tick_args
    )

    completed_counts: collections.Counter[str] = collections.Counter()
    errors: list[str] = []
    stopping: set[Callable[[ReplicatedCluster, int], Any]] = set()

    def repeat(activity: Callable[[ReplicatedCluster, int], Any]) -> None:
        try:
            while activity not in stopping:
                activity(cluster, completed_counts[activity.__name__])
                completed_counts[activity.__name__] += 1
        except Exception:  # noqa: BLE001 - the main thread reports it
            errors.append(traceback.format_exc())

    activities = (change, train, invoke)
    threads = {
        activity: threading.Thread(target=repeat, args=[activity], daemon=True)
        for activity in activities
    }
    for thread in threads.values():
        thread.start()

    recovery_seconds = []
    for number in range(kills + 1):
        time.sleep(random.uniform(1, 3))
        assert not errors, "\n".join(errors)
        recovery_seconds.append(cluster.kill_leader(for_good=number == kills))
        print(
            f"kill {number + 1}: a new program ran after {recovery_seconds[-1]:.2f} s",
            file=sys.stderr,
        )
    wait_until("a job with a time limit", lambda: errors or completed_counts["train"] > 1)

    # Stop the request load last, because the final scale-out depends on it.
    for activity, thread in threads.items():
        stopping.add(activity)
        thread.join()

    assert not errors, "\n".join(errors)
    print(
        f"{len(recovery_seconds)} kills; {completed_counts['train']} jobs, {completed_counts['change']} updates with scaling, "
        f"{check_schedule(cluster)} scheduled runs and {cluster.calls} requests, none lost, "
        f"repeated or failed; a new program ran after {statistics.median(recovery_seconds):.2f} s "
        f"({min(recovery_seconds):.2f} to {max(recovery_seconds):.2f})"
    )


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    # The jobs need a package index to install scikit-learn.
    os.environ.setdefault("UV_DEFAULT_INDEX", "https://pypi.org/simple")
    run_fault_test(measure)
