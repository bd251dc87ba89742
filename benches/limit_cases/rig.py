"""Runs a test cluster in a temporary folder, with clients for its APIs and a memory limit on its processes."""

import contextlib
import functools
import http.client
import itertools
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.parse
import uuid
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, TypeVar

import botocore.config
import botocore.session
import grpc
from harness import rpc
from harness.cluster import Cluster

T = TypeVar("T")
Body = bytes | Iterable[bytes] | dict[str, Any] | None
ENVIRONMENT = {
    "UV_DEFAULT_INDEX": "https://pypi.org/simple",
    **{key: it for key, it in os.environ.items() if not key.startswith(("AWS_", "COHORT_DIR"))},
    "COHORT_OFFLINE": "1",
    "AWS_EC2_METADATA_DISABLED": "true",
}
SESSION = botocore.session.Session()
SESSION_LOCK = threading.Lock()
SLOTS = 64
ROLE = "arn:aws:iam::000000000000:role/cohort"


class RejectedError(Exception):
    """The cluster rejected a request. The argument is its error message."""


def encode_fields(*fields: tuple[int, bytes | int]) -> bytes:
    return b"".join(rpc.field(*it) for it in fields)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


class LimitsCluster(Cluster):
    """A `cluster up` process with an S3 bucket named `bucket`."""

    def __init__(self, program: str | Path, config: str | None) -> None:
        super().__init__(program, Path(tempfile.mkdtemp(prefix="cohort-limits.")))
        self.work, self.store = self.folder / "work", self.folder / "cluster/store"
        self.work.mkdir()
        cluster_variables = {"COHORT_DIR": str(self.folder / "cluster"), "TMPDIR": str(self.folder)}
        self.env = ENVIRONMENT | cluster_variables

        self.process_counter = itertools.count()
        self.memory_limit = 1 << 30
        self.peak_memory = 0
        self.memory_violation = ""
        self.is_closed = False
        self.name_counter = itertools.count()
        self.clients: dict[str, Any] = {}

        STARTED_CLUSTERS.append(self)
        threading.Thread(target=self.watch, daemon=True).start()

        (self.folder / "cluster.toml").write_text(config or "")
        self.start("up", "--port=0", f"--slots={SLOTS}", "--config", self.folder / "cluster.toml")
        try:
            self.connect()
        except BaseException:
            self.close()
            raise

    def connect(self) -> None:
        self.wait_until(lambda: "the console is at" in self.log())
        self.variables = self.json("env")
        self.port = int(self.variables["AWS_ENDPOINT_URL"].rpartition(":")[2])
        self.client_config = json.loads((self.folder / "cluster/client.json").read_text())
        self.token = Path(self.client_config["token_file"]).read_text().strip()
        self.channel = grpc.secure_channel(*self.target())
        self.aws("s3").create_bucket(Bucket="bucket")

    def target(self) -> tuple[str, Any, list[tuple[str, Any]]]:
        """Returns the arguments for opening a gRPC channel."""
        files = [Path(self.client_config["tls"][it]) for it in ("ca", "key", "certificate")]
        return (
            self.client_config["coordinators"][0],
            rpc.load_credentials(files),
            rpc.CHANNEL_OPTIONS,
        )

    def start(
        self, *arguments: object, log: Any = None, **popen_options: Any
    ) -> subprocess.Popen[bytes]:
        assert not self.is_closed and not ABORTED.is_set()
        options = {"cwd": self.work, "stdin": subprocess.DEVNULL, **popen_options}
        if log:
            options |= {"stdout": log, "stderr": log}
        command = [self.program, *map(str, arguments)]
        return self.spawn(next(self.process_counter), command, "log", **options)

    def settings(self) -> str:
        """Returns the text of a cluster.toml that connects to this cluster."""
        tls = "".join(f"tls.{key} = '{it}'\n" for key, it in self.client_config["tls"].items())
        return (
            f"coordinator.members = [{{ node = 1, address = '{self.client_config['coordinators'][0]}' }}]\n"
            f"cluster.token_file = '{self.client_config['token_file']}'\n{tls}"
            f"store.uri = '{self.client_config['store_uri']}'\n"
        )

    def log(self) -> str:
        return (self.folder / "log").read_text(errors="replace")

    def family(self) -> dict[int, int]:
        """Returns the resident memory of each process started here and of its descendants."""
        children: dict[int, list[int]] = {}
        resident = {}
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/stat") as stat:
                fields = stat.read().rpartition(")")[2].split()
                # Counting from after the process name, field 1 is the parent's PID and field 21 is the RSS in
                # pages.
                children.setdefault(int(fields[1]), []).append(pid)
                resident[pid] = int(fields[21]) * os.sysconf("SC_PAGESIZE")

        # Copy the values, because other threads start processes meanwhile.
        pids = [it.pid for it in list(self.processes.values()) if it.returncode is None]
        # The loop also visits the PIDs that it appends, so it reaches all descendants.
        for pid in pids:
            pids += children.get(pid, [])
        return {pid: resident[pid] for pid in pids if pid in resident}

    def watch(self) -> None:
        while not self.is_closed:
            for pid, resident in self.family().items():
                self.peak_memory = max(self.peak_memory, resident)
                if resident > self.memory_limit:
                    with contextlib.suppress(OSError):
                        line = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
                        self.memory_violation = (
                            f"`{line:.200}` has more than {self.memory_limit >> 30} GiB"
                        )
                        os.kill(pid, signal.SIGKILL)
            time.sleep(0.2)

    def close(self) -> None:
        self.is_closed = True
        # Suspend the processes before killing them, so that none restarts another.
        for signal_number in (signal.SIGSTOP, signal.SIGSTOP, signal.SIGKILL):
            for pid in self.family():
                with contextlib.suppress(OSError):
                    os.kill(pid, signal_number)

        for process in list(self.processes.values()):
            process.wait()
        shutil.rmtree(self.folder, ignore_errors=True)

    def wait_until(self, condition: Callable[[], T | None]) -> T:
        while not (result := condition()):
            assert not self.is_closed and self.processes[0].poll() is None, "the cluster has ended"
            time.sleep(0.2)
        return result

    def map_parallel(
        self, all: Iterable[Any], function: Callable[[Any], T], threads: int = 32
    ) -> list[T]:
        with ThreadPoolExecutor(threads) as pool:
            return list(pool.map(function, all))

    def name(self) -> str:
        return f"n{next(self.name_counter)}"

    def file(self, content: str | bytes, name: str = "", size: int = 0) -> Path:
        """Writes a file in a new folder, sparsely padded with zeros to `size`."""
        path = self.folder / self.name() / (name or "file")
        path.parent.mkdir(parents=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        if size:
            os.truncate(path, size)
        return path

    def upload(self, content: str | bytes, name: str = "file", size: int = 0) -> str:
        """Uploads an object to the bucket, sparsely padded with zeros to `size`, and returns its URI."""
        key = f"{self.name()}/{name}"
        self.aws("s3").put_object(Bucket="bucket", Key=key, Body=content)
        if size:
            os.truncate(self.store / "buckets/bucket" / key, size)
        return f"s3://bucket/{key}"

    def cli(self, line: str, *arguments: Any, **popen_options: Any) -> str:
        """Runs the CLI and returns its output. `line` is split on whitespace."""
        with tempfile.TemporaryFile(dir=self.folder) as output:
            process = self.start(*line.split(), *arguments, log=output, **popen_options)
            code = process.wait()
            output.seek(0)
            text = output.read().decode(errors="replace")

        assert code >= 0 and "panicked" not in text, f"it has crashed with {code}: {text[-300:]}"
        if code:
            raise RejectedError(text)
        return text

    def json(self, line: str, *arguments: Any, **popen_options: Any) -> Any:
        lines = self.cli(f"--json {line}", *arguments, **popen_options).splitlines()
        return json.loads([it for it in lines if it.startswith(("{", "["))][-1])

    def python(self, code: str, *options: Any) -> str:
        """Runs Python code on the cluster to completion, and returns the command's name."""
        name = self.name()
        script = self.file(code, "program.py")
        self.cli("run --name", name, *options, "--", sys.executable, script, cwd=script.parent)
        return name

    def call(self, method: str, request: bytes) -> bytes:
        """Calls a gRPC method and returns its first response."""
        call = self.channel.unary_stream(f"/cohort.v1.Cluster/{method}")
        try:
            return bytes(next(call(request, metadata=[("cohort-token", self.token)])))
        except grpc.RpcError as error:
            raise RejectedError(error.details()) from None

    def command(self, command: str, /, **fields: Any) -> Any:
        """Executes a command of the coordinator protocol and returns the reply."""
        document = json.dumps({"command": command, **fields}, separators=(",", ":")).encode()
        # The protobuf fields are the request id, the command and the user.
        reply = self.call(
            "Execute", encode_fields((1, uuid.uuid4().hex.encode()), (2, document), (3, b"ann"))
        )
        return json.loads(rpc.read_bytes_field(reply, 1))

    def apply(self, kind: str, spec: Any, name: str = "") -> str:
        self.command("apply", kind=kind, name=(name := name or self.name()), spec=spec)
        return name

    def record(self, kind: str, name: str) -> Any:
        return self.command("get", kind=kind, id=name)["record"]

    def send(self, method: str, path: str, body: Body = None, **headers: Any) -> Any:
        """Sends a request to the HTTP port, or to `port`, and returns the connection."""
        connection = http.client.HTTPConnection("127.0.0.1", headers.pop("port", self.port))
        request_headers = {
            "authorization": f"Bearer {self.token}",
            "content-type": "application/json",
        }
        request_headers |= {key.replace("_", "-"): str(it) for key, it in headers.items()}
        data = json.dumps(body, separators=(",", ":")).encode() if isinstance(body, dict) else body

        # The server may reject the request before the whole body is sent.
        with contextlib.suppress(ConnectionError):
            connection.request(
                method, path, data, {key: it for key, it in request_headers.items() if it}
            )
        return connection

    def http(self, method: str, path: str, body: Body = None, **headers: Any) -> str:
        with contextlib.closing(self.send(method, path, body, **headers)) as connection:
            return read_response(connection)

    def mlflow(self, route: str, **body: Any) -> Any:
        token = f"Bearer {self.variables['MLFLOW_TRACKING_TOKEN']}"
        return json.loads(self.http("POST", f"/api/2.0/mlflow/{route}", body, authorization=token))

    def create_run(self) -> str:
        """Creates an external MLflow run and returns its id."""
        return str(self.mlflow("runs/create", experiment_id="0")["run"]["info"]["run_id"])

    @functools.cached_property
    def browser(self) -> dict[str, Any]:
        """The headers of a browser that is signed in."""
        link = urllib.parse.urlsplit(self.json("console --print")["link"])
        cookie = self.send("GET", f"{link.path}?{link.query}").getresponse().headers["set-cookie"]
        origin = f"http://{link.netloc}"
        return {"cookie": cookie.split(";")[0], "origin": origin, "authorization": ""}

    def page(self, path: str, **query: Any) -> str:
        return self.http("GET", f"{path}?{urllib.parse.urlencode(query, True)}", **self.browser)

    def aws(self, service: str) -> Any:
        """Returns an AWS client that leaves all validation to the server."""
        if service not in self.clients:
            config = botocore.config.Config(
                parameter_validation=False,
                retries={"total_max_attempts": 1},
                read_timeout=600,
                max_pool_connections=32,
            )
            keys = [self.variables[f"AWS_{it}"] for it in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY")]
            service_endpoint = self.variables.get(f"AWS_ENDPOINT_URL_{service.upper()}")
            endpoint_url = service_endpoint or self.variables["AWS_ENDPOINT_URL"]

            with SESSION_LOCK:
                client = SESSION.create_client(
                    service, "us-east-1", None, False, None, endpoint_url, *keys, config=config
                )
            client.meta.events.register("after-call", raise_on_aws_error)
            self.clients[service] = client
        return self.clients[service]


STARTED_CLUSTERS: list[LimitsCluster] = []
ABORTED = threading.Event()


def abort(*_: object) -> None:
    ABORTED.set()
    for cluster in STARTED_CLUSTERS:
        if cluster.folder.exists():
            cluster.close()
    os._exit(1)


def raise_on_aws_error(parsed: dict[str, Any], **_: Any) -> None:
    if "Error" in parsed:
        raise RejectedError(parsed["Error"])


def read_response(connection: http.client.HTTPConnection) -> str:
    response = connection.getresponse()
    text = response.read().decode(errors="replace")
    if response.status >= 400:
        # If the response is a console page, extract only its error message.
        alerts = re.findall('role="alert">(.*?)</p>', text)
        raise RejectedError(f"{response.status} {alerts or text}")
    return text
