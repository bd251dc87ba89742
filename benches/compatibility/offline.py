"""Runs the digits and churn examples with `offline = true` in a loopback-only network, and counts attempts to reach
any other address.

Usage: python3 benches/compatibility/offline.py CLUSTER [--packages FOLDER] [--only digits]

Needs `unshare` and `ip`. Without --packages, it first downloads the packages from the package index. The kernel
does the counting, so no process is missed. To find which process made an attempt, run this under
`strace -f -e trace=network`.
"""

import argparse
import contextlib
import json
import os
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness.cluster import Cluster, Process

ISOLATED_MARKER = "COHORT_ONLY_LOOPBACK"
# Variables with these prefixes can point to other hosts, or make the test pass for the wrong reason.
REMOVED_VARIABLE_PREFIXES = (
    "AWS_",
    "HF_",
    "UV_",
    "PIP_",
    "COHORT_",
    "MLFLOW_",
    "ORT_",
    "DO_NOT_TRACK",
)


def isolate_network(arguments: list[str], is_rootless: bool = True) -> None:
    """Re-executes this script with `arguments` in a new network namespace. Returns only in that new process."""
    if ISOLATED_MARKER not in os.environ:
        os.environ[ISOLATED_MARKER] = "1"
        # Only the real root can run a worker with strict roles.
        user_namespace = ["--map-root-user"] if is_rootless else []
        unshare = ["unshare", *user_namespace, "--net"]
        os.execvp(unshare[0], [*unshare, sys.executable, "-B", sys.argv[0], *arguments])

    interfaces = [name for _, name in socket.if_nameindex()]
    routes = Path("/proc/net/route").read_text().splitlines()[1:]
    assert not routes, f"this network is not isolated: it has {interfaces}"

    for name in list(os.environ):
        if name.startswith(REMOVED_VARIABLE_PREFIXES) or name.lower().endswith("_proxy"):
            del os.environ[name]
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)

    # Verify that the counters work. The address is reserved for documentation.
    for attempt in (
        lambda: socket.create_connection(("192.0.2.1", 9)),
        lambda: socket.getaddrinfo("host.invalid", 9),
    ):
        initial_count = count_outbound_attempts()
        with contextlib.suppress(OSError):
            attempt()
        assert count_outbound_attempts() > initial_count, "this kernel does not count attempts"


def count_outbound_attempts() -> int:
    """Counts unroutable connections and packets, plus DNS queries to loopback."""
    # The file has pairs of lines: counter names, then their values.
    lines = [line.split() for line in Path("/proc/net/snmp").read_text().splitlines()]
    counts = {
        names[0].rstrip(":") + name: value
        for names, values in zip(lines[::2], lines[1::2], strict=True)
        for name, value in zip(names, values, strict=True)
    }
    with contextlib.suppress(FileNotFoundError):
        fields = Path("/proc/net/snmp6").read_text().split()
        counts.update(zip(fields[::2], fields[1::2], strict=True))

    names = ("IpOutNoRoutes", "UdpNoPorts", "Ip6OutNoRoutes", "Udp6NoPorts")
    return sum(int(counts.get(name, 0)) for name in names)


class OfflineCluster(Cluster):
    """Runs the `cluster` binary in a folder with a cluster.toml and an empty cache."""

    def __init__(self, program: str, folder: Path, settings: str) -> None:
        super().__init__(program, folder)
        self.env["XDG_CACHE_HOME"] = str(folder / ".cache")
        folder.mkdir(exist_ok=True)
        (folder / "cluster.toml").write_text(settings)

    def ask(self, *arguments: str, succeeds: bool = True) -> str:
        """Runs a CLI command and returns its combined output."""
        result = self.try_run(*arguments, stderr=subprocess.STDOUT)
        assert (result.returncode == 0) == succeeds, f"{arguments}: {result.stdout}"
        return result.stdout

    def start_local(self, *args: str, **popen_options: Any) -> Process:
        return super().start_local("--config=cluster.toml", "--slots=4", *args, **popen_options)


def run_digits(cluster: OfflineCluster) -> str:
    cluster.ask("submit", "digits/job.toml", "--follow", "--set", "stop.max_epochs=1")
    cluster.ask("deploy", "digits")
    return cluster.ask("predict", "digits", "--input", "digits/sample.json")


def run_churn(cluster: OfflineCluster) -> str:
    cluster.ask("pipeline", "run", "churn/pipeline.toml", "-p", "trials=2", "-p", "least_auc=0.9")
    return cluster.ask("predict", "churn", "--input", "churn/customer.csv")


def download_packages(program: str, folder: Path) -> str:
    """Downloads the required Python packages and returns their folder."""
    cluster = OfflineCluster(program, folder, "")
    cluster.env = os.environ | {"COHORT_OFFLINE": "0"}
    cluster.ask("example", "churn")
    cluster.ask("packages", "packages", "--only=monitor", "--requirements=churn/requirements.txt")
    return str(folder / "packages")


def main() -> None:
    examples = {"digits": run_digits, "churn": run_churn}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster")
    parser.add_argument("--packages", type=os.path.abspath)
    parser.add_argument("--only", choices=examples)
    options = parser.parse_args()

    with tempfile.TemporaryDirectory() as scratch:
        if options.only != "digits" and not options.packages:
            packages = download_packages(options.cluster, Path(scratch))
            # Start again with the downloaded packages. This process stays alive to delete them afterwards.
            rerun_command = [sys.executable, "-B", *sys.argv, "--packages", packages]
            sys.exit(subprocess.run(rerun_command, check=False).returncode)

    isolate_network(sys.argv[1:])
    settings = "[cluster]\noffline = true\n"
    if options.packages:
        settings += f"[worker]\npackages = {json.dumps(options.packages)}\n"

    initial_count = count_outbound_attempts()
    with tempfile.TemporaryDirectory() as scratch:
        cluster = OfflineCluster(options.cluster, Path(scratch), settings)
        with cluster.up():
            for name in [options.only] if options.only else examples:
                start = time.monotonic()
                cluster.ask("example", name)
                prediction = " ".join(examples[name](cluster).split())[:60]
                print(f"{name}: {prediction} ({time.monotonic() - start:.0f} s)", flush=True)

    attempt_count = count_outbound_attempts() - initial_count
    print(f"attempts to reach another address: {attempt_count}")
    sys.exit(1 if attempt_count else 0)


if __name__ == "__main__":
    main()
