"""Starts object storage servers on loopback, and configures clusters to use them."""

import base64
import contextlib
import hmac
import json
import os
import re
import select
import shlex
import signal
import socket
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from email.utils import formatdate
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import boto3
from botocore.config import Config
from botocore.exceptions import BotoCoreError, ClientError

from harness.cluster import free_ports

sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "tests"))
import google_storage

BUCKET = "box"
KEY = "cluster"
SECRET = "secret-of-the-cluster"
TRAINING_TEXT = b"to be or not to be, that is the question\n" * 50
JOB_TOML = """
name = "tiny"
algorithm = "transformer"
channels.train.uri = "{uri}"
hyperparameters = {{ layers = 1, width = 16, heads = 1, sequence_length = 16 }}
batch = {{ global = 4, lanes = 2 }}
checkpoint.every_steps = 50
stop.max_steps = 600
"""
Json = dict[str, Any]


class StoreHarness:
    """The folder, the processes and the settings for one server."""

    def __init__(self, program: str, folder: Path, stack: contextlib.ExitStack) -> None:
        self.program = program
        self.folder = folder
        self.stack = stack
        self.scheme = "s3"
        # The type of the cluster's own store: "bucket", "encrypted" or "folder".
        self.store = "bucket"
        # The credential variables, and functions that access the bucket without going through the cluster.
        self.secrets: dict[str, str] = {}
        self.put: Callable[[str, bytes], object]
        self.keys: Callable[[str], list[str]]
        # The TOML tables under [store].
        self.tables: dict[str, Json] = {}

        ignored_prefixes = ("AWS_", "AZURE_", "GOOGLE_", "COHORT_CONFIG", "COHORT_DIR")
        self.env = {k: v for k, v in os.environ.items() if not k.startswith(ignored_prefixes)}
        self.env |= {"COHORT_OFFLINE": "1", "AWS_EC2_METADATA_DISABLED": "true"}
        self.env |= {"AWS_CONFIG_FILE": str(folder / "aws"), "no_proxy": "127.0.0.1,localhost"}
        self.env |= {"AWS_SHARED_CREDENTIALS_FILE": os.devnull, "NO_PROXY": self.env["no_proxy"]}
        self.env["COHORT_SCRATCH"] = str(folder / "scratch")

    def uri(self, key: str) -> str:
        return f"{self.scheme}://{BUCKET}/{key}"

    def start(self, *arguments: str, is_read: bool = False) -> subprocess.Popen[str]:
        log = self.stack.enter_context((self.folder / "log").open("a"))
        process = subprocess.Popen(
            arguments,
            stdout=subprocess.PIPE if is_read else log,
            stderr=log,
            cwd=self.folder,
            env=self.env,
            text=True,
            start_new_session=True,
        )
        self.stack.callback(kill, process)
        return process

    def serve(self, server: socketserver.TCPServer) -> str:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.stack.callback(server.shutdown)
        return f"http://127.0.0.1:{server.server_address[1]}"

    def run(self, *arguments: str) -> str:
        result = subprocess.run(
            arguments, cwd=self.folder, env=self.env, capture_output=True, text=True, check=False
        )
        assert result.returncode == 0, f"{shlex.join(arguments)}: {result.stdout}{result.stderr}"
        return result.stdout

    def words(self, cluster_name: str) -> list[str]:
        return [self.program, "--json", "--dir", cluster_name]

    def config(self, cluster_name: str) -> str:
        """Writes a config whose store is the bucket folder named `cluster_name`, and returns the flag that selects it."""
        text = f'[store]\nuri = "{"" if self.store == "folder" else self.uri(cluster_name)}"\n'
        for table, settings in self.tables.items():
            text += "".join(f"{table}.{k} = {json.dumps(v)}\n" for k, v in settings.items())
        (self.folder / f"{cluster_name}.toml").write_text(text)
        return f"--config={cluster_name}.toml"

    def ask(self, cluster_name: str, *arguments: str) -> Json:
        result: Json = json.loads(self.run(*self.words(cluster_name), *arguments).splitlines()[-1])
        return result

    def up(self, cluster_name: str) -> subprocess.Popen[str]:
        started_at = time.monotonic()
        process = self.start(
            *self.words(cluster_name),
            "up",
            "--port=0",
            "--slots=6",
            self.config(cluster_name),
            is_read=True,
        )
        wait_for(process, "up")
        print(f"  the cluster has started in {time.monotonic() - started_at:.1f} s")
        return process


def kill(process: subprocess.Popen[str]) -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def wait_for(process: subprocess.Popen[str], event: str) -> None:
    assert process.stdout
    assert any(json.loads(line).get("event") == event for line in process.stdout), f"no `{event}`"


def retry_until_ready(action: Callable[[], object]) -> None:
    """Retries `action` for up to two minutes while a server starts."""
    deadline = time.monotonic() + 120
    while True:
        try:
            action()
            return
        except (OSError, BotoCoreError, ClientError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def client(url: str, key: str = KEY, secret: str = SECRET, **options: Any) -> Any:
    config = Config(retries={"total_max_attempts": 1}, proxies={})
    keys = {"aws_access_key_id": key, "aws_secret_access_key": secret}
    return boto3.client("s3", "us-east-1", endpoint_url=url, config=config, **keys, **options)


def create_proxy(port: int) -> socketserver.TCPServer:
    """Creates an HTTP proxy that routes the bucket's virtual host name to loopback, so that no DNS entry is needed.
    It rejects other hosts, which makes path-style requests fail.
    """

    class Tunnel(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            target = self.rfile.readline().split()[1].decode()
            while self.rfile.readline().strip():
                pass
            if target != f"{BUCKET}.s3.test:{port}":
                return
            with (
                contextlib.suppress(OSError),
                socket.create_connection(("127.0.0.1", port)) as upstream,
            ):
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                peer_of = {upstream: self.request, self.request: upstream}
                while True:
                    for source in select.select(list(peer_of), [], [])[0]:
                        if not (data := source.recv(1 << 18)):
                            return
                        peer_of[source].sendall(data)

    class Proxy(socketserver.ThreadingTCPServer):
        daemon_threads = True
        request_queue_size = 256

    return Proxy(("127.0.0.1", 0), Tunnel)


def start_seaweedfs(harness: StoreHarness, extra_options: dict[str, str]) -> int:
    """Starts SeaweedFS in the folder `weed`, and returns its S3 port."""
    keys = [{"accessKey": KEY, "secretKey": SECRET}]
    user = {"name": KEY, "credentials": keys, "actions": ["Admin", "Read", "Write", "List"]}
    (harness.folder / "s3.json").write_text(json.dumps({"identities": [user]}))

    (harness.folder / "weed").mkdir()
    names = [
        f"{it}.port{suffix}"
        for it in ("s3", "master", "volume", "filer")
        for suffix in ("", ".grpc")
    ]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    options = {"dir": "weed", "master.telemetry": "false"} | extra_options
    options |= dict.fromkeys(["ip", "ip.bind", "s3.ip.bind"], "127.0.0.1")
    options |= {"volume.max": "32", "s3": "true", "s3.config": "s3.json", "s3.port.iceberg": "0"}
    harness.start("weed", "server", *(f"-{name}={it}" for name, it in (options | ports).items()))
    return ports["s3.port"]


def create_first_object(s3: Any) -> None:
    """Creates the bucket, and waits until the server accepts objects."""
    retry_until_ready(lambda: s3.create_bucket(Bucket=BUCKET))
    retry_until_ready(lambda: s3.put_object(Bucket=BUCKET, Key="ready", Body=b"yes"))


def seaweedfs(harness: StoreHarness) -> None:
    new_certificate = "openssl req -x509 -newkey rsa:2048 -nodes -days 2"
    harness.run(*f"{new_certificate} -subj /CN=authority -keyout ca.key -out ca.pem".split())
    harness.run(
        *f"{new_certificate} -subj /CN=s3 -keyout s3.key -out s3.pem -CA ca.pem -CAkey ca.key".split(),
        *["-addext", "subjectAltName=DNS:*.s3.test,IP:127.0.0.1"],
        *["-addext", "basicConstraints=CA:FALSE"],
    )

    options = {"master.volumeSizeLimitMB": "256", "s3.domainName": "s3.test"}
    options |= {"s3.key.file": "s3.key", "s3.cert.file": "s3.pem"}
    port = start_seaweedfs(harness, options)
    ca_file = str(harness.folder / "ca.pem")
    create_first_object(client(f"https://127.0.0.1:{port}", verify=ca_file))

    proxy = harness.serve(create_proxy(port))
    harness.env |= {"AWS_CA_BUNDLE": ca_file, "HTTPS_PROXY": proxy, "https_proxy": proxy}
    harness.tables["s3"] = {"endpoint": f"https://s3.test:{port}", "addressing_style": "virtual"}
    harness.tables["s3"] |= {"access_key_id": KEY, "secret_access_key": SECRET}


def azurite(harness: StoreHarness) -> None:
    (port,), key = free_ports(1), base64.b64encode(SECRET.encode()).decode()
    harness.env["AZURITE_ACCOUNTS"] = f"{KEY}:{key}"
    harness.start(
        *f"azurite-blob --blobHost 127.0.0.1 --blobPort {port} --inMemoryPersistence".split(),
        *["--disableTelemetry", "--silent"],
    )
    del harness.env["AZURITE_ACCOUNTS"]

    endpoint = f"http://127.0.0.1:{port}/{KEY}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def send(method: str, path: str, body: bytes = b"", **query: str) -> str:
        headers = {"x-ms-blob-type": "BlockBlob", "x-ms-date": formatdate(usegmt=True)}
        headers["x-ms-version"] = "2023-11-03"
        # Build Azure's Shared Key signature. The empty lines stand for absent standard headers.
        lines = [method, "", "", str(len(body) or ""), "", "text/plain", *[""] * 6]
        lines += [*map(":".join, headers.items()), f"/{KEY}/{KEY}/{BUCKET}{path}"]
        string_to_sign = "\n".join([*lines, *map(":".join, sorted(query.items()))]).encode()
        signature = base64.b64encode(
            hmac.digest(SECRET.encode(), string_to_sign, "sha256")
        ).decode()
        headers |= {"authorization": f"SharedKey {KEY}:{signature}", "content-type": "text/plain"}
        url = f"{endpoint}/{BUCKET}{path}?{urlencode(query)}"
        with opener.open(
            urllib.request.Request(url, body or None, headers, method=method)
        ) as response:
            return str(response.read().decode())

    retry_until_ready(lambda: send("PUT", "", restype="container"))
    harness.put = lambda key, body: send("PUT", f"/{key}", body)
    harness.keys = lambda prefix: re.findall(
        "<Name>(.*?)</Name>", send("GET", "", restype="container", comp="list", prefix=prefix)
    )
    harness.scheme, harness.secrets = "az", {"AZURE_STORAGE_KEY": key}
    harness.tables["azure"] = {"account": KEY, "endpoint": endpoint}
    harness.env |= harness.secrets


def google(harness: StoreHarness) -> None:
    key = {"type": "service_account", "client_email": google_storage.ACCOUNT, "private_key_id": "1"}
    key["private_key"] = harness.run("openssl", "genrsa", "2048")
    (file := harness.folder / "account.json").write_text(json.dumps(key))

    server = google_storage.Server(BUCKET)
    harness.put = lambda key, body: server.objects.update(
        {key: google_storage.StoredObject(body, {})}
    )
    harness.keys = lambda prefix: [key for key in list(server.objects) if key.startswith(prefix)]
    harness.scheme, harness.secrets = "gs", {"GOOGLE_APPLICATION_CREDENTIALS": str(file)}
    harness.tables["gcs"] = {"endpoint": harness.serve(server)}
    harness.env |= harness.secrets


def profile(harness: StoreHarness) -> None:
    # Use moto as the S3 server, with credentials from an AWS profile's `credential_process`.
    (port,) = free_ports(1)
    harness.start(os.environ["COHORT_MOTO_SERVER"], "-H", "127.0.0.1", "-p", str(port))
    endpoint = f"http://127.0.0.1:{port}"
    s3 = client(endpoint)
    retry_until_ready(lambda: s3.create_bucket(Bucket=BUCKET))

    keys = {"Version": 1, "AccessKeyId": KEY, "SecretAccessKey": SECRET, "SessionToken": "token"}
    (file := harness.folder / "keys.json").write_text(json.dumps(keys))
    (harness.folder / "aws").write_text(f"[default]\ncredential_process = cat {file}\n")
    harness.tables["s3"] = {"endpoint": endpoint}


@contextlib.contextmanager
def create_harness(program: str) -> Iterator[StoreHarness]:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        try:
            with contextlib.ExitStack() as stack:
                yield StoreHarness(program, Path(folder), stack)
        except BaseException:
            with contextlib.suppress(OSError):
                print((Path(folder) / "log").read_text()[-4000:], file=sys.stderr)
            raise
