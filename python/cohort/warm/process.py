"""Reads and sets process attributes, so that a fork of the warm server matches the process that it replaces."""

from __future__ import annotations

import os
import sys

from . import launch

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
PR_SET_PDEATHSIG = 1
RLIMIT_LOCKS = 10
STANDARD_SIGNALS_MASK = (1 << 31) - 1
# The most descriptors that Linux passes in one message.
MAX_DESCRIPTORS = 253
CAPABILITY_VERSION = 0x20080522


def read_proc_lines(name: str) -> list[str]:
    with open(f"/proc/self/{name}", "rb") as file:
        return os.fsdecode(file.read()).splitlines()


def launch_settings() -> dict[str, object]:
    """Describes how this Python was started. Each key is the subject of a "… has changed" message."""
    site = launch.site_folder()
    variables = {
        f"the variable {name}": value
        for name, value in launch.startup_variables().items()
        if name != "PYTHONPATH"
    }
    return {
        "the Python environment": [sys.executable, sys.version],
        "the command line": sys.orig_argv[1:],
        "the working folder": os.getcwd(),
        "the search path of Python": [it for it in sys.path if it != site],
        "the image": image_folder(),
        "a limit, priority or signal setting of the process": inherited_attributes(),
        **variables,
    }


def image_folder() -> list[str]:
    """Returns the lower layer of the root folder. File times cannot tell reproducibly built images apart."""
    options = ",".join(mount[-1] for mount in mounts() if mount[1] == "/")
    return [option for option in options.split(",") if option.startswith("lowerdir=")][-1:]


def inherited_attributes() -> list[object]:
    """Returns what an entry point can change with `ulimit`, `nice`, `nohup` or `strace`."""
    status = dict(line.partition(":")[::2] for line in read_proc_lines("status"))
    return [
        [line for line in read_proc_lines("limits") if not line.startswith("Max file locks")],
        os.getpriority(os.PRIO_PROCESS, 0),
        [int(status.get(name, "0"), 16) & STANDARD_SIGNALS_MASK for name in ("SigIgn", "SigBlk")],
        status.get("TracerPid"),
    ]


def inherited_descriptors() -> list[int]:
    numbers = []
    for number in sorted(map(int, os.listdir("/proc/self/fd"))):
        # The listing includes its own descriptor, which is closed by now.
        if os.path.lexists(f"/proc/self/fd/{number}") and os.get_inheritable(number):
            numbers.append(number)
    return numbers


def install_descriptors(descriptors: dict[int, int]) -> None:
    """Moves each received descriptor (a value) to its number (the key)."""
    import fcntl

    # Move them out of the way first, because one may occupy another's number.
    copies = {}
    for number, received in descriptors.items():
        copies[number] = fcntl.fcntl(received, fcntl.F_DUPFD, max(descriptors) + 1)
        os.close(received)

    for number, copy in copies.items():
        os.dup2(copy, number)
        os.close(copy)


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
    """Enters the namespaces of a process that has its own image, /opt/ml or overlays on its data."""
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
