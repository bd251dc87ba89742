"""Manages the cluster processes for `soak.py`, and makes calls to them with users' keys."""

import contextlib
import http.client
import json
import os
import random
import secrets
import shlex
import signal
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from endpoint_kills import children_of
from harness import object_stores
from harness.cluster import Cluster, free_ports, wait_until

COORDINATORS = ["n1", "n2", "n3"]
# w3 has a single slot, for the one replica that no fault hits.
SLOTS = {"w1": 8, "w2": 8, "w3": 1}
PROJECT = "lab"
USERS = ["ann", "bob"]
STORE_PREFIX = "cluster"
PROJECT_FILES_PREFIX = f"{STORE_PREFIX}/files/projects/{PROJECT}"
UNAVAILABLE_EXIT_CODE = 5
# Outlasts a long store outage.
CALL_TIMEOUT_SECONDS = 400


class UnknownOutcomeError(Exception):
    """The call may or may not have taken effect."""


class UnexpectedResponseError(Exception):
    """The cluster gave a response that no injected fault explains."""


@dataclass(frozen=True)
class ClusterLayout:
    """What distinguishes the two clusters on the store."""

    coordinators: list[str]
    # The slots of each worker.
    slots: dict[str, int]
    # Starts the names of the cluster's workloads and processes in messages.
    label: str = ""
    # Is added to the numbers from which results are computed. Work of the same name then has a
    # different result in each cluster, so an overwritten object is noticed.
    value_offset: int = 0


FIRST_LAYOUT = ClusterLayout(COORDINATORS, SLOTS)
SECOND_LAYOUT = ClusterLayout(["n1"], {"w1": 6}, "second cluster's ", 100_001)


class SoakCluster(Cluster):
    """Coordinators and workers on loopback, whose store is in MinIO."""

    def __init__(self, program: Path, folder: Path, layout: ClusterLayout, s3_port: int) -> None:
        super().__init__(program, folder)
        self.layout = layout
        self.s3_port = s3_port

        node_count = len(layout.coordinators)
        ports = free_ports(3 * node_count)
        grpc_ports = ports[0::3]
        http_ports = ports[1::3]
        app_ports = ports[2::3]
        self.grpc = [f"127.0.0.1:{port}" for port in grpc_ports]
        self.ports = dict(zip(layout.coordinators, http_ports, strict=True))
        self.s3 = object_stores.client(f"http://127.0.0.1:{s3_port}")
        # The name of the paused process, if any.
        self.paused = ""

        self.keys = {"admin": secrets.token_hex(32)}
        (folder / "token").touch(0o600)
        (folder / "token").write_text(self.keys["admin"])

        self.code = folder / "code"
        self.data = folder / "data"
        self.code.mkdir()
        self.data.mkdir()

        self.env = {k: v for k, v in os.environ.items() if not k.startswith(("AWS_", "MINIO_"))}
        self.env |= {"COHORT_OFFLINE": "1", "AWS_EC2_METADATA_DISABLED": "true"}
        self.env |= {
            "MINIO_ROOT_USER": object_stores.KEY,
            "MINIO_ROOT_PASSWORD": object_stores.SECRET,
        }
        self.env |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
        # Workers scan the host's cache when it may exceed its limit. With the user's own cache,
        # their memory would depend on what other programs have put there.
        self.env |= {"XDG_CACHE_HOME": str(folder / "cache")}
        self.command_lines: dict[str, list[str]] = {}

        members = [f'{{ node = {n}, address = "{it}" }}' for n, it in enumerate(self.grpc, 1)]
        for index, name in enumerate([*layout.coordinators, *layout.slots]):
            node_index = index % node_count
            (folder / f"{name}.toml").write_text(f"""
                cluster = {{ dir = "{folder}/{name}", token_file = "{folder}/token" }}
                coordinator.node = {node_index + 1}
                coordinator.members = [{", ".join(members)}]
                # So both happen several times in each window, and between two changes of the leader.
                coordinator.snapshot_entries = 2000
                coordinator.archive_after = "1m"
                worker.name = "{name}"
                worker.slots = {layout.slots.get(name, 0)}
                worker.labels.name = "{name}"
                # With a cache, only the first streaming job would read from the store.
                worker.stream_cache_size = "0B"
                http.listen = "127.0.0.1:{http_ports[node_index]}"
                http.apps_port = {app_ports[node_index]}
                store.uri = "s3://{object_stores.BUCKET}/{STORE_PREFIX}"
                store.s3.endpoint = "http://127.0.0.1:{s3_port}"
                store.s3.access_key_id = "{object_stores.KEY}"
                store.s3.secret_access_key = "{object_stores.SECRET}"
            """)
            role = "worker" if name in layout.slots else "coordinator"
            self.command_lines[name] = [self.program, "--config", f"{folder}/{name}.toml", role]

    def start(self, name: str) -> None:
        self.spawn(name, self.command_lines[name], f"{name}.log")

    @contextlib.contextmanager
    def pause(self, name: str) -> Iterator[None]:
        self.paused = name
        self.processes[name].send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.processes[name].send_signal(signal.SIGCONT)
            self.paused = ""

    def tasks(self, role: str, *workers: str) -> list[int]:
        """Returns the pids of the ranks or replicas on these workers."""
        parents = [self.processes[name].pid for name in workers]
        return [pid for parent in parents for pid in children_of(parent, role.encode())]

    def start_store(self, minio: Path) -> None:
        """Starts MinIO as this cluster's process `s3`, and creates the bucket."""
        arguments = f"server --quiet --address 127.0.0.1:{self.s3_port} --certs-dir certs minio"
        self.command_lines["s3"] = [str(minio), *arguments.split()]
        self.start("s3")
        object_stores.retry_until_ready(lambda: self.s3.create_bucket(Bucket=object_stores.BUCKET))

    def open(self) -> None:
        for name in [*self.layout.coordinators, *self.layout.slots]:
            self.start(name)
        wait_until("a leader", self.leader)

        self.ask(f"project add {PROJECT} --folder {self.data}", user="admin")
        self.ask("user add ada --administrator", user="admin")
        for user in USERS:
            self.ask(f"user add {user} --role {PROJECT}=member --without-roles", user="admin")
            self.keys[user] = self.ask(f"key create soak --user {user}", user="admin")[-1]["key"]

        self.ask("roles on --strict=false", user="admin")
        for user in USERS:
            self.run_as_user(["login", *self.grpc], user=user, stdin_text=self.keys[user])

    def close(self) -> None:
        # uv forwards signals that this script has already received. Ignore them so that cleanup completes.
        for signal_number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(signal_number, signal.SIG_IGN)
        for process in self.processes.values():
            process.send_signal(signal.SIGCONT)

        # Stop the workers first, while a leader can still record their tasks' exits.
        for process in reversed(self.processes.values()):
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(30)
            process.kill()
            process.wait()

    def run_as_user(self, args: list[str], user: str = "", stdin_text: str = "") -> str:
        user = user or random.choice(USERS)
        global_flags = ["--dir", f"{self.folder}/{user}"]
        global_flags += ["--config", f"{self.folder}/n1.toml"] if user == "admin" else []
        try:
            result = self.try_run(
                *global_flags, *args, input=stdin_text, cwd=self.code, timeout=CALL_TIMEOUT_SECONDS
            )
        except subprocess.TimeoutExpired:
            raise UnknownOutcomeError(f"no end within {CALL_TIMEOUT_SECONDS} s") from None

        if result.returncode:
            # A hint may follow the error.
            lines = (result.stderr.strip() or result.stdout.strip()).splitlines()
            last_line = next((it for it in reversed(lines) if not it.startswith("hint:")), "")
            error_type = (
                UnknownOutcomeError
                if result.returncode == UNAVAILABLE_EXIT_CODE
                else UnexpectedResponseError
            )
            raise error_type(f"exit code {result.returncode}: {last_line[:400]}")
        return result.stdout

    def ask(self, command_line: str, user: str = "") -> list[Any]:
        return [
            json.loads(it)
            for it in self.run_as_user(["--json", *shlex.split(command_line)], user).splitlines()
        ]

    def send(
        self, method: str, path: str, body: Any = None, kind: str = "application/json"
    ) -> bytes:
        """Sends one request to a random coordinator as a random user."""
        port = random.choice(list(self.ports.values()))
        key = self.keys[random.choice(USERS)]
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        return http_request(
            port, method, path, data, {"Authorization": f"Bearer {key}", "Content-Type": kind}
        )

    def gauges(self, name: str) -> dict[str, float]:
        """Returns a coordinator's metrics, or an empty dict if it does not respond."""
        headers = {"Authorization": f"Bearer {self.keys['admin']}"}
        try:
            lines = http_request(self.ports[name], "GET", "/metrics", None, headers, 3).decode()
        except UnknownOutcomeError:
            return {}
        pairs = (line.rpartition(" ") for line in lines.splitlines() if not line.startswith("#"))
        return {key: float(value) for key, _, value in pairs}

    def leader(self) -> str | None:
        gauges_by_node = {name: self.gauges(name) for name in self.ports if name != self.paused}
        leaders = [name for name, it in gauges_by_node.items() if it.get("cohort_raft_is_leader")]
        return max(leaders, key=lambda name: gauges_by_node[name]["cohort_raft_term"], default=None)

    def objects(self, prefix: str) -> list[str]:
        """Lists keys directly from S3, bypassing the cluster."""
        pages = self.s3.get_paginator("list_objects_v2").paginate(
            Bucket=object_stores.BUCKET, Prefix=prefix
        )
        return [it["Key"] for page in pages for it in page.get("Contents", [])]


def http_request(
    port: int, method: str, path: str, data: bytes | None, headers: dict[str, str], wait: float = 60
) -> bytes:
    with contextlib.closing(
        http.client.HTTPConnection("127.0.0.1", port, timeout=wait)
    ) as connection:
        try:
            connection.request(method, path, data, headers)
            response = connection.getresponse()
            body = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise UnknownOutcomeError(type(error).__name__) from None

    if response.status != 200:
        error_type = (
            UnknownOutcomeError if response.status in (502, 503, 504) else UnexpectedResponseError
        )
        raise error_type(f"status {response.status}: {body[:400].decode(errors='replace')}")
    return body
