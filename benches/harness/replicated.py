"""A cluster with several coordinators, for scripts that kill or pause its leader."""

import argparse
import collections
import os
import random
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from harness.cluster import Cluster, Process, free_ports, wait_until


class ReplicatedCluster(Cluster):
    """Runs several coordinators and one worker. In `processes`, a coordinator's key is its node number, and the
    worker's key is 0.

    API calls go to a random coordinator that is not about to be killed.
    """

    def __init__(
        self,
        program: str,
        folder: Path,
        coordinators: int = 3,
        coordinator_settings: str = "",
        store_settings: str = "",
        has_worker: bool = True,
    ) -> None:
        super().__init__(program, folder, "--config", "1.toml", "--dir", "client")
        ports = free_ports(2 * coordinators)
        members = [
            f'{{ node = {n + 1}, address = "127.0.0.1:{ports[n]}" }}' for n in range(coordinators)
        ]
        # Maps each node number to its HTTP port.
        self.http = dict(enumerate(ports[coordinators:], 1))
        store_settings = store_settings or f'uri = "file://{folder}/store"'

        (folder / "token").touch(0o600)
        (folder / "token").write_text(random.randbytes(32).hex())
        for node, port in self.http.items():
            (folder / f"{node}.toml").write_text(
                f'[cluster]\ndir = "{folder}/{node}"\ntoken_file = "{folder}/token"\n'
                f"[coordinator]\nnode = {node}\nmembers = [{', '.join(members)}]\n"
                f"{coordinator_settings}\n[store]\n{store_settings}\n"
                f'[http]\nlisten = "127.0.0.1:{port}"\n'
            )

        for node in self.http:
            self.start(node, node, "coordinator")
        if has_worker:
            self.start(0, 1, "worker", "--name", "w", "--slots", "16")

        self.surviving = set(self.http)
        self.lock = threading.Lock()
        # The number of requests in flight to each coordinator.
        self.open: collections.Counter[int] = collections.Counter()
        self.clients: dict[tuple[str, int], Any] = {}
        self.calls = 0

    def start(self, key: int, node: int, *args: str) -> Process:
        """Starts `processes[key]` with the config of coordinator `node`."""
        command = [self.program, "-v", "--config", str(self.folder / f"{node}.toml"), *args]
        return self.spawn(key, command, f"{args[0]}-{node}.log")

    def leader(self) -> int | None:
        """Returns the leader's node number, or None unless all coordinators are up."""
        status = self.run_json("status", check=False)
        states = [coordinator["state"] for coordinator in status.get("coordinators", [])]
        return None if "down" in states else status.get("leader")

    def connect(self) -> None:
        """Creates the AWS clients for `call`. boto3 is imported here, so that other scripts run without it."""
        import boto3
        from botocore.config import Config

        wait_until("a leader", self.leader)
        env = self.run_json("env")
        no_retries = Config(retries={"total_max_attempts": 1})
        session = boto3.Session(env["AWS_ACCESS_KEY_ID"], env["AWS_SECRET_ACCESS_KEY"])
        for service in ("s3", "sagemaker", "sagemaker-runtime", "application-autoscaling"):
            for node, port in self.http.items():
                self.clients[service, node] = session.client(
                    service, "us-east-1", endpoint_url=f"http://127.0.0.1:{port}", config=no_retries
                )

    def call(self, service: str, operation: str, **request: Any) -> Any:
        with self.lock:
            node = random.choice(sorted(self.surviving))
            self.open[node] += 1
            self.calls += 1

        try:
            response = getattr(self.clients[service, node], operation)(**request)
            return response["Body"].read() if "Body" in response else response
        finally:
            with self.lock:
                self.open[node] -= 1

    def kill_leader(self, for_good: bool) -> float:
        """Kills the leader, submits a job at once, and returns the seconds until that job runs. Restarts the
        coordinator unless `for_good` is set.
        """
        node = wait_until("a leader", self.leader)
        with self.lock:
            self.surviving.remove(node)
        wait_until("its open requests", lambda: self.open[node] == 0)

        self.processes[node].kill()
        killed_at = time.time()
        self.run_json("run", "--shared-folder", "--", "sh", "-c", "date +%s.%N > probe")

        self.processes[node].wait()
        if not for_good:
            self.start(node, node, "coordinator")
            wait_until("its return", self.leader)
            with self.lock:
                self.surviving.add(node)
        return float((self.folder / "probe").read_text()) - killed_at


def run_fault_test(measure: Callable[[ReplicatedCluster, int], None]) -> None:
    """Parses the arguments `CLUSTER [KILLS]`, and calls `measure` with a new cluster."""
    parser = argparse.ArgumentParser(description=sys.modules["__main__"].__doc__)
    parser.add_argument("cluster", type=os.path.realpath)
    parser.add_argument("kills", type=int, nargs="?", default=20)
    # A script may read further arguments itself.
    args, _ = parser.parse_known_args()

    with (
        tempfile.TemporaryDirectory(prefix="cohort-leader-kills.") as folder,
        ReplicatedCluster(args.cluster, Path(folder)) as cluster,
    ):
        measure(cluster, args.kills)
