"""Builds and caches the guest's disk, kernel and initramfs, and finds or unpacks QEMU."""

import fcntl
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

CACHE = Path(os.environ.get("XDG_CACHE_HOME", Path.home() / ".cache")) / "cohort-hosts"
QEMU = "qemu-system-x86_64"

BASE_PACKAGES = [
    "busybox-static",
    "ca-certificates",
    "curl",
    "dbus-user-session",
    "fuse3",
    "iproute2",
    "kmod",
    "libpam-systemd",
    "linux-image-amd64",
    "nfs-kernel-server",
    "openssh-server",
    "polkitd",
    "procps",
    "python3-venv",
    "systemd-sysv",
    "udev",
]

# The initramfs only mounts the disk. Debian's own is slow to build, and slow to emulate.
INIT = """#!/bin/busybox sh
/bin/busybox mount -t devtmpfs none /dev
for module in /modules/*; do /bin/busybox insmod "$module"; done
until /bin/busybox mount -t ext4 /dev/vda /root; do /bin/busybox sleep 1; done
exec /bin/busybox switch_root /root /sbin/init
"""

# Runs in the new root file system.
CONFIGURE = r"""
echo guest >/etc/hostname
echo '127.0.0.1 localhost guest' >/etc/hosts
: >/etc/resolv.conf
systemd-machine-id-setup
useradd --create-home --shell /bin/bash --uid 1000 alice

mkdir /mnt/share
echo 'share /mnt/share 9p trans=virtio,version=9p2000.L,msize=512000 0 0' >/etc/fstab

# The host forwards a port to this address. There is no route to anywhere else.
printf '[Match]\nName=eth0\n[Network]\nAddress=10.0.2.15/24\nLinkLocalAddressing=no\n' \
    >/etc/systemd/network/eth0.network
printf 'AuthorizedKeysFile /mnt/share/.login.pub\nStrictModes no\nLoginGraceTime 0\nMaxSessions 100\n' \
    >/etc/ssh/sshd_config.d/guest.conf
systemctl enable systemd-networkd
systemctl disable nfs-server nfs-client.target rpcbind.service rpcbind.socket
systemctl mask systemd-networkd-wait-online e2scrub_reap getty.target timers.target

# Emulation on a busy host is slower than systemd's timeouts expect.
for manager in system user; do
    echo 'DefaultTimeoutStartSec=infinity' >>/etc/systemd/$manager.conf
done
mkdir /etc/systemd/system/service.d
printf '[Service]\nWatchdogSec=0\n' >/etc/systemd/system/service.d/no-watchdog.conf

mkdir -p /initramfs/bin /initramfs/dev /initramfs/modules /initramfs/root
cd /initramfs
cp /bin/busybox bin
printf %s "$INIT" >init
chmod +x init
modprobe --set-version "$(ls /lib/modules)" --show-depends --all \
    virtio_pci virtio_blk virtio_net 9pnet_virtio 9p crc32c_generic ext4 |
    awk '$1 == "insmod" && !seen[$2]++ { printf "cp %s modules/%02d.ko\n", $2, NR }' | sh -e
find . | busybox cpio -o -H newc >/boot/initramfs
"""


def cached(name: str, build: Callable[[Path], None]) -> Path:
    """Returns the cache's folder `name`. If it is missing, `build` fills it first."""
    folder = CACHE / name
    CACHE.mkdir(parents=True, exist_ok=True)

    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not folder.exists():
            print(f"building {folder}", file=sys.stderr)
            partial = CACHE / f"{name}.partial"
            if partial.exists():
                # An interrupted mmdebstrap can leave /dev and /proc mounted in there.
                subprocess.run(["rm", "-rf", "--one-file-system", partial], check=True)
            partial.mkdir()
            build(partial)
            partial.rename(folder)

    return folder


def build_image(extra_packages: Sequence[str]) -> Path:
    """Returns a folder with the files `disk`, `kernel` and `initramfs`."""
    packages = ",".join(sorted({*BASE_PACKAGES, *extra_packages}))
    digest = hashlib.sha256((packages + INIT + CONFIGURE).encode()).hexdigest()
    return cached(f"debian-{digest[:12]}", lambda folder: install_debian(folder, packages))


def install_debian(folder: Path, packages: str) -> None:
    if os.geteuid() != 0 or not shutil.which("mmdebstrap"):
        sys.exit("building the guest needs root and mmdebstrap: `apt install mmdebstrap`")

    root = folder / "root"
    command = [
        "mmdebstrap",
        "--variant=apt",
        f"--include={packages}",
        "--dpkgopt=force-unsafe-io",
        '--customize-hook=chroot "$1" sh -ec "$CONFIGURE"',
        "bookworm",
        str(root),
    ]
    env = {**os.environ, "INITRD": "No", "INIT": INIT, "CONFIGURE": CONFIGURE}
    subprocess.run(command, env=env, stdout=sys.stderr, check=True)

    shutil.copy(next(root.glob("boot/vmlinuz-*")), folder / "kernel")
    shutil.copy(root / "boot/initramfs", folder)
    subprocess.run(
        ["mkfs.ext4", "-q", "-d", root, folder / "disk", "30G"], stdout=sys.stderr, check=True
    )
    shutil.rmtree(root)


def qemu_command() -> list[str]:
    """Returns the command that starts QEMU: the installed one, or else Debian's, unpacked."""
    if shutil.which(QEMU):
        return [QEMU]

    root = cached("qemu", unpack_qemu)
    libraries = "lib/x86_64-linux-gnu"
    return [
        "env",
        f"LD_LIBRARY_PATH={root}/usr/{libraries}:{root}/{libraries}",
        f"QEMU_MODULE_DIR={root}/usr/{libraries}/qemu",
        f"{root}/usr/bin/{QEMU}",
        *("-L", f"{root}/usr/share/qemu"),
        *("-L", f"{root}/usr/share/seabios"),
    ]


def unpack_qemu(folder: Path) -> None:
    """Unpacks the packages, because installing them can remove another version's `qemu-utils`."""
    simulate = ["apt-get", "--simulate", "install", "--no-install-recommends", "qemu-system-x86"]
    plan = subprocess.check_output(simulate, text=True).splitlines()
    packages = [line.split()[1] for line in plan if line.startswith("Inst ")]
    subprocess.run(["apt-get", "download", *packages], cwd=folder, stdout=sys.stderr, check=True)

    for package in folder.glob("*.deb"):
        subprocess.run(["dpkg", "--extract", package, folder], check=True)
        package.unlink()
