"""The rows of the matrix. Each sets up the guest as one kind of host, and starts a cluster on it."""

import contextlib
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.cluster import Cluster

from hosts.guest import SHARE, USER, Guest
from hosts.guest_image import cached
from hosts.workloads import REPOSITORY, write_workloads

PROGRAM = "/usr/local/bin/cluster"
WORKLOADS = "/usr/local/share/workloads"
NAMESPACE_LIMIT = "user.max_user_namespaces"
SERVICES = "cohort@coordinator cohort@worker"


class GuestCluster(Cluster):
    """A cluster in the guest. Its CLI runs there as `user`, in a copy of the workloads."""

    def __init__(self, guest: Guest, user: str, folder: str) -> None:
        super().__init__(PROGRAM, Path(folder))
        self.guest = guest
        self.user = user
        self.env = {}
        self.trained_model = ""
        guest.run(f"cp -R {WORKLOADS} {folder}", user)

    def in_folder(self, script: str) -> str:
        exports = "".join(f"export {name}={value}\n" for name, value in self.env.items())
        return f"cd {self.folder}\n{exports}{script}"

    def shell(self, script: str) -> str:
        return self.guest.run(self.in_folder(script), self.user)

    def try_run(self, *args: str, **run_options: Any) -> subprocess.CompletedProcess[str]:
        script = self.in_folder(shlex.join([*self.base_command, *args]))
        return self.guest.try_run(script, self.user, **run_options)

    def stream(self, *args: str) -> subprocess.Popen[str]:
        """Starts a CLI command, whose JSON lines the caller reads. It logs to the journal."""
        script = self.in_folder(shlex.join([*self.base_command, "--json", *args]))
        command = self.guest.ssh_command(f"{script} 2> >(systemd-cat -t cluster)", self.user)
        return subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
        )


def print_journal(guest: Guest) -> None:
    """Prints the end of the guest's journal, which has the logs of every row's servers."""
    journal = guest.try_run("journalctl --lines=500 | grep -v 'busy CPU' | tail -n 40")
    print(journal.stdout, file=sys.stderr)


@dataclass(frozen=True)
class Row:
    start: Callable[[Guest], contextlib.AbstractContextManager[GuestCluster]]
    # Whether the kernel lets the worker mount file systems, which an image needs.
    can_mount: bool = True
    # Whether systemd delegates a control group to the worker. A login session gets none.
    has_cgroups: bool = False
    # Whether tasks run in the user's folder, as with `cluster up`, rather than in a copy.
    shares_folder: bool = False


def install(guest: Guest, program: Path) -> None:
    """Puts `program`, uv and the workloads into the guest."""
    guest.copy_in(program, PROGRAM)
    guest.copy_in(cached("uv", download_uv) / "bin/uv", "/usr/local/bin/uv")

    guest.run(f"cp /bin/busybox {SHARE}")
    with tempfile.TemporaryDirectory() as folder:
        write_workloads(Path(folder), (guest.share / "busybox").read_bytes())
        guest.copy_in(Path(folder), WORKLOADS)
    guest.run(f"chmod -R a+rX {WORKLOADS} /usr/local/bin")


def download_uv(folder: Path) -> None:
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--target", str(folder), "uv>=0.11"]
    subprocess.run(pip, stdout=sys.stderr, check=True)


def empty_home(guest: Guest, user: str) -> None:
    guest.run(
        "find ~ -mindepth 1 -delete || { chmod -R u+rwx ~; find ~ -mindepth 1 -delete; }", user
    )


@contextlib.contextmanager
def cluster_up(guest: Guest, user: str, home: str) -> Iterator[GuestCluster]:
    """Runs `cluster up` in a login session, with an empty home."""
    empty_home(guest, user)
    cluster = GuestCluster(guest, user, f"{home}/work")

    with cluster.stream("up", "--slots=4") as process:
        try:
            is_up = any('"event":"up"' in line for line in process.stdout or ())
            assert is_up, "`cluster up` has exited"
            yield cluster
        finally:
            cluster.try_run("down")
            process.terminate()


@contextlib.contextmanager
def namespaces_off(guest: Guest) -> Iterator[None]:
    limit = guest.run(f"sysctl --values {NAMESPACE_LIMIT}").strip()
    guest.run(f"sysctl {NAMESPACE_LIMIT}=0")
    try:
        yield
    finally:
        guest.run(f"sysctl {NAMESPACE_LIMIT}={limit}")


@contextlib.contextmanager
def launched(guest: Guest, user: str, folder: str) -> Iterator[GuestCluster]:
    """Installs the services with `cluster launch ssh`, from the guest to itself."""
    empty_home(guest, user)
    guest.run(f"rm -rf {folder} /srv/store; install -d -o {user} /srv/store")
    cluster = GuestCluster(guest, user, folder)

    public_key = cluster.shell(
        "mkdir ~/.ssh; ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519\n"
        "echo 'StrictHostKeyChecking accept-new' >~/.ssh/config; cat ~/.ssh/id_ed25519.pub"
    )
    guest.run(f"cat >>{SHARE}/.login.pub", stdin=public_key)

    manager = "--system" if user == "root" else "--user"
    try:
        cluster.run("launch", "ssh", "--apply", "--store=file:///srv/store", f"{user}@127.0.0.1")
        cluster.env["COHORT_CONFIG"] = f"{folder}/.cohort/ssh/cluster.toml"
        yield cluster
    finally:
        guest.try_run(f"systemctl {manager} disable --now {SERVICES}", user)


@contextlib.contextmanager
def ordinary_user(guest: Guest) -> Iterator[GuestCluster]:
    with cluster_up(guest, USER, f"/home/{USER}") as cluster:
        yield cluster


@contextlib.contextmanager
def nfs_home(guest: Guest) -> Iterator[GuestCluster]:
    """The caches, the working folder, the cluster's folder and its store are all on NFS."""
    guest.run(
        """
        mountpoint --quiet /nfs && exit
        mkdir -p /export/nina /nfs
        useradd --home-dir /nfs/nina --shell /bin/bash nina
        chown nina: /export/nina
        echo '/export 127.0.0.1(rw,fsid=0,no_subtree_check,root_squash)' >/etc/exports
        # A new server grants no locks during its grace period, by default for 90 s.
        nfsconf --set nfsd grace-time 10
        systemctl start nfs-server
        mount -t nfs4 127.0.0.1:/ /nfs
        """
    )
    with cluster_up(guest, "nina", "/nfs/nina") as cluster:
        assert cluster.shell("stat --file-system --format=%T ~ .cohort").split() == ["nfs", "nfs"]
        yield cluster


@contextlib.contextmanager
def user_without_namespaces(guest: Guest) -> Iterator[GuestCluster]:
    with namespaces_off(guest), ordinary_user(guest) as cluster:
        yield cluster


@contextlib.contextmanager
def strict_without_namespaces(guest: Guest) -> Iterator[GuestCluster]:
    """Follows docs/guides/set-up.md. The cells run with the key of a project's member."""
    with namespaces_off(guest), launched(guest, "root", "/srv/vision") as cluster:
        cluster.run("user", "add", "ada", "--administrator")
        cluster.run("project", "add", "vision", "--folder", "/srv/vision")
        cluster.run("roles", "on", "--strict")
        cluster.env["COHORT_PROJECT"] = "vision"

        user_id = cluster.run("run", "--", "id", "-u").strip()
        assert user_id != "0", "a task runs as root despite strict roles"
        yield cluster


@contextlib.contextmanager
def system_units(guest: Guest) -> Iterator[GuestCluster]:
    """Installs examples/launch/systemd by hand."""
    empty_home(guest, "root")
    guest.run("rm -rf /etc/cohort /var/lib/cohort")
    unit = REPOSITORY / "examples/launch/systemd/cohort@.service"
    guest.copy_in(unit, f"/etc/systemd/system/{unit.name}")
    guest.write(
        "/etc/cohort/cluster.toml",
        'cluster = { dir = "/var/lib/cohort", token_file = "/etc/cohort/token" }\n',
    )

    cluster = GuestCluster(guest, "root", "/root/work")
    cluster.run("certs", "--output", "/etc/cohort")
    cluster.env["COHORT_CONFIG"] = "/etc/cohort/cluster.toml"
    try:
        guest.run(f"systemctl daemon-reload; systemctl start {SERVICES}")
        cluster.shell("until cluster workers | grep guest; do ((SECONDS < 600)); sleep 3; done")
        yield cluster
    finally:
        guest.run(f"systemctl stop {SERVICES}")


@contextlib.contextmanager
def user_units(guest: Guest) -> Iterator[GuestCluster]:
    with launched(guest, USER, f"/home/{USER}/work") as cluster:
        yield cluster


ROWS = {
    "user": Row(ordinary_user, shares_folder=True),
    "nfs": Row(nfs_home, shares_folder=True),
    "no-userns": Row(user_without_namespaces, can_mount=False, shares_folder=True),
    "no-userns-root": Row(strict_without_namespaces, has_cgroups=True),
    "systemd": Row(system_units, has_cgroups=True),
    "systemd-user": Row(user_units, has_cgroups=True),
}
