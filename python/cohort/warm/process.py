"""Reads and sets process attributes, so that a fork of the warm server matches the process that it replaces."""

from __future__ import annotations

import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Mapping

# The lines of /proc/self/status that describe a process's permissions.
PERMISSION_FIELDS = (
    "Uid",
    "Gid",
    "Groups",
    "Umask",
    "CapEff",
    "NoNewPrivs",
    "Seccomp",
    "Cpus_allowed:",
)
# Python or the dynamic loader reads these variables before `sitecustomize` runs.
STARTUP_VARIABLE_PREFIXES = (
    "COHORT_RECOVER",
    "PYTHON",
    "LD_",
    "LC_",
    "LANG",
    "TZ",
    "MALLOC_",
    "GLIBC_",
)
PR_SET_PDEATHSIG = 1
RLIMIT_LOCKS = 10
CAPABILITY_VERSION = 0x20080522


def read_proc_lines(name: str) -> list[str]:
    with open(f"/proc/self/{name}", "rb") as file:
        return os.fsdecode(file.read()).splitlines()


def launch_settings() -> dict[str, object]:
    """Describes how this Python was started. Each key is the subject of a "… has changed" message."""
    site = os.path.dirname(sys.modules["sitecustomize"].__file__ or "")
    variables = {
        f"the variable {name}": value
        for name, value in os.environ.items()
        if name.startswith(STARTUP_VARIABLE_PREFIXES) and name != "PYTHONPATH"
    }
    return {
        "the Python environment": [sys.executable, sys.version],
        "the command line": sys.orig_argv[1:],
        "the working folder": os.getcwd(),
        "the search path of Python": [it for it in sys.path if it != site],
        **variables,
    }


def sandbox_settings() -> dict[str, object]:
    return {
        "the confinement of the command": [
            [line for line in read_proc_lines("status") if line.startswith(PERMISSION_FIELDS)],
            [os.readlink(f"/proc/self/ns/{kind}") for kind in ("net", "pid", "ipc", "user")],
        ],
        "a mount": mounts(),
    }


def mounts() -> list[tuple[str, ...]]:
    """Lists the mounts without their IDs, which differ between otherwise identical namespaces."""
    rows = (line.split() for line in read_proc_lines("mountinfo"))
    # Keep the root, mount point and options, then the file system's type, source and options.
    return sorted((*row[3:6], *row[-3:]) for row in rows)


def call_libc(name: str, *arguments: object) -> None:
    import ctypes

    if getattr(ctypes.CDLL(None, use_errno=True), name)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def join(user_ns_fd: int, mount_ns_fd: int) -> None:
    """Enters the namespaces of a process that has mounted overlays on its data."""
    import ctypes

    is_other_user_ns = os.fstat(user_ns_fd).st_ino != os.stat("/proc/self/ns/user").st_ino
    if is_other_user_ns:
        call_libc("setns", user_ns_fd, 0)
    call_libc("setns", mount_ns_fd, 0)
    if is_other_user_ns and os.geteuid() != 0:
        # Entering a user namespace grants all capabilities. Drop them, as `exec` did for the other process.
        call_libc("capset", (ctypes.c_uint32 * 2)(CAPABILITY_VERSION), (ctypes.c_uint32 * 6)())


def exit_with_parent() -> None:
    # 9 is SIGKILL.
    call_libc("prctl", PR_SET_PDEATHSIG, 9, 0, 0, 0)


def task_tag() -> list[str]:
    """Returns the soft and hard file lock limits, which the worker uses to tag a task's descendants."""
    try:
        return next(
            it for it in read_proc_lines("limits") if it.startswith("Max file locks")
        ).split()[3:5]
    except (OSError, StopIteration):
        return []


def set_task_tag(tag: list[str]) -> None:
    import contextlib
    import resource

    # A task may have no tag, and a sandbox may reject the call.
    with contextlib.suppress(IndexError, OSError, ValueError):
        resource.setrlimit(RLIMIT_LOCKS, (int(tag[0]), int(tag[1])))


def replace_environment(variables: Mapping[str, str]) -> None:
    os.environ.clear()
    os.environ.update(variables)


def overwrite_proc_entry(name: str, words: list[str]) -> None:
    """Sets what /proc shows as `cmdline` or `environ`. The worker identifies a task's processes by `environ`."""
    import ctypes

    fields = read_proc_lines("stat")[-1].rpartition(")")[2].split()
    # The indices of `arg_start` and `env_start`, counted from the field after the process name.
    start_field = {"cmdline": 45, "environ": 47}[name]
    start = int(fields[start_field])
    end = int(fields[start_field + 1])
    text = os.fsencode("\0".join(words))[: end - start - 1]
    ctypes.memmove(start, text.ljust(end - start, b"\0"), end - start)
