"""Exchanges JSON values between the instances of a job, through rank 0."""

from __future__ import annotations

import json
import os
import signal
import socket
import time
from typing import Any

# The timeout is long because rank 0 may still be installing packages.
CONNECT_TIMEOUT_SECONDS = 1800


class Peers:
    def __init__(self, rank: int, count: int) -> None:
        self.rank = rank
        self.count = count
        self.host = ""
        self.streams = []
        if count == 1:
            return

        address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
        if rank == 0:
            with socket.create_server(address, backlog=count) as server:
                sockets = [server.accept()[0] for _ in range(count - 1)]
        else:
            sockets = [connect_with_retry(address)]

        self.host = sockets[0].getsockname()[0]
        self.streams = [connection.makefile("rwb") for connection in sockets]

    def send(self, value: object) -> None:
        line = json.dumps(value).encode() + b"\n"
        for stream in self.streams:
            stream.write(line)
            stream.flush()

    def receive(self) -> list[Any]:
        lines = [stream.readline() for stream in self.streams]
        if not all(lines):
            # Another instance has exited. Wait to be terminated instead of failing now, so that the cluster reports
            # that instance's failure as the cause.
            signal.sigtimedwait([signal.SIGTERM], 60)
            raise SystemExit("another instance has exited")
        return list(map(json.loads, lines))

    def gather(self, value: object) -> list[Any]:
        """Returns the values of all instances, ordered by rank."""
        if self.rank > 0:
            self.send([self.rank, value])
            return list(self.receive()[0])

        values = [
            value,
            *(peer_value for _, peer_value in sorted(self.receive(), key=lambda it: it[0])),
        ]
        if self.streams:
            self.send(values)
        return values

    def network(self) -> dict[str, Any]:
        """Returns the parameters that LightGBM needs to open its own connections between the instances."""
        with socket.socket() as probe:
            probe.bind(("", 0))
            port = probe.getsockname()[1]
            machines = ",".join(self.gather(f"{self.host}:{port}"))
        return {"machines": machines, "local_listen_port": port, "num_machines": self.count}


def connect_with_retry(address: tuple[str, int]) -> socket.socket:
    deadline = time.monotonic() + CONNECT_TIMEOUT_SECONDS
    while True:
        try:
            return socket.create_connection(address)
        except ConnectionRefusedError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)
