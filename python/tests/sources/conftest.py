"""Fixtures for the tests of data sources. moto stands for Athena, Glue and S3."""

import itertools
import os
import socket
import subprocess
import sys
import time
from contextlib import contextmanager

import boto3
import pytest

from cohort.flows.engine import read_source
from cohort.reading import Database, zones


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return listener.getsockname()[1]


@contextmanager
def running_server(command, is_ready):
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            while not is_ready():
                assert server.poll() is None, f"{command} has exited"
                time.sleep(0.1)
            yield
        finally:
            server.terminate()


@pytest.fixture(autouse=True)
def aws_settings(monkeypatch):
    """Keeps every client away from AWS, and from the credentials of the host."""
    for name in [it for it in os.environ if it.startswith("AWS_")]:
        monkeypatch.delenv(name)
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"):
        monkeypatch.setenv(name, os.devnull)

    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "test")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "test")
    monkeypatch.setenv("AWS_DEFAULT_REGION", "us-east-1")
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("COHORT_OFFLINE", "1")


@pytest.fixture(scope="session")
def moto_url():
    port = free_port()

    def is_listening():
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", port)) == 0

    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(port)]
    with running_server(command, is_listening):
        yield f"http://127.0.0.1:{port}"


@pytest.fixture
def moto(moto_url):
    """Returns a function that creates clients. The bucket `lake` exists."""
    boto3.client("s3", endpoint_url=moto_url).create_bucket(Bucket="lake")
    return lambda service: boto3.client(service, endpoint_url=moto_url)


@pytest.fixture(scope="session")
def postgres_address(tmp_path_factory):
    """Starts a server whose user `analyst` has the password `hunter2`, and returns `HOST:PORT`."""
    if not (programs := os.environ.get("COHORT_TEST_POSTGRESQL")):
        pytest.skip("COHORT_TEST_POSTGRESQL is not set")

    folder = tmp_path_factory.mktemp("postgres")
    port = str(free_port())
    # PostgreSQL refuses to run as root.
    launcher = ["unshare", "--map-user=1000", "--map-group=1000"] if os.geteuid() == 0 else []

    (folder / "password").write_text("hunter2")
    options = ["--username=analyst", f"--pwfile={folder}/password", "--auth=md5", "--no-sync"]
    options += ["--encoding=UTF8", "--locale=C", f"--pgdata={folder}/data"]
    subprocess.run([*launcher, f"{programs}/initdb", *options], check=True, capture_output=True)

    def is_ready():
        probe = [f"{programs}/pg_isready", "-q", "-h", "127.0.0.1", "-p", port]
        return subprocess.run(probe, check=False).returncode == 0

    options = ["-D", f"{folder}/data", "-h", "127.0.0.1", "-p", port, "-k", ""]
    with running_server([*launcher, f"{programs}/postgres", *options], is_ready):
        yield f"127.0.0.1:{port}"


@pytest.fixture
def load(tmp_path):
    """Reads a source as a flow does. Returns its frame, and its rows with timestamps as text."""
    numbers = itertools.count()

    def load(path=None, limit=None, **source):
        folder = tmp_path / f"database-{next(numbers)}"
        folder.mkdir()
        with Database(folder) as db:
            frame = read_source(db, {"source": source}, "source", path, limit)
            db.lock()
            cells = [
                f"{zones.text_output_sql(it)}::VARCHAR" if it.type == "timestamp" else it.sql
                for it in frame.columns.values()
            ]
            return frame, db.all(f"SELECT {', '.join(cells)} FROM {frame.sql} ORDER BY place")

    return load
