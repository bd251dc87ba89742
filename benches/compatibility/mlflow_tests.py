#!/usr/bin/env python3
"""Runs MLflow's own REST tracking client tests against the cluster.

Usage: PYTHON benches/compatibility/mlflow_tests.py CLUSTER CHECKOUT [--peer MLFLOW] [PYTEST OPTIONS]

CHECKOUT is a checkout of MLflow 3, and PYTHON has pytest and the matching MLflow release. Only the tests' server is
replaced: each test gets a new cluster, or with `--peer` a new `mlflow server`. Tests that do not use the server, or
need an unsupported route, are skipped.
"""

import argparse
import os
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import tracking_servers

UNSUPPORTED_TESTS = re.compile(
    "model_version|model_with_local_artifact_uri|promptlab|gateway|upload_artifact|graphql|trace"
    "|assessments|otel|scorer|evaluation_dataset|_rest_tracking$|issue"
)


class ServerPlugin:
    """A pytest plugin that starts a fresh tracking server for each test."""

    def __init__(self, cluster: str, peer: str | None) -> None:
        self.cluster = cluster
        self.peer = peer

    @contextmanager
    def start(self, *_stores: object, **_settings: object) -> Iterator[str]:
        with tempfile.TemporaryDirectory() as temp_dir:
            folder = Path(temp_dir)
            original_cwd = Path.cwd()
            start_server = tracking_servers.mlflow if self.peer else tracking_servers.cluster
            with start_server(self.peer or self.cluster, folder) as server:
                host, port = server.address
                # The tests send raw requests without credentials, so `requests` reads them from this file.
                token = server.headers.strip().rpartition(" ")[2] or "none"
                (folder / "netrc").write_text(f"machine {host} login tests password {token}\n")

                # The tests expect the server in their working directory.
                os.chdir(folder)
                url = f"http://{host}:{port}"
                netrc = str(folder / "netrc")
                try:
                    with mock.patch.dict(os.environ, NETRC=netrc, MLFLOW_TRACKING_URI=url):
                        yield url
                finally:
                    os.chdir(original_cwd)
                    # Reset the URI, as MLflow's `conftest.py` does between tests.
                    with mock.patch.dict(os.environ):
                        sys.modules["mlflow"].set_tracking_uri(None)

    @pytest.fixture
    def db_uri(self) -> str:
        return "unused"

    def pytest_collection_modifyitems(self, items: list[Any]) -> None:
        # Each test exists once per MLflow storage backend. The backend is not used here, so drop the file store
        # copies.
        items[:] = [item for item in items if not re.search(r"\[file\b", item.name)]
        for item in items:
            item.module.ServerThread = self.start
            item.module.initialize_backend_stores = mock.Mock()
            if "mlflow_client" not in item.fixturenames:
                item.add_marker(pytest.mark.skip("it does not use this server"))
            elif UNSUPPORTED_TESTS.search(item.originalname):
                item.add_marker(pytest.mark.skip("its route is not offered"))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("cluster", type=os.path.abspath, help="the path of the program")
    parser.add_argument("checkout", type=Path)
    parser.add_argument("--peer", type=os.path.abspath, help="MLflow's command")
    args, options = parser.parse_known_args()

    os.environ.update(MLFLOW_DISABLE_TELEMETRY="true", DO_NOT_TRACK="true")
    tests = args.checkout / "tests/tracking/test_rest_tracking.py"
    pytest_args = [str(tests), "--noconftest", "-p", "no:cacheprovider", "-q", *options]
    sys.exit(pytest.main(pytest_args, plugins=[ServerPlugin(args.cluster, args.peer)]))


if __name__ == "__main__":
    main()
