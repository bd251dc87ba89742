"""Runs a command under a seccomp filter that imitates a host's rules for namespaces.

Usage: restricted_host.py KIND COMMAND...

no-namespaces               `unshare` always fails, as under Docker's default profile.
no-user-namespaces          Nobody gets a user namespace, as with `user.max_user_namespaces=0`.
privileged-user-namespaces  Only a process with CAP_SYS_ADMIN gets one, as on Ubuntu 24.04. This
                            filter also takes the only seccomp listener, as WSL 2 does.
privileged-overlays         No overlay can be mounted in a user namespace, as before Linux 5.11.
"""

import contextlib
import ctypes
import errno
import fcntl
import os
import platform
import select
import struct
import sys
from collections.abc import Callable
from pathlib import Path

SYSTEM_CALLS = {"x86_64": (272, 165, 317), "aarch64": (97, 40, 277)}
SYS_UNSHARE, SYS_MOUNT, SYS_SECCOMP = SYSTEM_CALLS[platform.machine()]
CLONE_NEWUSER = 0x10000000
CAP_SYS_ADMIN = 1 << 21

# From linux/bpf_common.h and linux/seccomp.h.
LOAD, JUMP_IF_EQUAL, JUMP_IF_ANY_BIT, RETURN = 0x20, 0x15, 0x45, 0x06
ALLOW, REFUSE, NOTIFY = 0x7FFF0000, 0x00050000 | errno.EPERM, 0x7FC00000
SET_MODE_FILTER, NEW_LISTENER, CONTINUE = 1, 8, 1
RECEIVE, SEND = 0xC0502100, 0xC0182101
NOTIFICATION_BYTES, NOTIFICATION_ARGUMENTS_OFFSET = 80, 32
NUMBER_OFFSET, FIRST_ARGUMENT_OFFSET = 0, 16
PR_SET_NO_NEW_PRIVS = 38

# Decides on a call by its process and its arguments.
Rule = Callable[[int, tuple[int, ...]], bool]

libc = ctypes.CDLL(None, use_errno=True)


def filter_call(number: int, flags: int, action: int) -> int:
    """Applies `action` if a call's first argument has a flag. Returns the listener, if any."""
    instructions = [
        (LOAD, 0, 0, NUMBER_OFFSET),
        (JUMP_IF_EQUAL, 0, 3, number),
        (LOAD, 0, 0, FIRST_ARGUMENT_OFFSET),
        (JUMP_IF_ANY_BIT, 0, 1, flags),
        (RETURN, 0, 0, action),
        (RETURN, 0, 0, ALLOW),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *it) for it in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))

    if os.geteuid() != 0:
        libc.prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0)
    options = NEW_LISTENER if action == NOTIFY else 0
    result: int = libc.syscall(SYS_SECCOMP, SET_MODE_FILTER, options, program)
    if result < 0:
        raise OSError(ctypes.get_errno(), "cannot install the filter")
    return result


def is_privileged(pid: int, _arguments: tuple[int, ...]) -> bool:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    capabilities = next(line for line in lines if line.startswith("CapEff:")).split()[1]
    return int(capabilities, 16) & CAP_SYS_ADMIN != 0


def is_old_kernels_mount(pid: int, arguments: tuple[int, ...]) -> bool:
    type_address = arguments[2]
    user_namespace = Path(f"/proc/{pid}/ns/user").readlink()
    if type_address == 0 or user_namespace == Path("/proc/self/ns/user").readlink():
        return True

    with Path(f"/proc/{pid}/mem").open("rb", buffering=0) as memory:
        return os.pread(memory.fileno(), len(b"overlay"), type_address) != b"overlay"


def answer_calls(listener: int, command: int, is_allowed: Rule) -> None:
    """Answers the filter's questions until the process with the descriptor `command` exits."""
    while command not in select.select([listener, command], [], [])[0]:
        # The caller may have been killed in the meantime.
        with contextlib.suppress(OSError):
            notification = bytearray(NOTIFICATION_BYTES)
            fcntl.ioctl(listener, RECEIVE, notification)
            request, pid = struct.unpack_from("QI", notification)
            arguments = struct.unpack_from("6Q", notification, NOTIFICATION_ARGUMENTS_OFFSET)
            error, flags = (0, CONTINUE) if is_allowed(pid, arguments) else (-errno.EPERM, 0)
            fcntl.ioctl(listener, SEND, struct.pack("QqiI", request, 0, error, flags))


def supervise(listener: int, is_allowed: Rule) -> None:
    """Starts a child that answers the filter's questions while this process lives."""
    this_process = os.pidfd_open(os.getpid())
    if os.fork() == 0:
        os.closerange(0, 3)
        answer_calls(listener, this_process, is_allowed)
        os._exit(0)
    os.close(listener)


def main(kind: str, command: list[str]) -> None:
    if kind == "no-namespaces":
        filter_call(SYS_UNSHARE, 0xFFFFFFFF, REFUSE)
    elif kind == "no-user-namespaces":
        filter_call(SYS_UNSHARE, CLONE_NEWUSER, REFUSE)
    elif kind == "privileged-user-namespaces":
        supervise(filter_call(SYS_UNSHARE, CLONE_NEWUSER, NOTIFY), is_privileged)
    elif kind == "privileged-overlays":
        supervise(filter_call(SYS_MOUNT, 0xFFFFFFFF, NOTIFY), is_old_kernels_mount)
    else:
        sys.exit(__doc__)
    os.execvp(command[0], command)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
