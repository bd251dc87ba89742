#!/usr/bin/env python3
"""Upgrades a cluster one process after another while a job trains and an endpoint answers.

Three coordinators and four workers start as FORMER, and are replaced by CLUSTER as
docs/guides/upgrade.md describes. Fails if a step or a request is lost, if a response is wrong, or
if the job's weights differ from those of an undisturbed job of FORMER.

Usage: benches/faults/rolling_upgrade.py CLUSTER FORMER [--steps 400]
"""

import argparse
import collections
import contextlib
import csv
import http.client
import itertools
import secrets
import shutil
import sys
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from endpoint_kills import children_of
from harness import endpoint_load
from harness.cluster import Cluster, free_ports, wait_until

COORDINATORS = ["n1", "n2", "n3"]
# Maps each worker to its role. A worker has one slot, so the ranks are on different workers.
WORKER_ROLES = {"serve1": "serve", "train1": "train", "serve2": "serve", "train2": "train"}
TRAINING_WORKERS = [name for name, role in WORKER_ROLES.items() if role == "train"]
CHECKPOINT_STEPS = 10
CLIENT_COUNT = 4
INPUT_COUNT = 10
REQUEST_PAUSE_SECONDS = 0.02
REQUEST_TIMEOUT_SECONDS = 60
# The largest matrices have 2.25 MiB, so the ranks sum their gradients in several segments.
JOB_TOML = """
algorithm = "transformer"
name = "gpt"
channels.train.uri = "text.txt"
hyperparameters = {{ layers = 2, width = 384, heads = 4, sequence_length = 16 }}
batch.global = 8
resources = {{ ranks = 2, threads_per_rank = 1 }}
queue.host_labels.role = "train"
checkpoint = {{ every_steps = {checkpoint_steps}, keep = 2 }}
stop.max_steps = {steps}
"""


class UpgradingCluster(Cluster):
    """Coordinators and workers on loopback, each of which can run either release."""

    def __init__(self, former: Path, folder: Path) -> None:
        super().__init__(former, folder, "--config", "n1.toml", "--dir", "client")
        self.env["COHORT_OFFLINE"] = "1"

        ports = free_ports(9)
        grpc_ports = ports[:3]
        http_ports = ports[3:6]
        app_ports = ports[6:]
        self.http_ports = dict(zip(COORDINATORS, http_ports, strict=True))
        members = ", ".join(
            f'{{ node = {node}, address = "127.0.0.1:{port}" }}'
            for node, port in enumerate(grpc_ports, 1)
        )

        (folder / "token").touch(0o600)
        (folder / "token").write_text(secrets.token_hex(32))
        for index, name in enumerate([*COORDINATORS, *WORKER_ROLES]):
            node_index = index % len(COORDINATORS)
            (folder / f"{name}.toml").write_text(f"""
                cluster = {{ dir = "{folder}/{name}", token_file = "{folder}/token" }}
                coordinator = {{ node = {node_index + 1}, members = [{members}] }}
                worker.name = "{name}"
                worker.slots = 1
                worker.labels.role = "{WORKER_ROLES.get(name, "none")}"
                # The ranks use TCP, as they would between hosts.
                worker.shared_memory = false
                http.listen = "127.0.0.1:{http_ports[node_index]}"
                http.apps_port = {app_ports[node_index]}
                store.uri = "file://{folder}/store"
            """)

    def start(self, name: str, program: Path) -> None:
        role = "coordinator" if name in COORDINATORS else "worker"
        command = [str(program), "--config", f"{self.folder}/{name}.toml", role]
        self.spawn(name, command, f"{name}.log", env=self.env | {"COHORT_HOST_LABEL": name})

    def replace(self, name: str, program: Path) -> None:
        self.processes[name].terminate()
        self.processes[name].wait()
        self.start(name, program)

    def are_coordinators_up(self) -> bool:
        coordinators = self.run_json("status", check=False).get("coordinators", [])
        states = sorted(coordinator["state"] for coordinator in coordinators)
        return states == ["follower", "follower", "leader"]

    def task_programs(self, role: str, worker: str) -> list[Path]:
        """Returns the program that each rank or replica of a worker executes."""
        pids = children_of(self.processes[worker].pid, role.encode())
        return [Path(f"/proc/{pid}/exe").resolve() for pid in pids]

    def are_replicas_ready(self) -> bool:
        workers = [name for name, role in WORKER_ROLES.items() if role == "serve"]
        if not all(self.task_programs("replica", name) for name in workers):
            return False

        replica_sets = self.run_json_lines("get", "replicas")
        return sum(len(record["status"]["replicas"]) for record in replica_sets) == len(workers)

    def job_status(self, job: str) -> Any:
        return self.run_json("get", "job", job)["status"]

    def checkpoint_step(self, job: str) -> int:
        """Returns the step of the last checkpoint of a job that must still be unfinished."""
        status = self.job_status(job)
        assert status["phase"] != "succeeded", "the job has ended too early: raise --steps"
        assert status["phase"] != "failed", status
        return int(status["checkpoint"]["step"]) if status["checkpoint"] else 0

    def wait_for_progress(self, job: str) -> int:
        """Waits for two more checkpoints, because the first may have been in progress already."""
        target_step = self.checkpoint_step(job) + 2 * CHECKPOINT_STEPS
        wait_until("two checkpoints", lambda: self.checkpoint_step(job) >= target_step, 0.5)
        return target_step

    def logged_steps(self, job: str) -> set[int]:
        """Returns the steps whose loss is stored."""
        lines = self.run("metrics", job, "--csv", "-m", "train:loss").splitlines()
        return {int(row["step"]) for row in csv.DictReader(lines)}

    def stored_weights_digest(self, job: str) -> str:
        """Returns the SHA-256 of the weights that are read back from a job's last checkpoint."""
        with tempfile.TemporaryDirectory(dir=self.folder) as folder:
            exported = self.run_json("checkpoint", "export", job, "-o", f"{folder}/weights")
        return str(exported["sha256"])


class EndpointClients:
    """Sends requests to the coordinators in turn, as a load balancer does. None is sent twice."""

    def __init__(self, ports: dict[str, int]) -> None:
        self.ports = ports
        self.lock = threading.Lock()
        self.available_coordinators = list(ports)
        self.open_requests: collections.Counter[str] = collections.Counter()

        self.expected_responses = [self.predict(number) for number in range(INPUT_COUNT)]
        assert len(set(self.expected_responses)) == INPUT_COUNT, self.expected_responses

        # What the upgrade is doing. Outcomes are counted separately for each stage.
        self.stage = "before the upgrade"
        self.answered: collections.Counter[str] = collections.Counter()
        self.failures: list[str] = []
        self.should_stop = threading.Event()

    @contextlib.contextmanager
    def avoiding(self, coordinator: str) -> Iterator[None]:
        """Sends no requests to a coordinator during the block.

        A stopping coordinator finishes its running requests, but resets a connection whose request
        it has not read yet.
        """
        with self.lock:
            self.available_coordinators.remove(coordinator)
        wait_until("its open requests", lambda: not self.open_requests[coordinator])

        yield
        with self.lock:
            self.available_coordinators.append(coordinator)

    def predict(self, number: int) -> tuple[int, bytes]:
        with self.lock:
            coordinator = self.available_coordinators[number % len(self.available_coordinators)]
            self.open_requests[coordinator] += 1

        row = f"{number % INPUT_COUNT},1"
        headers = {"Content-Type": "text/csv"}
        port = self.ports[coordinator]
        connection = http.client.HTTPConnection("127.0.0.1", port, REQUEST_TIMEOUT_SECONDS)
        try:
            connection.request("POST", "/endpoints/line/invocations", row, headers)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()
            with self.lock:
                self.open_requests[coordinator] -= 1

    def send_until_stopped(self, numbers: Iterator[int]) -> None:
        while not self.should_stop.wait(REQUEST_PAUSE_SECONDS):
            number = next(numbers)
            outcome: object
            try:
                outcome = self.predict(number)
            except (OSError, http.client.HTTPException) as error:
                outcome = error

            with self.lock:
                if outcome == self.expected_responses[number % INPUT_COUNT]:
                    self.answered[self.stage] += 1
                else:
                    self.failures.append(f"{self.stage}: {outcome!r:.300}")

    @contextlib.contextmanager
    def running(self) -> Iterator[None]:
        numbers = itertools.count()
        threads = [
            threading.Thread(target=self.send_until_stopped, args=(numbers,))
            for _ in range(CLIENT_COUNT)
        ]
        for thread in threads:
            thread.start()

        try:
            yield
        finally:
            self.should_stop.set()
            for thread in threads:
                thread.join()


def deploy_endpoint(cluster: UpgradingCluster) -> None:
    rows = [f"{2 * x + x % 7},{x},{x % 7}\n" for x in range(200)]
    (cluster.folder / "train.csv").write_text("".join(rows))
    (cluster.folder / "line.toml").write_text(endpoint_load.JOB_TOML)

    cluster.run("submit", "line.toml", "--follow")
    cluster.run("deploy", "line", "--replicas", "2", "--host-label", "role=serve")
    wait_until("both replicas", cluster.are_replicas_ready)


def write_job_file(folder: Path, steps: int) -> None:
    text = "".join(f"{number} squared is {number**2}\n" for number in range(2000))
    (folder / "text.txt").write_text(text)
    job_file = JOB_TOML.format(checkpoint_steps=CHECKPOINT_STEPS, steps=steps)
    (folder / "gpt.toml").write_text(job_file)


def upgrade_coordinators(
    cluster: UpgradingCluster, clients: EndpointClients, program: Path
) -> None:
    for name in COORDINATORS:
        clients.stage = name
        with clients.avoiding(name):
            cluster.replace(name, program)
            wait_until("all coordinators", cluster.are_coordinators_up)
        print(f"{name} is upgraded; step {cluster.wait_for_progress('gpt')}", flush=True)

    generation = cluster.job_status("gpt")["generation"]
    results.check("the ranks do not restart while the coordinators are replaced", generation == 1)


def upgrade_workers(
    cluster: UpgradingCluster, clients: EndpointClients, program: Path, former: Path
) -> None:
    for name in WORKER_ROLES:
        clients.stage = name
        cluster.replace(name, program)
        wait_until("both replicas", cluster.are_replicas_ready)
        print(f"{name} is upgraded; step {cluster.wait_for_progress('gpt')}", flush=True)

        if name == TRAINING_WORKERS[0]:
            programs = [cluster.task_programs("rank", worker) for worker in TRAINING_WORKERS]
            is_mixed = programs == [[program], [former]]
            results.check("a new and an old rank have trained together", is_mixed)


def check_job(cluster: UpgradingCluster, steps: int, expected_digest: str) -> None:
    status = cluster.wait_for_phase("job", "gpt", "succeeded")
    digest = status["model"]["sha256"]
    print(f"SHA-256: {digest} with the upgrade, {expected_digest} without")

    results.check("the weights equal those of the undisturbed job", digest == expected_digest)
    results.check("the job has had no failure", status["failures"] == 0)
    results.check("no step was computed twice", status["goodput"]["steps_redone"] == 0)

    missing_steps = set(range(1, steps + 1)) - cluster.logged_steps("gpt")
    results.figure("steps without a stored loss", len(missing_steps), at_most=0)

    stored_digest = cluster.stored_weights_digest("undisturbed")
    results.check("the former release's checkpoint is readable", stored_digest == expected_digest)


def check_requests(clients: EndpointClients) -> None:
    for failure, count in collections.Counter(clients.failures).items():
        print(f"{count} × {failure}")

    results.figure("answered requests", clients.answered.total())
    results.figure("lost or wrong responses", len(clients.failures), at_most=0)
    has_always_answered = all(clients.answered[name] for name in [*COORDINATORS, *WORKER_ROLES])
    results.check("the endpoint has answered during each replacement", has_always_answered)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster", type=Path, help="the new program")
    parser.add_argument("former", type=Path, help="the program of 749135a6")
    parser.add_argument("--steps", type=int, default=400, help="must outlast the upgrade")
    args = parser.parse_args()
    program = args.cluster.resolve()
    former = args.former.resolve()

    folder = Path(tempfile.mkdtemp(prefix="cohort-rolling-upgrade."))
    print(f"the logs and data are in {folder}, which stays after a failure", file=sys.stderr)
    write_job_file(folder, args.steps)

    with UpgradingCluster(former, folder) as cluster:
        for name in [*COORDINATORS, *WORKER_ROLES]:
            cluster.start(name, former)
        wait_until("all coordinators", cluster.are_coordinators_up)

        undisturbed = cluster.run_json("submit", "gpt.toml", "--set=name=undisturbed", "--follow")
        deploy_endpoint(cluster)

        clients = EndpointClients(cluster.http_ports)
        with clients.running():
            cluster.run("submit", "gpt.toml")
            cluster.wait_for_progress("gpt")
            upgrade_coordinators(cluster, clients, program)
            upgrade_workers(cluster, clients, program, former)

            # The command line is replaced last.
            cluster.program = str(program)
            clients.stage = "after the upgrade"
            check_job(cluster, args.steps, undisturbed["sha256"])
        check_requests(clients)

    try:
        results.finish()
    except SystemExit as exit_request:
        if not exit_request.code:
            shutil.rmtree(folder)
        raise


if __name__ == "__main__":
    main()
