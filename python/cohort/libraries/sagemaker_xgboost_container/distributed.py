"""Connects a job's instances so that `xgboost.train` trains on their combined rows."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import xgboost
from xgboost.tracker import RabitTracker

# The tracker's interface changed in XGBoost 2.1.
_HAS_NEW_TRACKER = hasattr(RabitTracker, "wait_for")
# Retries back off. Allow many, since the first instance may take a long time to read its data.
_CONNECT_ATTEMPTS = 60
_PORT_TIMEOUT_SECONDS = 1800


def wait_hostname_resolution(sm_hosts: Sequence[str]) -> None:
    """Checks that the host names resolve. No waiting is needed, because the names exist before the job starts."""
    for host in sm_hosts:
        socket.gethostbyname(host)


class RabitHelper:
    """An instance's handle to the connected group."""

    def __init__(self, is_master: bool, current_host: str, master_port: int) -> None:
        self.is_master = is_master
        self.current_host = current_host
        self.master_port = master_port
        self.rank: int = xgboost.collective.get_rank()
        self.world_size: int = xgboost.collective.get_world_size()

    def synchronize(self, data: Any) -> list[Any]:
        """Gathers `data` from all instances."""
        if self.world_size == 1:
            return [data]
        return [xgboost.collective.broadcast(data, root) for root in range(self.world_size)]


def _share_tracker_port(tracker: Any, address: tuple[str, int], host_count: int) -> int:
    """Returns the tracker's port. The instance that has the tracker announces it at `address`."""
    if tracker:
        port = int(tracker.worker_args()["dmlc_tracker_port"])
        with socket.create_server(address, backlog=host_count) as server:
            for _ in range(host_count - 1):
                with server.accept()[0] as connection:
                    connection.sendall(str(port).encode())
        return port

    deadline = time.monotonic() + _PORT_TIMEOUT_SECONDS
    while True:
        try:
            with socket.create_connection(address) as connection, connection.makefile() as reply:
                return int(reply.read())
        except ConnectionRefusedError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


@contextlib.contextmanager
def Rabit(
    hosts: Sequence[str],
    current_host: str = "127.0.0.1",
    master_host: str | None = None,
    port: int | None = None,
    max_connect_attempts: int | None = None,
    connect_retry_timeout: int = 3,
) -> Iterator[RabitHelper]:
    hosts = sorted(hosts)
    master = master_host or hosts[0]
    # A fixed port would conflict when two jobs share a host.
    port = port or int(os.environ.get("MASTER_PORT", "9099"))
    if len(hosts) == 1:
        yield RabitHelper(True, current_host, port)
        return

    address = socket.gethostbyname(master)
    tracker = None
    if current_host == master:
        tracker = RabitTracker(host_ip=address, n_workers=len(hosts), port=port, sortby="task")
        tracker.start(*([] if _HAS_NEW_TRACKER else [len(hosts)]))

    if xgboost.__version__.startswith("2.1."):
        # This version's tracker ignores `port`, and listens on a random one.
        port = _share_tracker_port(tracker, (address, port), len(hosts))

    settings = {
        "dmlc_tracker_uri": address,
        "dmlc_tracker_port": port,
        "dmlc_task_id": f"{hosts.index(current_host):05}",
        "dmlc_retry" if _HAS_NEW_TRACKER else "dmlc_worker_connect_retry": max_connect_attempts
        or _CONNECT_ATTEMPTS,
    }
    settings = {
        name if _HAS_NEW_TRACKER else name.upper(): value for name, value in settings.items()
    }

    # No try/finally: after an error the process must exit instead of waiting for the other instances.
    xgboost.collective.init(**settings)
    yield RabitHelper(current_host == master, current_host, port)
    xgboost.collective.finalize()
    if tracker:
        (tracker.wait_for if _HAS_NEW_TRACKER else tracker.join)()


def _free_port() -> int:
    with socket.socket() as probe:
        probe.bind(("", 0))
        return int(probe.getsockname()[1])


def rabit_run(
    exec_fun: Callable[..., Any],
    args: dict[str, Any],
    include_in_training: bool,
    hosts: Sequence[str],
    current_host: str,
    first_port: int | None = None,
    second_port: int | None = None,
    max_connect_attempts: int | None = None,
    connect_retry_timeout: int = 3,
    update_rabit_args: bool = False,
) -> None:
    """Calls `exec_fun(**args)` on the instances that have data. The others exit.

    The two ports are not used: the cluster has reserved one for this job.
    """
    with Rabit(hosts, current_host, max_connect_attempts=max_connect_attempts) as all_instances:
        host_info = all_instances.synchronize(
            (current_host, bool(include_in_training), _free_port())
        )

    ports = {host: port for host, has_data, port in host_info if has_data}
    if not ports:
        raise RuntimeError("no instance has training data")
    if not include_in_training:
        print(f"{current_host} has no data and does not train", file=sys.stderr)
        sys.exit(0)

    with Rabit(
        list(ports), current_host, None, ports[min(ports)], max_connect_attempts
    ) as training_group:
        exec_fun(**(args | {"is_master": training_group.is_master} if update_rabit_args else args))
