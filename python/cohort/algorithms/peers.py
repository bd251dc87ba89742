"""Lets the instances of a job exchange values, through the first one."""

from __future__ import annotations

import json
import os
import signal
import socket
import time
from typing import Any

# The first instance may still be installing packages.
CONNECT_SECONDS = 1800


class Peers:
    def __init__(self, rank: int, count: int) -> None:
        self.rank, self.count, self.host = rank, count, ""
        self.streams = []
        if count == 1:
            return
        address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
        if rank == 0:
            with socket.create_server(address, backlog=count) as server:
                sockets = [server.accept()[0] for _ in range(count - 1)]
        else:
            sockets = [connect(address)]
        self.host = sockets[0].getsockname()[0]
        self.streams = [one.makefile("rwb") for one in sockets]

    def send(self, value: Any) -> None:
        line = json.dumps(value).encode() + b"\n"
        for stream in self.streams:
            stream.write(line)
            stream.flush()

    def receive(self) -> list[Any]:
        lines = [stream.readline() for stream in self.streams]
        if not all(lines):
            # The cluster ends this process, and reports the cause of the other one.
            signal.sigtimedwait([signal.SIGTERM], 60)
            raise SystemExit("another instance has ended")
        return list(map(json.loads, lines))

    def gather(self, value: Any) -> list[Any]:
        """The values of all instances, by rank."""
        if self.rank > 0:
            self.send([self.rank, value])
            return list(self.receive()[0])
        found = [value, *(own for _, own in sorted(self.receive(), key=lambda it: it[0]))]
        if self.streams:
            self.send(found)
        return found

    def network(self) -> dict[str, Any]:
        """The parameters with which the library connects the instances itself."""
        with socket.socket() as probe:
            probe.bind(("", 0))
            port = probe.getsockname()[1]
            machines = ",".join(self.gather(f"{self.host}:{port}"))
        return {"machines": machines, "local_listen_port": port, "num_machines": self.count}


def connect(address: tuple[str, int]) -> socket.socket:
    end = time.monotonic() + CONNECT_SECONDS
    while True:
        try:
            return socket.create_connection(address)
        except ConnectionRefusedError:
            if time.monotonic() > end:
                raise
            time.sleep(0.1)
