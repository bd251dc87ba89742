"""Replaces the empty program with which the worker starts a warm server by the recorded command line."""

from __future__ import annotations

import os
import sys
from importlib.machinery import PathFinder
from typing import Any, NoReturn

from . import launch, portable, wire
from .record import changes

# Passes the recorded launch on to the server, with only the variables that the worker did not set.
LAUNCH_VARIABLE = "COHORT_WARM_LAUNCH"
# Pads the server's environment. Each fork overwrites that memory (shown in /proc/PID/environ) with its own
# environment, which may be longer.
PADDING_VARIABLE = "COHORT_WARM_ROOM"
PADDING_BYTES = 32 << 10


def execute_server(address: str, recorded: dict[str, Any]) -> NoReturn:
    if "variables" in recorded:
        recorded["changes"] = changes(launch.startup_variables(), recorded.pop("variables"))
    else:
        recorded = portable.HostValues(os.environ).expand(recorded)

    site = launch.site_folder()
    variables = os.environ.copy()
    for name, value in recorded["changes"].items():
        if value is None:
            variables.pop(name, None)
        else:
            variables[name] = value.replace(launch.SITE_PLACEHOLDER, site)

    try:
        os.chdir(recorded["folder"])
    except OSError:
        give_up(address, f"each start creates its working folder, {recorded['folder']}")

    # Without our `sitecustomize`, the server would run the user's program.
    spec = PathFinder.find_spec("sitecustomize", variables.get("PYTHONPATH", "").split(os.pathsep))
    if not spec or os.path.dirname(spec.origin or "") != site:
        give_up(address, "another `sitecustomize` comes first on PYTHONPATH")

    variables["COHORT_WARM"] = f"serve {address}"
    variables[LAUNCH_VARIABLE] = wire.pack(recorded)
    variables[PADDING_VARIABLE] = " " * PADDING_BYTES
    os.execve(sys.executable, [sys.executable, *recorded["arguments"]], variables)


def give_up(address: str, reason: str) -> NoReturn:
    worker = wire.connect(address, os.getppid())
    wire.receive_line(worker)
    wire.send_line(worker, f"impossible {reason}")
    os._exit(0)
