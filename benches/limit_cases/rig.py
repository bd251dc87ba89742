"""A cluster in a temporary folder, the ways to ask it, and the cap on the memory of its processes."""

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
import rpc

T = TypeVar("T")
Body = bytes | Iterable[bytes] | dict[str, Any] | None
ENVIRONMENT = {
    "UV_DEFAULT_INDEX": "https://pypi.org/simple",
    **{key: it for key, it in os.environ.items() if not key.startswith(("AWS_", "COHORT_DIR"))},
    "COHORT_OFFLINE": "1",
    "AWS_EC2_METADATA_DISABLED": "true",
}
SESSION, LOCK = botocore.session.Session(), threading.Lock()
SLOTS = 64
ROLE = "arn:aws:iam::000000000000:role/cohort"


class Refused(Exception):
    """The product has said no, with this text."""


def encode(*fields: tuple[int, bytes | int]) -> bytes:
    return b"".join(rpc.field(*it) for it in fields)


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


class Cluster:
    """`cluster up` with the bucket `bucket`."""

    def __init__(self, program: Path, config: str | None) -> None:
        self.program, self.folder = program, Path(tempfile.mkdtemp(prefix="cohort-limits."))
        self.work, self.store = self.folder / "work", self.folder / "cluster/store"
        self.work.mkdir()
        own = {"COHORT_DIR": str(self.folder / "cluster"), "TMPDIR": str(self.folder)}
        self.environment = ENVIRONMENT | own
        self.processes: list[subprocess.Popen[bytes]] = []
        self.cap, self.peak, self.excess, self.is_closed = 1 << 30, 0, "", False
        self.numbers = itertools.count()
        self.clients: dict[str, Any] = {}
        STARTED.append(self)
        threading.Thread(target=self.watch, daemon=True).start()
        (self.folder / "cluster.toml").write_text(config or "")
        self.start("up", "--port=0", f"--slots={SLOTS}", "--config", self.folder / "cluster.toml")
        try:
            self.connect()
        except BaseException:
            self.close()
            raise

    def connect(self) -> None:
        self.until(lambda: "the console is at" in self.log())
        self.variables = self.json("env")
        self.port = int(self.variables["AWS_ENDPOINT_URL"].rpartition(":")[2])
        self.access = json.loads((self.folder / "cluster/client.json").read_text())
        self.token = Path(self.access["token_file"]).read_text().strip()
        self.channel = grpc.secure_channel(*self.target())
        self.aws("s3").create_bucket(Bucket="bucket")

    def target(self) -> tuple[str, Any, list[tuple[str, Any]]]:
        """The arguments for a channel of gRPC."""
        files = [Path(self.access["tls"][it]) for it in ("ca", "key", "certificate")]
        return self.access["coordinators"][0], rpc.credentials(files), rpc.OPTIONS

    def start(self, *words: object, log: Any = None, **more: Any) -> subprocess.Popen[bytes]:
        assert not self.is_closed and not ABORTED.is_set()
        with open(self.folder / "log", "ab") as shared:
            process = subprocess.Popen(
                [self.program, *map(str, words)],
                **{"cwd": self.work, "env": self.environment, **more},
                stdin=subprocess.DEVNULL,
                stdout=log or shared,
                stderr=log or shared,
            )
        self.processes.append(process)
        return process

    def settings(self) -> str:
        """A cluster.toml that leads to this cluster."""
        tls = "".join(f"tls.{key} = '{it}'\n" for key, it in self.access["tls"].items())
        return (
            f"coordinator.members = [{{ node = 1, address = '{self.access['coordinators'][0]}' }}]\n"
            f"cluster.token_file = '{self.access['token_file']}'\n{tls}"
            f"store.uri = '{self.access['store_uri']}'\n"
        )

    def log(self) -> str:
        return (self.folder / "log").read_text(errors="replace")

    def family(self) -> dict[int, int]:
        """The resident bytes of the processes that were started here, and of their descendants."""
        children: dict[int, list[int]] = {}
        resident = {}
        for pid in map(int, filter(str.isdigit, os.listdir("/proc"))):
            with contextlib.suppress(OSError, IndexError), open(f"/proc/{pid}/stat") as stat:
                fields = stat.read().rpartition(")")[2].split()
                children.setdefault(int(fields[1]), []).append(pid)
                resident[pid] = int(fields[21]) * os.sysconf("SC_PAGESIZE")
        found = [it.pid for it in self.processes if it.returncode is None]
        for pid in found:
            found += children.get(pid, [])
        return {pid: resident[pid] for pid in found if pid in resident}

    def watch(self) -> None:
        while not self.is_closed:
            for pid, resident in self.family().items():
                self.peak = max(self.peak, resident)
                if resident > self.cap:
                    with contextlib.suppress(OSError):
                        line = Path(f"/proc/{pid}/cmdline").read_text().replace("\0", " ")
                        self.excess = f"`{line:.200}` has more than {self.cap >> 30} GiB"
                        os.kill(pid, signal.SIGKILL)
            time.sleep(0.2)

    def close(self) -> None:
        self.is_closed = True
        # Stopped first, so that nothing is started again.
        for number in (signal.SIGSTOP, signal.SIGSTOP, signal.SIGKILL):
            for pid in self.family():
                with contextlib.suppress(OSError):
                    os.kill(pid, number)
        for process in self.processes:
            process.wait()
        shutil.rmtree(self.folder, ignore_errors=True)

    def until(self, find: Callable[[], T | None]) -> T:
        while not (found := find()):
            assert not self.is_closed and self.processes[0].poll() is None, "the cluster has ended"
            time.sleep(0.2)
        return found

    def each(self, all: Iterable[Any], call: Callable[[Any], T], threads: int = 32) -> list[T]:
        with ThreadPoolExecutor(threads) as pool:
            return list(pool.map(call, all))

    def name(self) -> str:
        return f"n{next(self.numbers)}"

    def file(self, content: str | bytes, name: str = "", size: int = 0) -> Path:
        """A file in a new folder. Zeros that take no room follow the content up to `size`."""
        path = self.folder / self.name() / (name or "file")
        path.parent.mkdir(parents=True)
        path.write_bytes(content.encode() if isinstance(content, str) else content)
        if size:
            os.truncate(path, size)
        return path

    def upload(self, content: str | bytes, name: str = "file", size: int = 0) -> str:
        """The same in the bucket."""
        key = f"{self.name()}/{name}"
        self.aws("s3").put_object(Bucket="bucket", Key=key, Body=content)
        if size:
            os.truncate(self.store / "buckets/bucket" / key, size)
        return f"s3://bucket/{key}"

    def cli(self, line: str, *words: Any, **more: Any) -> str:
        """What the program prints. `line` is split into words."""
        with tempfile.TemporaryFile(dir=self.folder) as output:
            process = self.start(*line.split(), *words, log=output, **more)
            code = process.wait()
            output.seek(0)
            text = output.read().decode(errors="replace")
        assert code >= 0 and "panicked" not in text, f"it has crashed with {code}: {text[-300:]}"
        if code:
            raise Refused(text)
        return text

    def json(self, line: str, *words: Any, **more: Any) -> Any:
        lines = self.cli(f"--json {line}", *words, **more).splitlines()
        return json.loads([it for it in lines if it.startswith(("{", "["))][-1])

    def python(self, code: str, *options: Any) -> str:
        """Runs a program to its end, and returns the name of the command."""
        name, script = self.name(), self.file(code, "program.py")
        self.cli("run --name", name, *options, "--", sys.executable, script, cwd=script.parent)
        return name

    def call(self, method: str, request: bytes) -> bytes:
        """The first answer."""
        call = self.channel.unary_stream(f"/cohort.v1.Cluster/{method}")
        try:
            return bytes(next(call(request, metadata=[("cohort-token", self.token)])))
        except grpc.RpcError as error:
            raise Refused(error.details()) from None

    def command(self, command: str, /, **fields: Any) -> Any:
        """A command of the protocol."""
        document = json.dumps({"command": command, **fields}, separators=(",", ":")).encode()
        reply = self.call(
            "Execute", encode((1, uuid.uuid4().hex.encode()), (2, document), (3, b"ann"))
        )
        return json.loads(rpc.bytes_of(reply, 1))

    def apply(self, kind: str, spec: Any, name: str = "") -> str:
        self.command("apply", kind=kind, name=(name := name or self.name()), spec=spec)
        return name

    def record(self, kind: str, name: str) -> Any:
        return self.command("get", kind=kind, id=name)["record"]

    def send(self, method: str, path: str, body: Body = None, **headers: Any) -> Any:
        """Sends a request to the HTTP port, or to `port`, and returns the connection."""
        link = http.client.HTTPConnection("127.0.0.1", headers.pop("port", self.port))
        usual = {"authorization": f"Bearer {self.token}", "content-type": "application/json"}
        usual |= {key.replace("_", "-"): str(it) for key, it in headers.items()}
        data = json.dumps(body, separators=(",", ":")).encode() if isinstance(body, dict) else body
        # A refusal can come before the end of the body.
        with contextlib.suppress(ConnectionError):
            link.request(method, path, data, {key: it for key, it in usual.items() if it})
        return link

    def http(self, method: str, path: str, body: Body = None, **headers: Any) -> str:
        with contextlib.closing(self.send(method, path, body, **headers)) as link:
            return answer(link)

    def mlflow(self, route: str, **body: Any) -> Any:
        token = f"Bearer {self.variables['MLFLOW_TRACKING_TOKEN']}"
        return json.loads(self.http("POST", f"/api/2.0/mlflow/{route}", body, authorization=token))

    def run(self) -> str:
        """A new run outside the cluster."""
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
        """A client that leaves all checks to the server."""
        if service not in self.clients:
            config = botocore.config.Config(
                parameter_validation=False,
                retries={"total_max_attempts": 1},
                read_timeout=600,
                max_pool_connections=32,
            )
            keys = [self.variables[f"AWS_{it}"] for it in ("ACCESS_KEY_ID", "SECRET_ACCESS_KEY")]
            own = self.variables.get(f"AWS_ENDPOINT_URL_{service.upper()}")
            address = own or self.variables["AWS_ENDPOINT_URL"]
            with LOCK:
                client = SESSION.create_client(
                    service, "us-east-1", None, False, None, address, *keys, config=config
                )
            client.meta.events.register("after-call", raise_refusal)
            self.clients[service] = client
        return self.clients[service]


STARTED: list[Cluster] = []
ABORTED = threading.Event()


def abort(*_: object) -> None:
    ABORTED.set()
    for cluster in STARTED:
        if cluster.folder.exists():
            cluster.close()
    os._exit(1)


def raise_refusal(parsed: dict[str, Any], **_: Any) -> None:
    if "Error" in parsed:
        raise Refused(parsed["Error"])


def answer(link: http.client.HTTPConnection) -> str:
    response = link.getresponse()
    text = response.read().decode(errors="replace")
    if response.status >= 400:
        # Of a page of the console, only the message.
        found = re.findall('role="alert">(.*?)</p>', text)
        raise Refused(f"{response.status} {found or text}")
    return text
