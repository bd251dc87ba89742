"""A QEMU guest with Debian 12, systemd and cgroup v2, which cannot reach any other host."""

import contextlib
import os
import re
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Self

from harness.cluster import free_ports

from hosts.guest_image import CACHE, build_image, qemu_command

# Where the guest mounts `Guest.share`.
SHARE = "/mnt/share"
# The guest's ordinary user.
USER = "alice"
# Emulation on a busy host can be a hundred times slower than the host itself.
TIMEOUT_SECONDS = 1800

# With `norandmaps`, QEMU reuses the code that it has translated for an earlier process.
KERNEL_ARGUMENTS = (
    "console=ttyS0 quiet net.ifnames=0 norandmaps mitigations=off nowatchdog no_timer_check "
    "tsc=reliable cryptomgr.notests rcupdate.rcu_cpu_stall_suppress=1"
)


def can_use_kvm() -> bool:
    # A virtual machine may have the device although its CPU cannot run guests.
    cpu_flags = set(Path("/proc/cpuinfo").read_text().split())
    return bool(cpu_flags & {"vmx", "svm"}) and os.access("/dev/kvm", os.R_OK | os.W_OK)


def kernel_arguments(clock_slowdown: int) -> str:
    if clock_slowdown == 1:
        return KERNEL_ARGUMENTS

    # The guest counts the host's CPU cycles, and is told that more of them make a second.
    [mhz, *_] = re.findall(r"cpu MHz\s*: (\d+)", Path("/proc/cpuinfo").read_text())
    return f"{KERNEL_ARGUMENTS} clocksource=tsc tsc_early_khz={int(mhz) * 1000 * clock_slowdown}"


class Guest:
    """A virtual machine whose disk forgets all changes when it stops.

    A `with` block boots it, or resumes the guest of the same `name` if one is up. At the end of the
    block it stops. With `keep` it pauses instead, so that the next run saves the boot.

    With `clock_slowdown`, the guest's clock runs that many times slower from its boot on. On a busy
    host, timers and heartbeats otherwise use up most of the emulated CPUs' time.
    """

    def __init__(
        self,
        name: str,
        packages: Sequence[str] = (),
        memory_mib: int = 4096,
        cpus: int = 2,
        keep: bool = False,
        clock_slowdown: int = 1,
    ) -> None:
        self.packages = packages
        self.memory_mib = memory_mib
        self.cpus = cpus
        self.keep = keep
        self.clock_slowdown = clock_slowdown
        self.folder = CACHE / "guests" / name
        self.share = self.folder / "share"

    def __enter__(self) -> Self:
        try:
            self.boot()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        if self.keep:
            self.pause()
        else:
            self.stop()

    def boot(self) -> None:
        """Starts or resumes the guest, and waits until it accepts logins."""
        if self.pid() is None:
            self.start_qemu()
        else:
            self.send_to_monitor("cont")

        console = self.folder / "console.log"
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while self.try_run("true").returncode != 0:
            assert self.pid(), f"QEMU has exited: see {console}"
            assert time.monotonic() < deadline, f"the guest accepts no login: see {console}"
            time.sleep(2)

    def start_qemu(self) -> None:
        image = build_image(self.packages)
        qemu = qemu_command()

        shutil.rmtree(self.folder, ignore_errors=True)
        self.share.mkdir(parents=True)
        key = self.folder / "key"
        subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
        shutil.copy(self.folder / "key.pub", self.share / ".login.pub")

        [port] = free_ports(1)
        (self.folder / "ssh_config").write_text(
            f"HostName 127.0.0.1\nPort {port}\nIdentityFile {key}\nIdentitiesOnly yes\n"
            "BatchMode yes\nLogLevel error\nConnectTimeout 60\n"
            "StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\n"
            f"ControlMaster auto\nControlPersist yes\nControlPath {self.folder}/ssh-%r\n"
        )

        has_kvm = can_use_kvm()
        options = [
            ("-accel", "kvm" if has_kvm else "tcg,thread=multi"),
            ("-cpu", "host" if has_kvm else "max,la57=off"),
            ("-smp", str(self.cpus)),
            ("-m", str(self.memory_mib)),
            ("-kernel", f"{image}/kernel"),
            ("-initrd", f"{image}/initramfs"),
            ("-append", kernel_arguments(self.clock_slowdown)),
            ("-drive", f"file={image}/disk,format=raw,if=virtio,snapshot=on"),
            ("-virtfs", f"local,path={self.share},mount_tag=share,security_model=none"),
            ("-netdev", f"user,id=net,restrict=on,hostfwd=tcp:127.0.0.1:{port}-:22"),
            ("-device", "virtio-net-pci,netdev=net,romfile="),
            ("-device", "virtio-rng-pci"),
            ("-display", "none"),
            ("-serial", f"file:{self.folder}/console.log"),
            ("-monitor", f"unix:{self.folder}/monitor,server,nowait"),
            ("-pidfile", f"{self.folder}/pid"),
        ]
        arguments = [word for option in options for word in option]

        print(f"booting the guest {'with KVM' if has_kvm else 'in emulation'}", file=sys.stderr)
        subprocess.run([*qemu, "-nodefaults", "-no-reboot", "-daemonize", *arguments], check=True)

    def pid(self) -> int | None:
        """Returns the PID of this guest's QEMU, if it is up."""
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            pid = int((self.folder / "pid").read_text())
            # Another process may have the PID by now.
            if f"{self.folder}/pid".encode() in Path(f"/proc/{pid}/cmdline").read_bytes():
                return pid
        return None

    def ssh_command(self, script: str, user: str = "root") -> list[str]:
        """Returns the host's command that runs a bash script in a login session of `user`."""
        remote_command = shlex.join(["bash", "-eo", "pipefail", "-c", script])
        return ["ssh", "-F", f"{self.folder}/ssh_config", f"{user}@guest", remote_command]

    def try_run(
        self, script: str, user: str = "root", stdin: str = "", timeout: float = TIMEOUT_SECONDS
    ) -> subprocess.CompletedProcess[str]:
        """Runs a bash script that may fail."""
        return subprocess.run(
            self.ssh_command(script, user),
            input=stdin,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=timeout,
            check=False,
        )

    def run(
        self, script: str, user: str = "root", stdin: str = "", timeout: float = TIMEOUT_SECONDS
    ) -> str:
        """Runs a bash script and returns its standard output."""
        result = self.try_run(script, user, stdin, timeout)
        assert result.returncode == 0, f"{script}: {result.stdout}{result.stderr}"
        return result.stdout

    def write(self, path: str, text: str, user: str = "root") -> None:
        """Writes a file in the guest, and creates its folder."""
        self.run(f"install -D -m 644 /dev/stdin {shlex.quote(path)}", user, stdin=text)

    def copy_in(self, source: Path, destination: str) -> None:
        """Copies a file or folder to the guest's disk, replacing `destination`."""
        staged = self.share / ".incoming"
        subprocess.run(["cp", "-RL", "--preserve=mode", "-T", source, staged], check=True)

        target = shlex.quote(destination)
        try:
            self.run(
                f'rm -rf {target}; mkdir -p "$(dirname {target})"; '
                f"cp -R --preserve=mode {SHARE}/{staged.name} {target}"
            )
        finally:
            subprocess.run(["rm", "-rf", staged], check=True)

    def pause(self) -> None:
        """Stops the guest's CPUs and its clock, until the next `boot`."""
        if self.pid():
            self.send_to_monitor("stop")

    def stop(self) -> None:
        if pid := self.pid():
            process = os.pidfd_open(pid)
            signal.pidfd_send_signal(process, signal.SIGKILL)
            select.select([process], [], [])
            os.close(process)

    def send_to_monitor(self, command: str) -> None:
        with socket.socket(socket.AF_UNIX) as monitor:
            monitor.connect(str(self.folder / "monitor"))
            monitor.sendall(f"{command}\n".encode())

            # QEMU prompts when it greets, and again when the command is done.
            output = b""
            while output.count(b"(qemu)") < 2 and (chunk := monitor.recv(4096)):
                output += chunk
