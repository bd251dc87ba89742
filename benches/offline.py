"""Runs the examples digits and churn with `offline = true`, in a network that has only loopback, and counts the attempts to
reach any other address.

    python3 benches/offline.py CLUSTER [--packages FOLDER] [--only digits]

Without --packages, it first fills a folder, for which it needs the package index. It needs `unshare` and `ip`. The kernel does
the counting, so no process escapes it. To see which one has tried, run this under `strace -f -e trace=network`.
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
from collections.abc import Iterator
from pathlib import Path

INSIDE = "COHORT_ONLY_LOOPBACK"
# They name hosts, or would make a test pass for another reason.
FOREIGN = ("AWS_", "HF_", "UV_", "PIP_", "COHORT_", "MLFLOW_", "ORT_", "DO_NOT_TRACK")


def isolate(arguments: list[str]) -> None:
    """Starts this script again with these arguments, in a network of its own. Returns there."""
    if INSIDE not in os.environ:
        os.environ[INSIDE] = "1"
        unshare = ["unshare", "--map-root-user", "--net"]
        os.execvp(unshare[0], [*unshare, sys.executable, "-B", sys.argv[0], *arguments])
    interfaces = [name for _, name in socket.if_nameindex()]
    routes = Path("/proc/net/route").read_text().splitlines()[1:]
    assert not routes, f"this network is not isolated: it has {interfaces}"
    for name in list(os.environ):
        if name.startswith(FOREIGN) or name.lower().endswith("_proxy"):
            del os.environ[name]
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    # A counter that does not count would prove nothing. The address is reserved for examples.
    for attempt in (
        lambda: socket.create_connection(("192.0.2.1", 9)),
        lambda: socket.getaddrinfo("host.invalid", 9),
    ):
        before = attempts()
        with contextlib.suppress(OSError):
            attempt()
        assert attempts() > before, "this kernel does not count attempts"


def attempts() -> int:
    """Connections and packets without a route, and questions to a name server on loopback."""
    lines = [line.split() for line in Path("/proc/net/snmp").read_text().splitlines()]
    counts = {
        names[0].rstrip(":") + name: value
        for names, values in zip(lines[::2], lines[1::2], strict=True)
        for name, value in zip(names, values, strict=True)
    }
    with contextlib.suppress(FileNotFoundError):
        words = Path("/proc/net/snmp6").read_text().split()
        counts.update(zip(words[::2], words[1::2], strict=True))
    names = ("IpOutNoRoutes", "UdpNoPorts", "Ip6OutNoRoutes", "Udp6NoPorts")
    return sum(int(counts.get(name, 0)) for name in names)


class Cluster:
    """The program, in a folder with a cluster.toml and an empty cache."""

    def __init__(self, program: str, folder: Path, settings: str) -> None:
        self.program, self.folder = os.path.abspath(program), folder
        self.variables = os.environ | {"XDG_CACHE_HOME": str(folder / ".cache")}
        folder.mkdir(exist_ok=True)
        (folder / "cluster.toml").write_text(settings)

    def ask(self, *words: str, succeeds: bool = True) -> str:
        """Runs a command, and returns all that it has printed."""
        ended = subprocess.run(
            [self.program, *words],
            cwd=self.folder,
            env=self.variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        assert (ended.returncode == 0) == succeeds, f"{words}: {ended.stdout}"
        return ended.stdout

    @contextlib.contextmanager
    def up(self) -> Iterator[None]:
        words = [self.program, "--json", "up", "--config=cluster.toml", "--slots=4", "--port=0"]
        with subprocess.Popen(
            words, cwd=self.folder, env=self.variables, stdout=subprocess.PIPE
        ) as process:
            try:
                events = (json.loads(line).get("event") for line in process.stdout or ())
                assert "up" in events, "the cluster has not started"
                yield
            finally:
                process.terminate()
                process.communicate()


def digits(cluster: Cluster) -> str:
    cluster.ask("submit", "digits/job.toml", "--follow", "--set", "stop.max_epochs=1")
    cluster.ask("deploy", "digits")
    return cluster.ask("predict", "digits", "--input", "digits/sample.json")


def churn(cluster: Cluster) -> str:
    cluster.ask("pipeline", "run", "churn/pipeline.toml", "-p", "trials=2", "-p", "least_auc=0.9")
    return cluster.ask("predict", "churn", "--input", "churn/customer.csv")


def fill(program: str, folder: Path) -> str:
    """Makes the folder of packages."""
    cluster = Cluster(program, folder, "")
    cluster.variables = os.environ | {"COHORT_OFFLINE": "0"}
    cluster.ask("example", "churn")
    cluster.ask("packages", "packages", "--only=monitor", "--requirements=churn/requirements.txt")
    return str(folder / "packages")


def main() -> None:
    examples = {"digits": digits, "churn": churn}
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("cluster")
    parser.add_argument("--packages", type=os.path.abspath)
    parser.add_argument("--only", choices=examples)
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as scratch:
        if options.only != "digits" and not options.packages:
            packages = fill(options.cluster, Path(scratch))
            again = [sys.executable, "-B", *sys.argv, "--packages", packages]
            sys.exit(subprocess.run(again, check=False).returncode)
    isolate(sys.argv[1:])
    settings = "[cluster]\noffline = true\n"
    if options.packages:
        settings += f"[worker]\npackages = {json.dumps(options.packages)}\n"
    before = attempts()
    with tempfile.TemporaryDirectory() as scratch:
        cluster = Cluster(options.cluster, Path(scratch), settings)
        with cluster.up():
            for name in [options.only] if options.only else examples:
                start = time.monotonic()
                cluster.ask("example", name)
                answer = " ".join(examples[name](cluster).split())[:60]
                print(f"{name}: {answer} ({time.monotonic() - start:.0f} s)", flush=True)
    tried = attempts() - before
    print(f"attempts to reach another address: {tried}")
    sys.exit(1 if tried else 0)


if __name__ == "__main__":
    main()
