"""Finds out whether a notebook is in use. A tab that is only open does not count."""

import asyncio
import json
import os
import time
from contextlib import suppress
from typing import Any

import psutil

# The worker sets it for this notebook alone, and all of its processes inherit it.
MARK = "CLUSTER_METRICS_FILE"
# Processes that use this share of one core are at work.
BUSY_SHARE = 0.05
LOOK_SECONDS_MAX = 30
# After so long without activity, the leader is told. `cluster cost` then points the notebook out.
REPORT_SECONDS = 300


class Activity:
    """Watches the kernels, terminals and processes of a Jupyter server."""

    def __init__(self) -> None:
        self.last = time.time()
        self.reported = 0.0

    def note(self, **_: object) -> None:
        self.last = time.time()

    async def until_idle(self, server: Any, seconds: float) -> None:
        pause, before = min(seconds / 10, LOOK_SECONDS_MAX), processor_seconds()
        self.note()
        while time.time() - self.last < seconds:
            await asyncio.sleep(pause)
            now = await asyncio.to_thread(processor_seconds)
            if sum(total - before.get(pid, 0) for pid, total in now.items()) > BUSY_SHARE * pause:
                self.note()
            before = now
            self.look(server)
            self.report()

    def report(self) -> None:
        since = self.last if time.time() - self.last >= REPORT_SECONDS else 0.0
        if since != self.reported:
            with suppress(OSError), open(os.environ[MARK], "a") as metrics:
                print(json.dumps({"idle_since": since}), file=metrics)
                self.reported = since

    def look(self, server: Any) -> None:
        manager = server.kernel_manager
        kernels = [manager.get_kernel(name) for name in manager.list_kernel_ids()]
        shells = server.web_app.settings.get("terminal_manager")
        terminals = list(shells.terminals.values()) if shells else []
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


def processor_seconds() -> dict[int, float]:
    """What each process of this notebook has used, except the server. That includes threads that outlive their cell."""
    found = {}
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            if process.pid != os.getpid() and process.environ().get(MARK) == os.environ[MARK]:
                found[process.pid] = sum(process.cpu_times()[:4])
    return found
