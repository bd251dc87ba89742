"""One node's settings, and what the launcher needs from an engine."""

from __future__ import annotations

import json
import os
import socket
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

NODE_VARIABLE = "COHORT_ENGINE_NODE"
SECRET_VARIABLE = "COHORT_ENGINE_SECRET"
MIB = 1 << 20


class EngineError(Exception):
    """A failure whose message is shown to the user as it is."""


@dataclass(frozen=True)
class Node:
    """Mirrors `EngineNode` in api/src/spec/data_engine.rs."""

    engine: str
    rank: int
    head_ip: str
    head_port: int
    ip: str
    node_count: int
    survives_lost_nodes: bool
    is_built_in: bool
    cpus: int
    gpus: int
    # In bytes.
    memory: int
    folder: Path

    @classmethod
    def from_environment(cls) -> Node:
        fields = json.loads(os.environ[NODE_VARIABLE])
        head_ip, _, head_port = fields.pop("head").rpartition(":")
        folder = Path(fields.pop("folder")).absolute()
        return cls(head_ip=head_ip.strip("[]"), head_port=int(head_port), folder=folder, **fields)

    @property
    def is_head(self) -> bool:
        return self.rank == 0

    def free_ports(self, count: int) -> list[int]:
        """Returns ports that are unused now. The engines cannot be handed open sockets."""
        family = socket.AF_INET6 if ":" in self.ip else socket.AF_INET
        servers = [socket.create_server(("", 0), family=family) for _ in range(count)]
        ports = [server.getsockname()[1] for server in servers]

        for server in servers:
            server.close()
        return ports

    def address(self, port: int) -> str:
        return f"[{self.ip}]:{port}" if ":" in self.ip else f"{self.ip}:{port}"

    def require_memory(self, engine_name: str, minimum_mib: int) -> None:
        if self.memory < minimum_mib * MIB:
            raise EngineError(
                f"each node has {self.memory // MIB:,} MiB of memory, but {engine_name} needs "
                f"{minimum_mib:,} MiB: raise --memory. Without --memory, use fewer ranks per host"
            )


@dataclass(frozen=True)
class NodeResources:
    cpus: int
    memory: int


class Engine(Protocol):
    # The loopback ports of the head's web pages. The first that answers is shown.
    ui_ports: Sequence[int]

    def start_head(self) -> str:
        """Starts the engine on the head, and returns the address at which other nodes can join."""

    def join(self, address: str) -> None:
        """Starts the engine on another node."""

    def prepare_program(self, argv: list[str], nodes: Sequence[NodeResources]) -> list[str]:
        """Sets the variables through which the program finds the engine, and returns its command line."""

    def poll(self) -> list[Path]:
        """Prints new output of this node's tasks. Returns the local folders to which they wrote results."""

    def finish(self) -> None:
        """Cleans up after the program."""


def serve_connections(listener: socket.socket, serve: Callable[[socket.socket], None]) -> None:
    """Serves each connection on a thread of its own, until the process ends."""

    def accept_forever() -> None:
        while True:
            try:
                peer, _ = listener.accept()
            except OSError:
                # The process may have run out of descriptors for a moment.
                time.sleep(0.1)
            else:
                threading.Thread(target=serve, args=[peer], daemon=True).start()

    threading.Thread(target=accept_forever, daemon=True).start()


def scratch_folder() -> Path:
    """Returns the folder of this node's shuffle files."""
    return Node.from_environment().folder if NODE_VARIABLE in os.environ else Path.cwd()


def secret() -> str:
    return os.environ[SECRET_VARIABLE]


def extend_search_path(name: str, folder: Path | str) -> None:
    """Puts a folder at the start of a variable such as PATH."""
    os.environ[name] = os.pathsep.join(filter(None, [str(folder), os.environ.get(name)]))
