"""The cluster of `soak.py`: its processes, and calls with a user's key."""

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
from pathlib import Path
from typing import Any

import stores
from endpoint_kills import children_of
from leader_kills import until

COORDINATORS = ["n1", "n2", "n3"]
# w3 has room only for the replica that no fault strikes.
SLOTS = {"w1": 8, "w2": 8, "w3": 1}
PROJECT, USERS = "lab", ["ann", "bob"]
ROOT = "cluster"
FILES = f"{ROOT}/files/projects/{PROJECT}"
UNAVAILABLE = 5
CALL_SECONDS = 240


class Unknown(Exception):
    """The call may or may not have had its effect."""


class Refused(Exception):
    """The cluster has given an answer that no fault excuses."""


class Cluster:
    """Three coordinators, three workers and MinIO on loopback."""

    def __init__(self, program: Path, minio: Path, folder: Path) -> None:
        self.program, self.folder = str(program), folder
        s3, *ports = stores.free_ports(10)
        self.grpc = [f"127.0.0.1:{port}" for port in ports[:3]]
        self.ports = dict(zip(COORDINATORS, ports[3:6], strict=True))
        self.s3 = stores.client(f"http://127.0.0.1:{s3}")
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.paused = ""
        self.keys = {"admin": secrets.token_hex(32)}
        (folder / "token").touch(0o600)
        (folder / "token").write_text(self.keys["admin"])
        self.code, self.data = folder / "code", folder / "data"
        self.code.mkdir()
        self.data.mkdir()
        self.env = {k: v for k, v in os.environ.items() if not k.startswith(("AWS_", "MINIO_"))}
        self.env |= {"COHORT_OFFLINE": "1", "AWS_EC2_METADATA_DISABLED": "true"}
        self.env |= {"MINIO_ROOT_USER": stores.KEY, "MINIO_ROOT_PASSWORD": stores.SECRET}
        self.env |= {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off"}
        server = f"server --quiet --address 127.0.0.1:{s3} --certs-dir certs minio"
        self.lines = {"s3": [str(minio), *server.split()]}
        members = [f'{{ node = {n}, address = "{it}" }}' for n, it in enumerate(self.grpc, 1)]
        for place, name in enumerate([*COORDINATORS, *SLOTS]):
            (folder / f"{name}.toml").write_text(f"""
                cluster = {{ dir = "{folder}/{name}", token_file = "{folder}/token" }}
                coordinator.node = {place % 3 + 1}
                coordinator.members = [{", ".join(members)}]
                # So both happen several times in each window, and between two changes of the leader.
                coordinator.snapshot_entries = 2000
                coordinator.archive_after = "1m"
                worker.name = "{name}"
                worker.slots = {SLOTS.get(name, 0)}
                worker.labels.name = "{name}"
                http.listen = "127.0.0.1:{ports[3 + place % 3]}"
                http.apps_port = {ports[6 + place % 3]}
                store.uri = "s3://{stores.BUCKET}/{ROOT}"
                store.s3.endpoint = "http://127.0.0.1:{s3}"
                store.s3.access_key_id = "{stores.KEY}"
                store.s3.secret_access_key = "{stores.SECRET}"
            """)
            role = "worker" if name in SLOTS else "coordinator"
            self.lines[name] = [self.program, "--config", f"{folder}/{name}.toml", role]

    def start(self, name: str) -> None:
        with open(self.folder / f"{name}.log", "ab") as log:
            self.processes[name] = subprocess.Popen(
                self.lines[name], stdout=log, stderr=log, cwd=self.folder, env=self.env
            )

    def kill(self, name: str) -> None:
        self.processes[name].kill()
        self.processes[name].wait()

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
        """The ids of the ranks or replicas on these workers."""
        parents = [self.processes[name].pid for name in workers]
        return [pid for parent in parents for pid in children_of(parent, role.encode())]

    def open(self) -> None:
        self.start("s3")
        stores.patiently(lambda: self.s3.create_bucket(Bucket=stores.BUCKET))
        for name in [*COORDINATORS, *SLOTS]:
            self.start(name)
        until("a leader", self.leader)
        self.ask(f"project add {PROJECT} --folder {self.data}", user="admin")
        self.ask("user add ada --administrator", user="admin")
        for user in USERS:
            self.ask(f"user add {user} --role {PROJECT}=member", user="admin")
            self.keys[user] = self.ask(f"key create soak --user {user}", user="admin")[-1]["key"]
        self.ask("roles on", user="admin")
        for user in USERS:
            self.run(["login", *self.grpc], user=user, given=self.keys[user])

    def close(self) -> None:
        # uv passes a signal on that this script has got, too. That must not leave processes behind.
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, signal.SIG_IGN)
        for process in self.processes.values():
            process.send_signal(signal.SIGCONT)
        # The workers first, while a leader can hear of the end of their tasks.
        for process in reversed(self.processes.values()):
            process.terminate()
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(30)
            process.kill()
            process.wait()

    def run(self, words: list[str], user: str = "", given: str = "") -> str:
        user = user or random.choice(USERS)
        at = ["--dir", f"{self.folder}/{user}"]
        at += ["--config", f"{self.folder}/n1.toml"] if user == "admin" else []
        try:
            done = subprocess.run(
                [self.program, *at, *words],
                input=given,
                cwd=self.code,
                env=self.env,
                capture_output=True,
                text=True,
                timeout=CALL_SECONDS,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise Unknown(f"no end within {CALL_SECONDS} s") from None
        if done.returncode:
            said = (done.stderr.strip() or done.stdout.strip()).rpartition("\n")[2]
            kind = Unknown if done.returncode == UNAVAILABLE else Refused
            raise kind(f"exit code {done.returncode}: {said[:400]}")
        return done.stdout

    def ask(self, line: str, user: str = "") -> list[Any]:
        return [
            json.loads(it) for it in self.run(["--json", *shlex.split(line)], user).splitlines()
        ]

    def send(
        self, method: str, path: str, body: Any = None, kind: str = "application/json"
    ) -> bytes:
        """One request to any coordinator."""
        port, key = random.choice(list(self.ports.values())), self.keys[random.choice(USERS)]
        data = body if body is None or isinstance(body, bytes) else json.dumps(body).encode()
        return request(
            port, method, path, data, {"Authorization": f"Bearer {key}", "Content-Type": kind}
        )

    def gauges(self, name: str) -> dict[str, float]:
        """The metrics of a coordinator; none if it does not answer."""
        headers = {"Authorization": f"Bearer {self.keys['admin']}"}
        try:
            lines = request(self.ports[name], "GET", "/metrics", None, headers, 3).decode()
        except Unknown:
            return {}
        pairs = (line.rpartition(" ") for line in lines.splitlines() if not line.startswith("#"))
        return {key: float(value) for key, _, value in pairs}

    def leader(self) -> str | None:
        found = {name: self.gauges(name) for name in COORDINATORS if name != self.paused}
        leading = [name for name, it in found.items() if it.get("cohort_raft_is_leader")]
        return max(leading, key=lambda name: found[name]["cohort_raft_term"], default=None)

    def objects(self, prefix: str) -> list[str]:
        """The keys in the store, read past the cluster."""
        pages = self.s3.get_paginator("list_objects_v2").paginate(
            Bucket=stores.BUCKET, Prefix=prefix
        )
        return [it["Key"] for page in pages for it in page.get("Contents", [])]


def request(
    port: int, method: str, path: str, data: bytes | None, headers: dict[str, str], wait: float = 60
) -> bytes:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port, timeout=wait)) as link:
        try:
            link.request(method, path, data, headers)
            answer = link.getresponse()
            body = answer.read()
        except (OSError, http.client.HTTPException) as error:
            raise Unknown(type(error).__name__) from None
    if answer.status != 200:
        kind = Unknown if answer.status in (502, 503, 504) else Refused
        raise kind(f"status {answer.status}: {body[:400].decode(errors='replace')}")
    return body
