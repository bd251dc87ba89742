"""Installs the Helm chart as the manual describes, and drives the cluster from the host."""

import json
import secrets
import subprocess
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from harness.cluster import Cluster, free_ports

from hosts.guest import Guest
from hosts.kubernetes_cluster import GATEWAY, Kubernetes, is_ready
from hosts.kubernetes_images import build_images

CHART = Path(__file__).resolve().parents[2] / "examples/launch/helm"
BUCKET = "cohort"
STORE = f"s3://{BUCKET}/store"
COORDINATORS = 3
WORKER_MEMORY_MIB = 768
WORKER_SLOTS = 2

SETTINGS = f"[worker]\nslots = {WORKER_SLOTS}\nplaintext_data = true\n"
# With the default timeouts, emulated coordinators would spend their time on heartbeats and elections.
COORDINATOR_SETTINGS = """heartbeat_interval = "500ms"
election_timeout = "4s"
worker_lease = "15s"
grace_period = "30s"
"""


class Release(Cluster):
    """A Cohort cluster in pods. `run` and `try_run` call the host's `cluster` as its client."""

    def __init__(self, program: Path, guest: Guest, folder: Path) -> None:
        for name in ["builder", "client", "kubernetes"]:
            (folder / name).mkdir()

        self.client_config = folder / "client/.cohort/k8s/cluster.toml"
        super().__init__(program, folder / "client")
        self.builder = Cluster(program, folder / "builder")
        self.kubernetes = Kubernetes(guest, folder / "kubernetes")

        self.store_port, self.client_port = free_ports(2)
        self.store_keys = {
            "AWS_ACCESS_KEY_ID": "cohort",
            "AWS_SECRET_ACCESS_KEY": secrets.token_hex(16),
            "AWS_REGION": "us-east-1",
        }
        self.store_url = f"http://127.0.0.1:{self.store_port}"
        self.env |= {**self.store_keys, "AWS_ENDPOINT_URL": self.store_url}

    def print_logs(self) -> None:
        super().print_logs()
        self.kubernetes.print_logs()

    def close(self) -> None:
        super().close()
        self.kubernetes.close()
        self.builder.close()

    def install(self) -> str:
        registry_port, registry_password = self.start_registry()
        self.start_store()
        self.kubernetes.start_control_plane()
        self.kubernetes.start_node(registry_port, registry_password, self.store_port)
        self.kubernetes.create_volumes(COORDINATORS)

        self.install_chart(f"127.0.0.1:{registry_port}/cohort:1")
        self.wait_until_ready()

        [node] = self.kubernetes.get("nodes")["items"]
        version = node["status"]["nodeInfo"]["kubeletVersion"]
        return f"three coordinators and two workers are up, on Kubernetes {version}"

    def start_registry(self) -> tuple[int, str]:
        """Builds the images on a local cluster, and returns its registry's port and password."""
        self.builder.start_local()
        build_images(self.builder)

        [coordinator] = self.builder.run_json("status")["coordinators"]
        port = int(coordinator["http"].rpartition(":")[2])
        return port, (self.builder.folder / ".cohort/token").read_text().strip()

    def start_store(self) -> None:
        self.kubernetes.env |= {
            "MINIO_ROOT_USER": self.store_keys["AWS_ACCESS_KEY_ID"],
            "MINIO_ROOT_PASSWORD": self.store_keys["AWS_SECRET_ACCESS_KEY"],
            "MINIO_UPDATE": "off",
            "MINIO_BROWSER": "off",
        }
        self.kubernetes.start_tool(
            "minio", "server", "--quiet", f"--address=127.0.0.1:{self.store_port}", "objects"
        )
        self.kubernetes.wait_for(
            "the bucket", lambda: self.try_store_request("", "--request", "PUT")
        )

    def upload(self, file: Path, key: str) -> None:
        assert self.try_store_request(key, "--upload-file", str(file)), f"cannot upload {file}"

    def try_store_request(self, key: str, *options: str) -> bool:
        user = f"{self.store_keys['AWS_ACCESS_KEY_ID']}:{self.store_keys['AWS_SECRET_ACCESS_KEY']}"
        curl = ["curl", "--silent", "--fail", "--noproxy", "*", "--user", user]
        curl += ["--aws-sigv4", "aws:amz:us-east-1:s3"]
        curl += ["--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD"]
        url = f"{self.store_url}/{BUCKET}/{key}"
        return subprocess.run([*curl, *options, url], check=False).returncode == 0

    def install_chart(self, image: str) -> None:
        store_variables = {
            **self.store_keys,
            "AWS_ENDPOINT_URL": f"http://{GATEWAY}:{self.store_port}",
            "AWS_ALLOW_HTTP": "true",
        }
        self.kubernetes.create("Secret", "cohort-store", stringData=store_variables)

        # This creates the certificates, the token and the client's settings.
        self.run("launch", "k8s", f"--store={STORE}", f"--image={image}")
        self.kubernetes.set_clock()
        config = self.client_config.read_text()
        self.client_config.write_text(config.replace(":7070", f":{self.client_port}"))
        self.env["COHORT_CONFIG"] = str(self.client_config)

        files = {"token": "token", "ca": "ca.pem", "certificate": "host.pem", "key": "host.key"}
        values: dict[str, Any] = {
            "image": image,
            "store": STORE,
            "settings": SETTINGS,
            "coordinatorSettings": COORDINATOR_SETTINGS,
            "workerResources": {"limits": {"memory": f"{WORKER_MEMORY_MIB}Mi"}},
        }
        for value, file in files.items():
            values[value] = self.client_config.with_name(file).read_text()

        (self.kubernetes.folder / "values.json").write_text(json.dumps(values))
        self.kubernetes.run_tool("helm", "install", "cohort", str(CHART), "--values=values.json")

    def upgrade(self, *values: str) -> None:
        options = [f"--set={value}" for value in values]
        self.kubernetes.run_tool(
            "helm", "upgrade", "cohort", str(CHART), "--reuse-values", *options
        )
        self.wait_until_ready()

    def delete_pod(self, name: str) -> None:
        self.kubernetes.run("delete", "pod", name)
        self.wait_until_ready()

    def wait_until_ready(self) -> None:
        """Waits until all pods are those that the chart asks for, and all workers are attached."""
        self.kubernetes.wait_for("the pods", self.are_pods_ready)
        self.forward_client_port()
        worker_count = self.kubernetes.get("statefulset/cohort-worker")["spec"]["replicas"]

        def count_attached_workers() -> int:
            workers = self.run_json_lines("workers", check=False)
            return sum(worker["state"] == "attached" for worker in workers)

        self.kubernetes.wait_for("the workers", lambda: count_attached_workers() == worker_count)

    def are_pods_ready(self) -> bool:
        stateful_sets = self.kubernetes.get("statefulsets")["items"]
        if any(
            it["status"].get("observedGeneration") != it["metadata"]["generation"]
            for it in stateful_sets
        ):
            return False

        revisions = {it["status"]["updateRevision"] for it in stateful_sets}
        pods = self.kubernetes.get("pods")["items"]
        return len(pods) == sum(it["spec"]["replicas"] for it in stateful_sets) and all(
            is_ready(pod)
            and "deletionTimestamp" not in pod["metadata"]
            and pod["metadata"]["labels"]["controller-revision-hash"] in revisions
            for pod in pods
        )

    def forward_client_port(self) -> None:
        """Forwards with SSH, because `kubectl port-forward` can overload the emulated kubelet."""
        if "client" in self.kubernetes.processes:
            self.kubernetes.kill("client")

        address = self.kubernetes.get("pod", "cohort-coordinator-0")["status"]["podIP"]
        self.kubernetes.start_ssh("client", f"-L127.0.0.1:{self.client_port}:{address}:7070")

    def query(self, *args: str) -> Any:
        """Returns a command's JSON document, as soon as the cluster answers."""
        try_query = partial(self.run_json_lines, *args, check=False)
        return self.kubernetes.wait_for(f"an answer to {args}", try_query)[-1]

    def wait_for_job(self, name: str, predicate: Callable[[Any], bool]) -> Any:
        def matching_status() -> Any:
            status = self.query("job", name)["status"]
            assert status["phase"] != "failed", status
            return predicate(status) and status

        return self.kubernetes.wait_for(f"the job {name}", matching_status)
