"""Detects whether a notebook is in use. An open browser tab alone does not count."""

from __future__ import annotations

import asyncio
import json
import os
import time
from contextlib import suppress
from typing import TYPE_CHECKING

import psutil

if TYPE_CHECKING:
    from jupyter_server.serverapp import ServerApp

# This variable identifies the notebook's processes: its value is unique, and they all inherit it.
METRICS_FILE_VARIABLE = "CLUSTER_METRICS_FILE"
# The notebook counts as busy if its processes use more than this fraction of one core.
BUSY_CPU_FRACTION = 0.05
MAX_POLL_SECONDS = 30
# After this long without activity, the leader is notified and `cluster cost` flags the notebook.
REPORT_IDLE_AFTER_SECONDS = 300


class ActivityMonitor:
    """Watches the kernels, terminals and processes of a Jupyter server."""

    def __init__(self) -> None:
        # The time of the latest activity.
        self.last = time.time()
        self.reported_idle_since = 0.0

    def note(self, **_: object) -> None:
        self.last = time.time()

    async def wait_until_idle(self, server: ServerApp, idle_seconds: float) -> None:
        poll_interval = min(idle_seconds / 10, MAX_POLL_SECONDS)
        previous_cpu = cpu_seconds_by_pid()
        self.note()
        while time.time() - self.last < idle_seconds:
            await asyncio.sleep(poll_interval)
            current_cpu = await asyncio.to_thread(cpu_seconds_by_pid)
            if (
                sum(total - previous_cpu.get(pid, 0) for pid, total in current_cpu.items())
                > BUSY_CPU_FRACTION * poll_interval
            ):
                self.note()
            previous_cpu = current_cpu
            self.poll_server(server)
            self.report()

    def report(self) -> None:
        idle_since = self.last if time.time() - self.last >= REPORT_IDLE_AFTER_SECONDS else 0.0
        if idle_since != self.reported_idle_since:
            with suppress(OSError), open(os.environ[METRICS_FILE_VARIABLE], "a") as metrics:
                print(json.dumps({"idle_since": idle_since}), file=metrics)
                self.reported_idle_since = idle_since

    def poll_server(self, server: ServerApp) -> None:
        manager = server.kernel_manager
        kernels = [manager.get_kernel(name) for name in manager.list_kernel_ids()]
        terminal_manager = server.web_app.settings.get("terminal_manager")
        terminals = list(terminal_manager.terminals.values()) if terminal_manager else []
        times = [it.last_activity for it in kernels + terminals if hasattr(it, "last_activity")]
        self.last = max([self.last, *(moment.timestamp() for moment in times)])

        is_busy = any(getattr(kernel, "execution_state", "") == "busy" for kernel in kernels)
        if is_busy or any(has_children(terminal.ptyproc.pid) for terminal in terminals):
            self.note()


def has_children(pid: int) -> bool:
    try:
        return bool(psutil.Process(pid).children())
    except psutil.Error:
        return False


def cpu_seconds_by_pid() -> dict[int, float]:
    """Returns the CPU time of each notebook process except the server.

    CPU time also catches threads that outlive their cell.
    """
    cpu_seconds = {}
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if (
                process.pid != os.getpid()
                and process.environ().get(METRICS_FILE_VARIABLE)
                == os.environ[METRICS_FILE_VARIABLE]
            ):
                # User and system time, of the process and of its children.
                cpu_seconds[process.pid] = sum(process.cpu_times()[:4])
    return cpu_seconds
