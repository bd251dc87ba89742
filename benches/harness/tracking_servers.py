"""Runs Cohort or `mlflow server`, and calls MLflow's tracking API on either."""

import json
import os
import random
import re
import selectors
import shlex
import signal
import socket
import subprocess
import sys
import time
import urllib.parse
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

Json = dict[str, Any]
# A route and a body.
Request = tuple[str, bytes]
BASE_TIME_MS = 1_750_000_000_000
CONTENT_LENGTH_PATTERN = re.compile(rb"content-length: *(\d+)", re.IGNORECASE)


@dataclass
class Server:
    """A server of MLflow's tracking API."""

    name: str
    process: subprocess.Popen[bytes]
    address: tuple[str, int]
    headers: str = ""
    # The number of acknowledged metric points, by run.
    points: Counter[str] = field(default_factory=Counter)

    def send(
        self, requests: Iterable[Request], connections: int
    ) -> Iterator[tuple[int, int, bytes]]:
        """Sends the requests, and yields each response on arrival as (request index, status, body)."""
        host, port = self.address
        version_and_headers = (
            f"HTTP/1.1\r\nhost: {host}:{port}\r\ncontent-type: application/json\r\n{self.headers}"
        )
        numbered_requests = enumerate(requests)
        with selectors.DefaultSelector() as selector:
            in_flight: dict[socket.socket, tuple[int, bytearray]] = {}

            def send_next(peer: socket.socket) -> None:
                if (next_request := next(numbered_requests, None)) is None:
                    selector.unregister(peer)
                    peer.close()
                    return
                number, (route, body) = next_request
                request_head = f"POST /api/2.0/mlflow/{route} {version_and_headers}content-length: {len(body)}\r\n\r\n"
                peer.sendall(request_head.encode() + body)
                in_flight[peer] = (number, bytearray())

            for _ in range(connections):
                connection = socket.create_connection(self.address)
                connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                selector.register(connection, selectors.EVENT_READ, connection)
                send_next(connection)

            while in_flight:
                for key, _ in selector.select():
                    number, response = in_flight[key.data]
                    if not (received := key.data.recv(1 << 16)):
                        sys.exit(f"{self.name} has closed a connection")
                    response += received

                    body_start = response.find(b"\r\n\r\n") + 4
                    length = CONTENT_LENGTH_PATTERN.search(response, 0, body_start)
                    if body_start >= 4 and length and len(response) >= body_start + int(length[1]):
                        del in_flight[key.data]
                        send_next(key.data)
                        # Bytes 9 to 11 of the status line are the status code.
                        yield number, int(response[9:12]), bytes(response[body_start:])

    def call_all(self, route: str, bodies: list[Json], connections: int = 4) -> list[Json]:
        """Returns the responses in request order, and exits if any request fails."""
        responses: list[Json] = [{}] * len(bodies)
        for number, status, body in self.send(
            ((route, json.dumps(it).encode()) for it in bodies), connections
        ):
            if status != 200:
                sys.exit(f"{self.name} answers {route} with {status}: {body[:300]!r}")
            responses[number] = json.loads(body)
        return responses

    def create_runs(
        self, experiment: str, run_count: int, connections: int = 4
    ) -> tuple[str, list[str]]:
        """Creates an experiment with runs, and returns its id and the run ids."""
        experiment_id = self.call_all("experiments/create", [{"name": experiment}])[0][
            "experiment_id"
        ]
        bodies = [
            {
                "experiment_id": experiment_id,
                "run_name": f"{experiment}-{it}",
                "start_time": BASE_TIME_MS + it * 60_000,
            }
            for it in range(run_count)
        ]
        return experiment_id, [
            it["run"]["info"]["run_id"] for it in self.call_all("runs/create", bodies, connections)
        ]


def populate_sweep(
    server: Server, runs: int, steps: int = 1, connections: int = 4
) -> tuple[str, list[str]]:
    """Logs the experiment `sweep`: runs with 10 parameters, 2 tags and 5 metrics of up to 200 steps. Returns the ids."""
    experiment, ids = server.create_runs("sweep", runs, connections)
    rng = random.Random(1)

    def batch(run: str) -> Json:
        parameters = {
            "optimizer": rng.choice(["adam", "sgd"]),
            "lr": str(rng.choice([0.1, 0.01, 0.001])),
        }
        parameters |= {f"p{it}": str(rng.randrange(8)) for it in range(8)}
        final_values = {name: rng.random() for name in ("loss", "accuracy", "m0", "m1", "m2")}
        return {
            "run_id": run,
            "params": [{"key": key, "value": value} for key, value in parameters.items()],
            "tags": [
                {"key": key, "value": f"{key}{rng.randrange(10)}"} for key in ("team", "data")
            ],
            "metrics": [
                {
                    "key": name,
                    "value": final_value * steps / (step + 1),
                    "timestamp": BASE_TIME_MS + step,
                    "step": step,
                }
                for name, final_value in final_values.items()
                for step in range(steps)
            ],
        }

    server.call_all("runs/log-batch", [batch(run) for run in ids], connections)
    return experiment, ids


@contextmanager
def managed_process(
    command: list[str], log: Path, environment: dict[str, str]
) -> Iterator[subprocess.Popen[bytes]]:
    """Starts a process, and kills it and its children when the context exits."""
    with log.open("ab") as file:
        process = subprocess.Popen(
            command,
            stdout=file,
            stderr=file,
            cwd=log.parent,
            env=os.environ | environment,
            start_new_session=True,
        )

    try:
        yield process
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def wait_until(is_ready: Callable[[], object], process: subprocess.Popen[bytes], log: Path) -> None:
    deadline = time.monotonic() + 300
    while not is_ready():
        if process.poll() is not None or time.monotonic() > deadline:
            sys.exit(f"the server is not ready:\n{log.read_text()[-2000:]}")
        time.sleep(0.1)


@contextmanager
def cluster(program: str, folder: Path) -> Iterator[Server]:
    """Runs a cluster in `folder/cluster`."""
    command = [program, "--dir", str(folder / "cluster")]
    log = folder / "cluster.log"
    with managed_process([*command, "--json", "up", "--port=0", "--slots=1"], log, {}) as process:
        wait_until(lambda: '"event":"up"' in log.read_text(), process, log)

        env_output = subprocess.check_output([*command, "env"], text=True)
        values = dict(
            word.split("=", 1) for word in shlex.split(env_output, comments=True) if "=" in word
        )
        uri = urllib.parse.urlsplit(values["MLFLOW_TRACKING_URI"])
        if token := values.get("MLFLOW_TRACKING_TOKEN"):
            authorization = f"Bearer {token}"
        else:
            credentials = (
                f"{values['MLFLOW_TRACKING_USERNAME']}:{values['MLFLOW_TRACKING_PASSWORD']}"
            )
            authorization = f"Basic {b64encode(credentials.encode()).decode()}"

        yield Server(
            "cluster",
            process,
            (uri.hostname or "", uri.port or 0),
            f"authorization: {authorization}\r\n",
        )


@contextmanager
def mlflow(program: str, folder: Path) -> Iterator[Server]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        address = listener.getsockname()

    workers = len(os.sched_getaffinity(0))
    log = folder / "mlflow.log"
    command = [
        program,
        "server",
        "--backend-store-uri",
        f"sqlite:///{folder}/mlflow.db",
        "--workers",
        str(workers),
    ]
    command += ["--host", address[0], "--port", str(address[1]), "--uvicorn-opts=--no-access-log"]
    environment = {
        "MLFLOW_DISABLE_TELEMETRY": "true",
        "DO_NOT_TRACK": "true",
        "MLFLOW_SERVER_ENABLE_JOB_EXECUTION": "false",
    }

    with managed_process(command, log, environment) as process:
        wait_until(lambda: log.read_text().count("startup complete") >= workers, process, log)
        yield Server("mlflow", process, address)
