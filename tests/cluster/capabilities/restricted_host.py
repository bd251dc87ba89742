"""Runs a command under a seccomp filter that imitates a host's rules for namespaces.

Usage: restricted_host.py KIND COMMAND...

no-namespaces               `unshare` always fails, as under Docker's default profile.
no-user-namespaces          Nobody gets a user namespace, as with `user.max_user_namespaces=0`.
privileged-user-namespaces  Only a process with CAP_SYS_ADMIN gets one, as on Ubuntu 24.04. This
                            filter also takes the only seccomp listener, as WSL 2 does.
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
from pathlib import Path

SYS_UNSHARE, SYS_SECCOMP = {"x86_64": (272, 317), "aarch64": (97, 277)}[platform.machine()]
CLONE_NEWUSER = 0x10000000
CAP_SYS_ADMIN = 1 << 21

# From linux/bpf_common.h and linux/seccomp.h.
LOAD, JUMP_IF_EQUAL, JUMP_IF_ANY_BIT, RETURN = 0x20, 0x15, 0x45, 0x06
ALLOW, REFUSE, NOTIFY = 0x7FFF0000, 0x00050000 | errno.EPERM, 0x7FC00000
SET_MODE_FILTER, NEW_LISTENER, CONTINUE = 1, 8, 1
RECEIVE, SEND = 0xC0502100, 0xC0182101
NOTIFICATION_BYTES = 80
NUMBER_OFFSET, FIRST_ARGUMENT_OFFSET = 0, 16
PR_SET_NO_NEW_PRIVS = 38

libc = ctypes.CDLL(None, use_errno=True)


def filter_unshare(flags: int, action: int) -> int:
    """Applies `action` to each `unshare` with one of the flags. Returns the listener, if any."""
    instructions = [
        (LOAD, 0, 0, NUMBER_OFFSET),
        (JUMP_IF_EQUAL, 0, 3, SYS_UNSHARE),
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


def is_privileged(pid: int) -> bool:
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    capabilities = next(line for line in lines if line.startswith("CapEff:")).split()[1]
    return int(capabilities, 16) & CAP_SYS_ADMIN != 0


def allow_only_privileged(listener: int, command: int) -> None:
    """Answers the filter's questions until the process with the descriptor `command` exits."""
    while command not in select.select([listener, command], [], [])[0]:
        # The caller may have been killed in the meantime.
        with contextlib.suppress(OSError):
            notification = bytearray(NOTIFICATION_BYTES)
            fcntl.ioctl(listener, RECEIVE, notification)
            request, pid = struct.unpack_from("QI", notification)
            error, flags = (0, CONTINUE) if is_privileged(pid) else (-errno.EPERM, 0)
            fcntl.ioctl(listener, SEND, struct.pack("QqiI", request, 0, error, flags))


def main(kind: str, command: list[str]) -> None:
    if kind == "no-namespaces":
        filter_unshare(0xFFFFFFFF, REFUSE)
    elif kind == "no-user-namespaces":
        filter_unshare(CLONE_NEWUSER, REFUSE)
    elif kind == "privileged-user-namespaces":
        listener = filter_unshare(CLONE_NEWUSER, NOTIFY)
        this_process = os.pidfd_open(os.getpid())
        if os.fork() == 0:
            os.closerange(0, 3)
            allow_only_privileged(listener, this_process)
            os._exit(0)
        os.close(listener)
    else:
        sys.exit(__doc__)
    os.execvp(command[0], command)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
