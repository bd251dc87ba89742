"""What makes a copy of the server the same kind of process as the one that it replaces."""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

# These lines of /proc/self/status describe a process's rights.
RIGHTS = ("Uid", "Gid", "Groups", "Umask", "CapEff", "NoNewPrivs", "Seccomp", "Cpus_allowed:")
# Python or the loader have read these before `sitecustomize` runs.
AT_START = ("COHORT_RECOVER", "PYTHON", "LD_", "LC_", "LANG", "TZ", "MALLOC_", "GLIBC_")
PR_SET_PDEATHSIG = 1
RLIMIT_LOCKS = 10
CAPABILITY_VERSION = 0x20080522


def lines(name: str) -> list[str]:
    with open(f"/proc/self/{name}", "rb") as file:
        return os.fsdecode(file.read()).splitlines()


def launch() -> dict[str, object]:
    """How this Python was started. Each key completes "… has changed"."""
    site = os.path.dirname(sys.modules["sitecustomize"].__file__ or "")
    variables = {
        f"the variable {name}": value
        for name, value in os.environ.items()
        if name.startswith(AT_START) and name != "PYTHONPATH"
    }
    return {
        "the Python environment": [sys.executable, sys.version],
        "the command line": sys.orig_argv[1:],
        "the working folder": os.getcwd(),
        "the search path of Python": [it for it in sys.path if it != site],
        **variables,
    }


def confinement() -> dict[str, object]:
    return {
        "the confinement of the command": [
            [line for line in lines("status") if line.startswith(RIGHTS)],
            [os.readlink(f"/proc/self/ns/{kind}") for kind in ("net", "pid", "ipc", "user")],
        ],
        "a mount": mounts(),
    }


def mounts() -> list[tuple[str, ...]]:
    """Without the numbers, which differ between equal namespaces."""
    rows = (line.split() for line in lines("mountinfo"))
    return sorted((*row[3:6], *row[-3:]) for row in rows)


def call(name: str, *arguments: object) -> None:
    import ctypes

    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def join(users: int, files: int) -> None:
    """Enters the namespaces of a process that has mounted overlays on its data."""
    import ctypes

    is_other = os.fstat(users).st_ino != os.stat("/proc/self/ns/user").st_ino
    if is_other:
        call("setns", users, 0)
    call("setns", files, 0)
    if is_other and os.geteuid() != 0:
        # Entering grants all capabilities there. The other process has lost them with `exec`.
        call("capset", (ctypes.c_uint32 * 2)(CAPABILITY_VERSION), (ctypes.c_uint32 * 6)())


def end_with_parent() -> None:
    call("prctl", PR_SET_PDEATHSIG, 9, 0, 0, 0)


def task_tag() -> list[str]:
    """The soft and hard limit by which the worker recognises the descendants of a task."""
    try:
        return next(it for it in lines("limits") if it.startswith("Max file locks")).split()[3:5]
    except (OSError, StopIteration):
        return []


def set_task_tag(tag: list[str]) -> None:
    import contextlib
    import resource

    # A task may have no tag, and a sandbox may refuse it.
    with contextlib.suppress(IndexError, OSError, ValueError):
        resource.setrlimit(RLIMIT_LOCKS, (int(tag[0]), int(tag[1])))


def set_variables(variables: Mapping[str, str]) -> None:
    os.environ.clear()
    os.environ.update(variables)


def show(name: str, words: list[str]) -> None:
    """Sets what /proc shows as `cmdline` or `environ`. The worker finds a task's processes by the second."""
    import ctypes

    fields = lines("stat")[-1].rpartition(")")[2].split()
    first = {"cmdline": 45, "environ": 47}[name]
    start, end = int(fields[first]), int(fields[first + 1])
    text = os.fsencode("\0".join(words))[: end - start - 1]
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)
