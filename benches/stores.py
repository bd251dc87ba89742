#!/usr/bin/env python3
"""Uses a cluster whose store is on a server: boto3 reads and writes objects, a job is killed with
its cluster and resumed, its model is deployed, and a backup is restored to another place.

Usage: benches/stores.py CLUSTER SERVER... [--only objects] [--tests COMMAND]
It needs boto3 and `openssl`. All servers are started here, on loopback:

  seaweedfs  S3 with TLS, a private authority and virtual hosts; the program `weed` (conda-forge)
  azurite    Azure; the program `azurite-blob` (npm: azurite)
  google     tests/google_storage.py, a stand-in for Google Cloud Storage
  profile    S3 whose keys come from a program, as with single sign-on; COHORT_MOTO_SERVER

COMMAND runs with the settings in COHORT_TEST_STORE. For the store's own tests, it is
`cargo nextest run -p cohort-checkpoint real_server a_large_model`.
"""

import argparse
import base64
import contextlib
import hmac
import io
import json
import os
import random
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

sys.path.insert(0, str(Path(__file__).resolve().parent.parent / "tests"))
import google_storage

BUCKET = "box"
KEY, SECRET = "cluster", "secret-of-the-cluster"
TEXT = b"to be or not to be, that is the question\n" * 50
JOB = """
name = "tiny"
algorithm = "transformer"
channels.train.uri = "{uri}"
hyperparameters = {{ layers = 1, width = 16, heads = 1, sequence_length = 16 }}
batch = {{ global = 4, lanes = 2 }}
checkpoint.every_steps = 50
stop.max_steps = 600
"""
Json = dict[str, Any]


class Trial:
    """The folder, the processes and the settings for one server."""

    def __init__(self, program: str, folder: Path, stack: contextlib.ExitStack) -> None:
        self.program, self.folder, self.stack = program, folder, stack
        self.scheme, self.store = "s3", "bucket"
        # The variables with the credentials, and a way to the bucket that is not the cluster's.
        self.secrets: dict[str, str] = {}
        self.put: Callable[[str, bytes], object]
        self.keys: Callable[[str], list[str]]
        # The tables below [store].
        self.tables: dict[str, Json] = {}
        foreign = ("AWS_", "AZURE_", "GOOGLE_", "COHORT_CONFIG", "COHORT_DIR")
        self.env = {k: v for k, v in os.environ.items() if not k.startswith(foreign)}
        self.env |= {"COHORT_OFFLINE": "1", "AWS_EC2_METADATA_DISABLED": "true"}
        self.env |= {"AWS_CONFIG_FILE": str(folder / "aws"), "no_proxy": "127.0.0.1,localhost"}
        self.env |= {"AWS_SHARED_CREDENTIALS_FILE": os.devnull, "NO_PROXY": self.env["no_proxy"]}
        self.env["COHORT_SCRATCH"] = str(folder / "scratch")

    def uri(self, key: str) -> str:
        return f"{self.scheme}://{BUCKET}/{key}"

    def start(self, *words: str, is_read: bool = False) -> subprocess.Popen[str]:
        log = self.stack.enter_context((self.folder / "log").open("a"))
        process = subprocess.Popen(
            words,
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

    def run(self, *words: str) -> str:
        done = subprocess.run(
            words, cwd=self.folder, env=self.env, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, f"{shlex.join(words)}: {done.stdout}{done.stderr}"
        return done.stdout

    def words(self, cluster: str) -> list[str]:
        return [self.program, "--json", "--dir", cluster]

    def config(self, cluster: str) -> str:
        """The option for a cluster whose store is the folder of its name in the bucket."""
        text = f'[store]\nuri = "{"" if self.store == "folder" else self.uri(cluster)}"\n'
        for table, settings in self.tables.items():
            text += "".join(f"{table}.{k} = {json.dumps(v)}\n" for k, v in settings.items())
        (self.folder / f"{cluster}.toml").write_text(text)
        return f"--config={cluster}.toml"

    def ask(self, cluster: str, *words: str) -> Json:
        found: Json = json.loads(self.run(*self.words(cluster), *words).splitlines()[-1])
        return found

    def up(self, cluster: str) -> subprocess.Popen[str]:
        begun = time.monotonic()
        process = self.start(
            *self.words(cluster), "up", "--port=0", "--slots=6", self.config(cluster), is_read=True
        )
        wait_for(process, "up")
        print(f"  the cluster has started in {time.monotonic() - begun:.1f} s")
        return process


def kill(process: subprocess.Popen[str]) -> None:
    if process.poll() is None:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def wait_for(process: subprocess.Popen[str], event: str) -> None:
    assert process.stdout
    assert any(json.loads(line).get("event") == event for line in process.stdout), f"no `{event}`"


def patiently(work: Callable[[], object]) -> None:
    """Repeats it while a server starts."""
    deadline = time.monotonic() + 120
    while True:
        try:
            work()
            return
        except (OSError, BotoCoreError, ClientError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def free_ports(count: int) -> list[int]:
    with contextlib.ExitStack() as stack:
        bound = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        return [each.getsockname()[1] for each in bound]


def client(url: str, key: str = KEY, secret: str = SECRET, **more: Any) -> Any:
    config = Config(retries={"total_max_attempts": 1}, proxies={})
    keys = {"aws_access_key_id": key, "aws_secret_access_key": secret}
    return boto3.client("s3", "us-east-1", endpoint_url=url, config=config, **keys, **more)


def tunnel(port: int) -> socketserver.TCPServer:
    """A proxy in place of DNS. It knows only the host of the bucket, so a path reaches nothing."""

    class Tunnel(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            target = self.rfile.readline().split()[1].decode()
            while self.rfile.readline().strip():
                pass
            if target != f"{BUCKET}.s3.test:{port}":
                return
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", port)) as far:
                self.wfile.write(b"HTTP/1.1 200 OK\r\n\r\n")
                other = {far: self.request, self.request: far}
                while True:
                    for end in select.select(list(other), [], [])[0]:
                        if not (data := end.recv(1 << 18)):
                            return
                        other[end].sendall(data)

    class Proxy(socketserver.ThreadingTCPServer):
        daemon_threads, request_queue_size = True, 256

    return Proxy(("127.0.0.1", 0), Tunnel)


def seaweedfs(trial: Trial) -> None:
    new = "openssl req -x509 -newkey rsa:2048 -nodes -days 2"
    trial.run(*f"{new} -subj /CN=authority -keyout ca.key -out ca.pem".split())
    trial.run(
        *f"{new} -subj /CN=s3 -keyout s3.key -out s3.pem -CA ca.pem -CAkey ca.key".split(),
        *["-addext", "subjectAltName=DNS:*.s3.test,IP:127.0.0.1"],
        *["-addext", "basicConstraints=CA:FALSE"],
    )
    keys = [{"accessKey": KEY, "secretKey": SECRET}]
    user = {"name": KEY, "credentials": keys, "actions": ["Admin", "Read", "Write", "List"]}
    (trial.folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    (trial.folder / "weed").mkdir()
    names = [
        f"{it}.port{end}" for it in ("s3", "master", "volume", "filer") for end in ("", ".grpc")
    ]
    ports = dict(zip(names, free_ports(len(names)), strict=True))
    options = {"dir": "weed", "master.telemetry": "false", "master.volumeSizeLimitMB": "256"}
    options |= dict.fromkeys(["ip", "ip.bind", "s3.ip.bind"], "127.0.0.1")
    options |= {"volume.max": "32", "s3": "true", "s3.config": "s3.json", "s3.port.iceberg": "0"}
    options |= {"s3.key.file": "s3.key", "s3.cert.file": "s3.pem", "s3.domainName": "s3.test"}
    trial.start("weed", "server", *(f"-{name}={it}" for name, it in (options | ports).items()))
    port, authority = ports["s3.port"], str(trial.folder / "ca.pem")
    s3 = client(f"https://127.0.0.1:{port}", verify=authority)
    patiently(lambda: s3.create_bucket(Bucket=BUCKET))
    patiently(lambda: s3.put_object(Bucket=BUCKET, Key="ready", Body=b"yes"))
    proxy = trial.serve(tunnel(port))
    trial.env |= {"AWS_CA_BUNDLE": authority, "HTTPS_PROXY": proxy, "https_proxy": proxy}
    trial.tables["s3"] = {"endpoint": f"https://s3.test:{port}", "addressing_style": "virtual"}
    trial.tables["s3"] |= {"access_key_id": KEY, "secret_access_key": SECRET}


def azurite(trial: Trial) -> None:
    (port,), key = free_ports(1), base64.b64encode(SECRET.encode()).decode()
    trial.env["AZURITE_ACCOUNTS"] = f"{KEY}:{key}"
    trial.start(
        *f"azurite-blob --blobHost 127.0.0.1 --blobPort {port} --inMemoryPersistence".split(),
        *["--disableTelemetry", "--silent"],
    )
    del trial.env["AZURITE_ACCOUNTS"]
    endpoint = f"http://127.0.0.1:{port}/{KEY}"
    direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def send(method: str, path: str, body: bytes = b"", **query: str) -> str:
        own = {"x-ms-blob-type": "BlockBlob", "x-ms-date": formatdate(usegmt=True)}
        own["x-ms-version"] = "2023-11-03"
        lines = [method, "", "", str(len(body) or ""), "", "text/plain", *[""] * 6]
        lines += [*map(":".join, own.items()), f"/{KEY}/{KEY}/{BUCKET}{path}"]
        signed = "\n".join([*lines, *map(":".join, sorted(query.items()))]).encode()
        signature = base64.b64encode(hmac.digest(SECRET.encode(), signed, "sha256")).decode()
        own |= {"authorization": f"SharedKey {KEY}:{signature}", "content-type": "text/plain"}
        url = f"{endpoint}/{BUCKET}{path}?{urlencode(query)}"
        with direct.open(urllib.request.Request(url, body or None, own, method=method)) as answer:
            return str(answer.read().decode())

    patiently(lambda: send("PUT", "", restype="container"))
    trial.put = lambda key, body: send("PUT", f"/{key}", body)
    trial.keys = lambda prefix: re.findall(
        "<Name>(.*?)</Name>", send("GET", "", restype="container", comp="list", prefix=prefix)
    )
    trial.scheme, trial.secrets = "az", {"AZURE_STORAGE_KEY": key}
    trial.tables["azure"] = {"account": KEY, "endpoint": endpoint}
    trial.env |= trial.secrets


def google(trial: Trial) -> None:
    key = {"type": "service_account", "client_email": google_storage.ACCOUNT, "private_key_id": "1"}
    key["private_key"] = trial.run("openssl", "genrsa", "2048")
    (file := trial.folder / "account.json").write_text(json.dumps(key))
    server = google_storage.Server(BUCKET)
    trial.put = lambda key, body: server.objects.update({key: google_storage.Stored(body, {})})
    trial.keys = lambda prefix: [key for key in list(server.objects) if key.startswith(prefix)]
    trial.scheme, trial.secrets = "gs", {"GOOGLE_APPLICATION_CREDENTIALS": str(file)}
    trial.tables["gcs"] = {"endpoint": trial.serve(server)}
    trial.env |= trial.secrets


def profile(trial: Trial) -> None:
    (port,) = free_ports(1)
    trial.start(os.environ["COHORT_MOTO_SERVER"], "-H", "127.0.0.1", "-p", str(port))
    endpoint = f"http://127.0.0.1:{port}"
    s3 = client(endpoint)
    patiently(lambda: s3.create_bucket(Bucket=BUCKET))
    keys = {"Version": 1, "AccessKeyId": KEY, "SecretAccessKey": SECRET, "SessionToken": "token"}
    (file := trial.folder / "keys.json").write_text(json.dumps(keys))
    (trial.folder / "aws").write_text(f"[default]\ncredential_process = cat {file}\n")
    trial.tables["s3"] = {"endpoint": endpoint}


def refusal(work: Callable[[], object]) -> str:
    try:
        work()
    except ClientError as error:
        return str(error.response["Error"]["Code"])
    raise AssertionError("it was not refused")


def check_objects(trial: Trial) -> None:
    """Leaves the training data in the store's folder `files/data`."""
    env = trial.ask("first", "env", "--user", "ann")
    url, keys = env["AWS_ENDPOINT_URL"], (env["AWS_ACCESS_KEY_ID"], env["AWS_SECRET_ACCESS_KEY"])
    assert "AWS_ENDPOINT_URL_S3" not in env and SECRET not in keys
    sagemaker = boto3.Session(*keys, region_name="us-east-1").client("sagemaker", endpoint_url=url)
    assert sagemaker.list_training_jobs()["TrainingJobSummaries"] == []
    s3 = client(url, *keys)
    bucket, root = (BUCKET, "first/files/") if trial.scheme == "s3" else ("cohort", "")
    place = f"DefaultS3Bucket: {json.dumps(bucket) if root else bucket}"
    assert place in Path(env["SAGEMAKER_USER_CONFIG_OVERRIDE"]).read_text()

    def at(key: str) -> dict[str, str]:
        return {"Bucket": bucket, "Key": root + key}

    def listed(prefix: str, operation: str = "list_objects_v2", **more: str) -> list[str]:
        pages = s3.get_paginator(operation).paginate(
            Bucket=bucket, Prefix=root + prefix, PaginationConfig={"PageSize": 2}, **more
        )
        found = pages.search("[Contents[].Key, CommonPrefixes[].Prefix][]")
        return sorted(key.removeprefix(root) for key in found if key)

    s3.put_object(**at("data/text.txt"), Body=TEXT, ContentType="text/x", Metadata={"by": "ann"})
    head = s3.head_object(**at("data/text.txt"))
    assert (head["ContentLength"], head["ContentType"]) == (len(TEXT), "text/x"), head
    assert {name.lower(): it for name, it in head["Metadata"].items()} == {"by": "ann"}, head
    for asked, expected in {"3-4": TEXT[3:5], "2000-": TEXT[2000:], "-9": TEXT[-9:]}.items():
        part = s3.get_object(**at("data/text.txt"), Range=f"bytes={asked}")
        assert part["Body"].read() == expected, asked
    again = at("data/text.txt") | {"Body": "other", "IfNoneMatch": "*"}
    assert refusal(lambda: s3.put_object(**again)) == "PreconditionFailed"
    assert refusal(lambda: s3.get_object(**at("data/none"))) == "NoSuchKey"

    names = ["o/a", "o/a b+c%20&<ü>.txt", "o/ab", "o/b/1", "o/b/2", "o/empty"]
    for name in names:
        s3.put_object(**at(name), Body=b"" if name == "o/empty" else name.encode())
    assert s3.get_object(**at(names[1]))["Body"].read() == names[1].encode()
    assert listed("o/") == names
    # In the first version of listings, SeaweedFS repeats an encoded key that ends a page.
    old = listed("o/", "list_objects")
    assert (sorted(set(old)) if root else old) == names, old
    assert listed("o/a") == names[:3]
    assert listed("o/", Delimiter="/") == [*names[:3], "o/b/", "o/empty"]
    assert listed("o/", StartAfter=root + "o/b/1") == names[4:]
    s3.copy_object(**at("o/copy"), CopySource=at("o/ab"))
    s3.delete_object(**at("o/ab"))
    assert listed("o/ab") == [] and s3.get_object(**at("o/copy"))["Body"].read() == b"o/ab"

    # From 8 MiB on, boto3 uploads, copies and downloads in parts.
    large, back = random.Random(1).randbytes(9 << 20), io.BytesIO()
    s3.upload_fileobj(io.BytesIO(large), **at("large"))
    s3.copy(at("large"), **at("larger"))
    s3.download_fileobj(**at("larger"), Fileobj=back)
    assert back.getvalue() == large
    both = [{"Key": root + name} for name in ("large", "larger")]
    assert s3.delete_objects(Bucket=bucket, Delete={"Objects": both})["Deleted"] == both
    assert listed("large") == []
    if root:
        mixed = {"Objects": [{"Key": f"{root}o/a"}, {"Key": "first/encryption.json"}]}
        assert refusal(lambda: s3.delete_objects(Bucket=bucket, Delete=mixed)) == "AccessDenied"
        assert "o/a" in listed("o/a")
    if not root:
        assert refusal(lambda: s3.create_bucket(Bucket="other")) == "AccessDenied"
        # This is how Azure shows a folder, if the account has real ones.
        s3.put_object(**at("o/b"), Body=b"", Metadata={"hdi_isfolder": "true"})
        assert refusal(lambda: s3.get_object(**at("o/b"))) == "NoSuchKey"
        assert [it for it in listed("o/") if it.startswith("o/b")] == ["o/b/", "o/b/1", "o/b/2"]

    # The same objects by their own addresses, as the data of a program.
    data = ["--data", f"in={trial.uri('first/files/o/b')}"]
    script = 'test "$(cat "$CLUSTER_DATA_IN"/*)" = o/b/1o/b/2'
    script += "".join(f' -a -z "${name}"' for name in trial.secrets)
    trial.run(*trial.words("first"), "run", "--name", "reads", *data, "--", "sh", "-c", script)
    print("  boto3 has written, listed, copied and read objects")


def check_life(trial: Trial, up: subprocess.Popen[str]) -> None:
    def exported(cluster: str) -> object:
        return trial.ask(cluster, "checkpoint", "export", "tiny", "-o", f"{cluster}.out")["sha256"]

    (trial.folder / "text.txt").write_bytes(TEXT)
    (trial.folder / "plain.toml").write_text(JOB.format(uri="text.txt"))
    plain = trial.run(trial.program, "--json", "--dir", "plain", "submit", "--local", "plain.toml")
    expected = json.loads(plain.splitlines()[-1])["sha256"]

    (trial.folder / "job.toml").write_text(JOB.format(uri=trial.uri("first/files/data/text.txt")))
    follower = trial.start(*trial.words("first"), "submit", "job.toml", "--follow", is_read=True)
    wait_for(follower, "checkpoint")
    kill(up)
    kill(follower)
    up = trial.up("first")
    ended = trial.ask("first", "follow", "tiny")
    assert ended["generation"] > 1 and exported("first") == expected, ended
    print("  a killed job has resumed, and has the weights of an undisturbed one")

    trial.ask("first", "deploy", "tiny")
    answer = trial.ask("first", "predict", "tiny", "--text=to be", "--temperature=0")["text"]
    trial.ask("first", "backup", trial.uri("backup"))
    kill(up)
    trial.ask("second", "restore", trial.uri("backup"), trial.config("second"))
    trial.up("second")
    assert exported("second") == expected
    trial.ask("second", "deploy", "tiny")
    assert (
        trial.ask("second", "predict", "tiny", "--text=to be", "--temperature=0")["text"] == answer
    )
    print("  its endpoint gives the same answer after a backup and a restore")


@contextlib.contextmanager
def new_trial(program: str) -> Iterator[Trial]:
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
        try:
            with contextlib.ExitStack() as stack:
                yield Trial(program, Path(folder), stack)
        except BaseException:
            with contextlib.suppress(OSError):
                print((Path(folder) / "log").read_text()[-4000:], file=sys.stderr)
            raise


def main() -> None:
    servers = {each.__name__: each for each in (seaweedfs, azurite, google, profile)}
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("servers", nargs="+", choices=servers)
    parser.add_argument("--only", choices=["objects"])
    parser.add_argument("--tests", type=shlex.split)
    args = parser.parse_args()
    for name in args.servers:
        print(name, flush=True)
        with new_trial(args.cluster) as trial:
            servers[name](trial)
            if args.tests:
                settings = json.dumps({"uri": trial.uri("tests")} | trial.tables)
                env = trial.env | {"COHORT_TEST_STORE": settings}
                subprocess.run(args.tests, env=env, check=True)
            up = trial.up("first")
            check_objects(trial)
            if not args.only:
                check_life(trial, up)


if __name__ == "__main__":
    main()
