#!/usr/bin/env python3
"""Kills the leader of three coordinators again and again, and at last for good. Meanwhile SageMaker
jobs run, some into their time limit, an endpoint under load is updated and scaled, and a schedule
fires every second. Fails if anything is lost or done twice, or if a request to a surviving
coordinator fails. Prints how soon a new program runs after each kill.

Usage: benches/leader_kills.py CLUSTER [KILLS]
CLUSTER is the path of the program `cluster`. 20 kills by default. Needs boto3.
"""

import collections
import contextlib
import datetime
import io
import itertools
import json
import os
import random
import socket
import statistics
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any

import boto3
from botocore.config import Config

IMAGE = "x/sagemaker-scikit-learn:1.2-1-cpu-py3"
ROLE = "arn:aws:iam::000000000000:role/cohort"
LIMIT_SECONDS = 3
INFERENCE = """
def model_fn(folder): pass
def transform_fn(model, body, kind, accept): return f"{VERSION} {2 * int(body)}"
"""
TARGET = {
    "ServiceNamespace": "sagemaker",
    "ResourceId": "endpoint/web/variant/v",
    "ScalableDimension": "sagemaker:variant:DesiredInstanceCount",
}


def until(what: str, condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + 300
    while not (found := condition()):
        assert time.monotonic() < deadline, f"waited in vain for {what}"
        time.sleep(0.2)
    return found


class Cluster:
    """Three coordinators and a worker, and calls that go to any coordinator that is to survive."""

    def __init__(self, program: str, folder: Path) -> None:
        self.program, self.folder = program, folder
        with contextlib.ExitStack() as stack:
            sockets = [
                stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(6)
            ]
            ports = [one.getsockname()[1] for one in sockets]
        members = [f'{{ node = {n + 1}, address = "127.0.0.1:{ports[n]}" }}' for n in range(3)]
        self.http = dict(enumerate(ports[3:], 1))
        (folder / "token").touch(0o600)
        (folder / "token").write_text(random.randbytes(32).hex())
        for node, port in self.http.items():
            (folder / f"{node}.toml").write_text(
                f'[cluster]\ndir = "{folder}/{node}"\ntoken_file = "{folder}/token"\n'
                f"[coordinator]\nnode = {node}\nmembers = [{', '.join(members)}]\n"
                f'[store]\nuri = "file://{folder}/store"\n[http]\nlisten = "127.0.0.1:{port}"\n'
            )
        self.processes = {node: self.start(node, "coordinator") for node in self.http}
        self.processes[0] = self.start(1, "worker", "--name", "w", "--slots", "16")
        self.surviving, self.lock = set(self.http), threading.Lock()
        self.open: collections.Counter[int] = collections.Counter()
        self.clients: dict[tuple[str, int], Any] = {}
        self.calls = 0

    def start(self, node: int, *words: str) -> subprocess.Popen[bytes]:
        with open(self.folder / f"{words[0]}-{node}.log", "ab") as log:
            at = ["-v", "--config", str(self.folder / f"{node}.toml")]
            return subprocess.Popen([self.program, *at, *words], stdout=log, stderr=log)

    def ask(self, *words: str, check: bool = True) -> Any:
        at = ["--json", "--config", "1.toml", "--dir", "client"]
        done = subprocess.run(
            [self.program, *at, *words], cwd=self.folder, capture_output=True, check=False
        )
        assert done.returncode == 0 or not check, done
        return json.loads((done.stdout.splitlines() or [b"{}"])[-1])

    def leader(self) -> int | None:
        """The leader, if all coordinators answer."""
        status = self.ask("status", check=False)
        states = [one["state"] for one in status.get("coordinators", [])]
        return None if "down" in states else status.get("leader")

    def connect(self) -> None:
        until("a leader", self.leader)
        keys, once = self.ask("env"), Config(retries={"total_max_attempts": 1})
        session = boto3.Session(keys["AWS_ACCESS_KEY_ID"], keys["AWS_SECRET_ACCESS_KEY"])
        for service in ("s3", "sagemaker", "sagemaker-runtime", "application-autoscaling"):
            for node, port in self.http.items():
                self.clients[service, node] = session.client(
                    service, "us-east-1", endpoint_url=f"http://127.0.0.1:{port}", config=once
                )

    def call(self, service: str, operation: str, **request: Any) -> Any:
        with self.lock:
            node = random.choice(sorted(self.surviving))
            self.open[node] += 1
            self.calls += 1
        try:
            answer = getattr(self.clients[service, node], operation)(**request)
            return answer["Body"].read() if "Body" in answer else answer
        finally:
            with self.lock:
                self.open[node] -= 1

    def kill_leader(self, for_good: bool) -> float:
        """Returns the seconds until a program runs that was submitted right after the kill."""
        node = until("a leader", self.leader)
        with self.lock:
            self.surviving.remove(node)
        until("its open requests", lambda: self.open[node] == 0)
        self.processes[node].kill()
        killed = time.time()
        self.ask("run", "--shared-folder", "--", "sh", "-c", "date +%s.%N > probe")
        self.processes[node].wait()
        if not for_good:
            self.processes[node] = self.start(node, "coordinator")
            until("its return", self.leader)
            with self.lock:
                self.surviving.add(node)
        return float((self.folder / "probe").read_text()) - killed


def train(cluster: Cluster, number: int) -> None:
    """Even jobs complete, and odd ones run into their time limit."""
    name, is_limited = f"job-{number}", number % 2 == 1
    script = f"echo >> {cluster.folder}/{name}; echo {name} > /opt/ml/model/name; exec sleep "
    cluster.call(
        "sagemaker",
        "create_training_job",
        TrainingJobName=name,
        RoleArn=ROLE,
        AlgorithmSpecification={
            "TrainingImage": IMAGE,
            "TrainingInputMode": "File",
            "ContainerEntrypoint": ["sh", "-c", script + ("1000" if is_limited else "1")],
        },
        OutputDataConfig={"S3OutputPath": "s3://mine/out"},
        ResourceConfig={"InstanceType": "ml.m5.large", "InstanceCount": 1, "VolumeSizeInGB": 1},
        StoppingCondition={"MaxRuntimeInSeconds": LIMIT_SECONDS if is_limited else 600},
    )

    def ended() -> Any:
        found = cluster.call("sagemaker", "describe_training_job", TrainingJobName=name)
        return found["TrainingJobStatus"] not in ("InProgress", "Stopping") and found

    job = until(f"the end of {name}", ended)
    assert job["SecondaryStatus"] == ("MaxRuntimeExceeded" if is_limited else "Completed"), job
    packed = cluster.call("s3", "get_object", Bucket="mine", Key=f"out/{name}/output/model.tar.gz")
    starts = cluster.folder / name
    # On a busy machine, the limit can be over before the program has begun.
    if starts.exists() or not is_limited:
        assert starts.read_text() == "\n", f"{name} started more than once"
        with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
            assert [Path(path).name for path in archive.getnames()] == ["name"], name


def invoke(cluster: Cluster, number: int) -> str:
    """Returns the version that has answered."""
    request = {"EndpointName": "web", "ContentType": "text/csv", "Body": str(number)}
    answer = cluster.call("sagemaker-runtime", "invoke_endpoint", **request)
    version, doubled = str(answer.decode()).split()
    assert int(doubled) == 2 * number, answer
    time.sleep(0.05)
    return version


def settle(cluster: Cluster, config: str, replicas: int) -> None:
    def is_settled() -> bool:
        found = cluster.call("sagemaker", "describe_endpoint", EndpointName="web")
        assert "FailureReason" not in found, found
        counts = [one["CurrentInstanceCount"] for one in found.get("ProductionVariants", [])]
        now = (found["EndpointStatus"], found["EndpointConfigName"], counts)
        return now == ("InService", config, [replicas])

    until(f"{replicas} replicas of {config}", is_settled)


def scale(cluster: Cluster, most: int) -> None:
    request = {"MinCapacity": 1, "MaxCapacity": most, **TARGET}
    cluster.call("application-autoscaling", "register_scalable_target", **request)


def deploy(cluster: Cluster) -> None:
    cluster.call("s3", "create_bucket", Bucket="mine")
    for name in "ab":
        code = f"VERSION = {name!r}{INFERENCE}"
        cluster.call("s3", "put_object", Bucket="mine", Key=f"{name}/inference.py", Body=code)
        container = {"Image": IMAGE, "ModelDataUrl": f"s3://mine/{name}"}
        cluster.call("sagemaker", "create_model", ModelName=name, PrimaryContainer=container)
        variants = [{"VariantName": "v", "ModelName": name, "InitialInstanceCount": 1}]
        request: dict[str, Any] = {"EndpointConfigName": name, "ProductionVariants": variants}
        cluster.call("sagemaker", "create_endpoint_config", **request)
    cluster.call("sagemaker", "create_endpoint", EndpointName="web", EndpointConfigName="a")
    settle(cluster, "a", 1)
    scale(cluster, 1)
    metric = {"PredefinedMetricType": "SageMakerVariantInvocationsPerInstance"}
    tracking = {"TargetValue": 1, "PredefinedMetricSpecification": metric, "ScaleOutCooldown": 0}
    policy = {"PolicyName": "p", "PolicyType": "TargetTrackingScaling", **TARGET}
    request = {"TargetTrackingScalingPolicyConfiguration": tracking, **policy}
    cluster.call("application-autoscaling", "put_scaling_policy", **request)


def change(cluster: Cluster, number: int) -> None:
    """Updates the endpoint, lets the load add a replica, and takes it away again."""
    config = "ba"[number % 2]
    cluster.call("sagemaker", "update_endpoint", EndpointName="web", EndpointConfigName=config)
    settle(cluster, config, 1)
    assert invoke(cluster, number) == config, "the former model answers after the update"
    for most in (2, 1):
        scale(cluster, most)
        settle(cluster, config, most)


def check_schedule(cluster: Cluster) -> int:
    """Returns the number of its runs."""
    cluster.ask("schedule", "pause", "tick")

    def when_done() -> Any:
        status = cluster.ask("schedule", "show", "tick")["status"]
        lines = (cluster.folder / "ticks").read_text().split()
        return not status["waiting_ms"] and len(lines) >= status["runs"] and (status, lines)

    status, lines = until("the last runs", when_done)
    times = sorted(datetime.datetime.fromisoformat(line).timestamp() for line in lines)
    steps = collections.Counter(b - a for a, b in itertools.pairwise(times))
    assert set(steps) == {1} and len(times) == status["runs"], (steps, status)
    return len(times)


def measure(cluster: Cluster, kills: int) -> None:
    cluster.connect()
    deploy(cluster)
    tick = ["--shared-folder", "--", "sh", "-c", "echo $CLUSTER_SCHEDULED_TIME >> ticks"]
    cluster.ask("schedule", "run", "--name", "tick", "--every", "1s", "--overlap", "allow", *tick)
    done: collections.Counter[str] = collections.Counter()
    faults: list[str] = []
    ending: set[Callable[[Cluster, int], Any]] = set()

    def repeat(work: Callable[[Cluster, int], Any]) -> None:
        try:
            while work not in ending:
                work(cluster, done[work.__name__])
                done[work.__name__] += 1
        except Exception:  # noqa: BLE001 - the main thread reports it
            faults.append(traceback.format_exc())

    works = (change, train, invoke)
    threads = {work: threading.Thread(target=repeat, args=[work], daemon=True) for work in works}
    for thread in threads.values():
        thread.start()
    pauses = []
    for number in range(kills + 1):
        time.sleep(random.uniform(1, 3))
        assert not faults, "\n".join(faults)
        pauses.append(cluster.kill_leader(for_good=number == kills))
        print(f"kill {number + 1}: a new program ran after {pauses[-1]:.2f} s", file=sys.stderr)
    until("a job with a time limit", lambda: faults or done["train"] > 1)
    # The last change needs the load, so that ends last.
    for work, thread in threads.items():
        ending.add(work)
        thread.join()
    assert not faults, "\n".join(faults)
    print(
        f"{len(pauses)} kills; {done['train']} jobs, {done['change']} updates with scaling, "
        f"{check_schedule(cluster)} scheduled runs and {cluster.calls} requests, none lost, "
        f"repeated or failed; a new program ran after {statistics.median(pauses):.2f} s "
        f"({min(pauses):.2f} to {max(pauses):.2f})"
    )


def main(measure: Callable[[Cluster, int], None]) -> None:
    kills = int(sys.argv[2]) if len(sys.argv) > 2 else 20
    with tempfile.TemporaryDirectory(prefix="cohort-leader-kills.") as folder:
        cluster = Cluster(str(Path(sys.argv[1]).resolve()), Path(folder))
        try:
            measure(cluster, kills)
        except BaseException:
            for log in sorted(Path(folder).glob("*.log")):
                print(log.name, *log.read_text().splitlines()[-40:], sep="\n  ", file=sys.stderr)
            raise
        finally:
            # The worker first, while a leader can hear of the end of its tasks.
            for _, process in sorted(cluster.processes.items()):
                process.terminate()
                process.wait()


if __name__ == "__main__":
    os.environ.setdefault("COHORT_OFFLINE", "1")
    # Its jobs install scikit-learn.
    os.environ.setdefault("UV_DEFAULT_INDEX", "https://pypi.org/simple")
    main(measure)
