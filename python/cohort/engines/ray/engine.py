"""Starts Ray's head or one of its worker nodes."""

from __future__ import annotations

import importlib.util
import os
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from ..daemons import Daemons
from ..node import EngineError, Node, NodeResources, extend_search_path, secret

MIN_MEMORY_MIB = 2048
# As in Ray's default, which would apply to the host's memory.
OBJECT_STORE_FRACTION = 0.3
READY_LINE = "Ray runtime started"
PRIVACY_VARIABLES = {
    "RAY_AUTH_MODE": "token",
    "RAY_USAGE_STATS_ENABLED": "0",
    # Ray reports even that reports are off. It cannot send anything to this URL.
    "RAY_USAGE_STATS_REPORT_URL": "disabled:",
    # With 0, Ray's processes do not look up the route to a public address.
    "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
    "RAY_GRAFANA_HOST": "DISABLED",
}


class Ray:
    def __init__(self, node: Node, daemons: Daemons) -> None:
        package = importlib.util.find_spec("ray")
        if package is None or package.origin is None:
            raise EngineError("the image has no Ray: install `ray[default]` in it")
        node.require_memory("Ray", MIN_MEMORY_MIB)

        self.node = node
        self.daemons = daemons
        self.ui_ports: Sequence[int] = ()
        os.environ.update(PRIVACY_VARIABLES, RAY_AUTH_TOKEN=secret())
        # A package that was added to the user's Python has its `ray` command here.
        extend_search_path("PATH", Path(package.origin).parent.parent / "bin")

        # The paths of Ray's sockets must be short, whereas its spilled objects need the large disk.
        self.short_folder = Path(tempfile.mkdtemp(prefix="ray", dir="/tmp"))
        (self.short_folder / "n").symlink_to(node.folder)

    def start(self, *options: str) -> None:
        node = self.node
        shared_memory = os.statvfs("/dev/shm")
        free_shared_bytes = shared_memory.f_bavail * shared_memory.f_frsize
        object_store_bytes = int(node.memory * OBJECT_STORE_FRACTION)
        # With too little shared memory, as in a container, the objects are mapped from the disk.
        plasma_folder = "/dev/shm" if object_store_bytes < free_shared_bytes else node.folder

        argv = [
            sys.executable,
            str(Path(__file__).with_name("start.py")),
            str(node.folder),
            node.ip,
            "--block",
            f"--node-ip-address={node.ip}",
            f"--num-cpus={node.cpus}",
            f"--num-gpus={node.gpus}",
            f"--memory={node.memory - object_store_bytes}",
            f"--object-store-memory={object_store_bytes}",
            f"--plasma-directory={plasma_folder}",
            f"--temp-dir={self.short_folder / 'n'}",
            # Ray's default ports would collide with those of other nodes on this host.
            "--min-worker-port=0",
            "--max-worker-port=0",
            "--dashboard-agent-listen-port=0",
            "--disable-usage-stats",
            *options,
        ]
        self.daemons.wait_for_output(self.daemons.start("Ray node", argv), READY_LINE)

    def start_head(self) -> str:
        port, client_port, dashboard_port = self.node.free_ports(3)
        self.start(
            "--head",
            f"--port={port}",
            f"--ray-client-server-port={client_port}",
            "--dashboard-host=127.0.0.1",
            f"--dashboard-port={dashboard_port}",
        )

        self.ui_ports = [dashboard_port]
        os.environ["RAY_ADDRESS"] = self.node.address(port)
        os.environ["RAY_API_SERVER_ADDRESS"] = f"http://127.0.0.1:{dashboard_port}"
        return self.node.address(port)

    def join(self, address: str) -> None:
        self.start(f"--address={address}")

    def prepare_program(self, argv: list[str], nodes: Sequence[NodeResources]) -> list[str]:
        return argv

    def poll(self) -> list[Path]:
        # Ray itself sends the output of tasks to the program.
        return []

    def finish(self) -> None:
        (self.short_folder / "n").unlink()
        self.short_folder.rmdir()
