#!/usr/bin/env python3
"""Runs the commands of docs/guides/set-up.md, from empty hosts to a member's first job, and counts them. Then it asks
`cluster doctor` about planted faults, gives the coordinators one name, uploads with `aws`, and cuts the leader off while a job runs.

Usage: benches/first_job.py CLUSTER
CLUSTER is the path of the binary `cluster`. Needs root, iproute2, sshd, `aws`, `faketime`, and moto's server in COHORT_MOTO_SERVER.

Each host is a network namespace with its own name, home folder and sshd. None has a way out of their network. A short script
stands in for systemd, and moto for S3, so the first command also gets AWS_ENDPOINT_URL.
"""

import contextlib
import json
import os
import pathlib
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable

GUIDE = pathlib.Path(__file__).parents[1] / "docs/guides/set-up.md"
COMMANDS_MAX = 12
SERVERS = ["c1", "c2", "c3", "w1", "w2"]
HOSTS = [*SERVERS, "admin", "laptop", "s3"]
ADDRESSES = {host: f"10.52.0.{number}" for number, host in enumerate(HOSTS, 1)}
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
FILES = "s3://example-store/cohort/files/projects/vision"
ADMIN = "export COHORT_CONFIG=$PWD/.cohort/ssh/cluster.toml; cluster"
NAME = "ml.example.org"
SYSTEMCTL = """#!/bin/bash
[ "$2" = restart ] || exit 0
cd ~/cohort
for service in "${@:3}"; do
    if [ -e ~/$service.pid ]; then
        kill "$(<~/$service.pid)"
        while grep -qs '^State:.[^Z]' "/proc/$(<~/$service.pid)/status"; do sleep 0.1; done
    fi
    line=$(sed -n 's/^ExecStart=//p' /etc/systemd/system/cohort@.service)
    line=${line//%h/$HOME}
    setsid ${line//%i/${service#cohort@}} </dev/null &>>"$HOME/$service.log" &
    echo $! >~/$service.pid
done
"""
TRAIN = """import os, socket
print("trained on", socket.gethostname(), "as user", os.getuid())
"""
# Reads a file of its project before and after the loss of the leader.
READS = """s3() {
    curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \\
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$AWS_ENDPOINT_URL/$1"
}
s3 "$1" || exit
until "$COHORT_PROGRAM" job after >/dev/null 2>&1; do sleep 1; done
s3 "$1"
"""


def call(*words: object) -> str:
    return subprocess.check_output([str(word) for word in words], text=True)


def wait(what: str, condition: Callable[[], object]) -> None:
    end = time.monotonic() + 120
    while not condition():
        if time.monotonic() > end:
            sys.exit(f"waited in vain for {what}")
        time.sleep(0.3)


class Network:
    """The hosts, on a bridge in a further namespace."""

    def __init__(self, folder: pathlib.Path, stack: contextlib.ExitStack) -> None:
        self.folder, self.stack = folder, stack
        self.daemons: dict[str, int] = {}
        self.switch = self.namespace("switch")
        call("ip", "-n", self.switch, "link", "add", "name", "br0", "up", "type", "bridge")
        for name in ("host-key", "user-key"):
            call("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / name)
        lines = [f"{address} {host}\n" for host, address in ADDRESSES.items()]
        lines += [f"{ADDRESSES[host]} {NAME}\n" for host in SERVERS[:3]]
        (folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
        (folder / "ssh_config").write_text(
            f"IdentityFile {folder}/user-key\nStrictHostKeyChecking no\nLogLevel ERROR\n"
        )
        for name in ("servers", "computers"):
            (folder / name).mkdir()
        (folder / "servers/systemctl").write_text(SYSTEMCTL)
        (folder / "servers/systemctl").chmod(0o755)
        pathlib.Path("/run/sshd").mkdir(exist_ok=True)
        for host in HOSTS:
            self.start(host)

    def namespace(self, host: str) -> str:
        name = f"cohort-{os.getpid()}-{host}"
        call("ip", "netns", "add", name)
        self.stack.callback(call, "ip", "netns", "delete", name)
        self.stack.callback(self.kill, name)
        return name

    def kill(self, namespace: str) -> None:
        """Ends the processes that were started in one of these namespaces."""
        for pid in call("ip", "netns", "pids", namespace).split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)

    def home(self, host: str) -> pathlib.Path:
        return self.folder / host / "home"

    def start(self, host: str) -> None:
        name, folder, own = self.namespace(host), self.folder, self.folder / host
        peer = ["peer", "name", "eth0", "netns", name]
        call("ip", "-n", self.switch, "link", "add", "name", f"to-{host}", "type", "veth", *peer)
        call("ip", "-n", self.switch, "link", "set", f"to-{host}", "master", "br0", "up")
        call("ip", "-n", name, "address", "add", f"{ADDRESSES[host]}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            call("ip", "-n", name, "link", "set", device, "up")
        (own / "units").mkdir(parents=True)
        self.home(host).mkdir(mode=0o700)
        accounts = [f"{user}:*:0:0::{self.home(host)}:/bin/bash\n" for user in ("root", "ann")]
        (own / "passwd").write_text(
            "".join([*accounts, "sshd:*:101:65534::/run/sshd:/bin/false\n"])
        )
        (own / "sshd").write_text(
            f"HostKey {folder}/host-key\nAuthorizedKeysFile {folder}/user-key.pub\nStrictModes no\n"
            f"PidFile {own}/pid\nUsePAM no\nSubsystem sftp internal-sftp\n"
            f"SetEnv PATH={folder}/servers:{SYSTEM_PATH} AWS_EC2_METADATA_DISABLED=true\n"
        )
        mounts = {
            "/etc/hosts": folder / "hosts",
            "/etc/ssh/ssh_config": folder / "ssh_config",
            "/etc/passwd": own / "passwd",
            "/etc/systemd/system": own / "units",
        }
        script = [f"mount --bind {source} {target}" for target, source in mounts.items()]
        script += [f"hostname {host}", f"exec /usr/sbin/sshd -D -E {own}/sshd.log -f {own}/sshd"]
        apart = ["nsenter", f"--net=/run/netns/{name}", "unshare", "--mount", "--uts"]
        self.daemons[host] = subprocess.Popen([*apart, "sh", "-ec", "\n".join(script)]).pid
        wait(f"the sshd of {host}", (own / "pid").exists)

    def shell(self, host: str, script: str) -> list[str]:
        """The command line that runs a script in the home folder of a host."""
        enter = ["nsenter", "-t", str(self.daemons[host]), "--net", "--mount", "--uts"]
        variables = [f"HOME={self.home(host)}", f"PATH={self.folder}/computers:{SYSTEM_PATH}"]
        variables += ["AWS_EC2_METADATA_DISABLED=true", "LANG=C.UTF-8"]
        return [*enter, "env", "-i", *variables, "bash", "-c", f"set -e; cd\n{script}"]

    def run(self, host: str, script: str) -> str:
        ended = subprocess.run(
            self.shell(host, script), stdout=subprocess.PIPE, text=True, timeout=900, check=False
        )
        print(ended.stdout, end="", flush=True)
        if ended.returncode:
            for log in sorted(self.folder.glob("*/home/*.log")):
                print(f"--- {log}\n{log.read_text()[-1500:]}", file=sys.stderr)
            sys.exit(f"on {host}, this has failed with exit code {ended.returncode}:\n{script}")
        return ended.stdout

    def ask(self, host: str, script: str) -> str:
        """What a script prints; nothing if it fails."""
        ended = subprocess.run(
            self.shell(host, script), capture_output=True, text=True, check=False
        )
        return "" if ended.returncode else ended.stdout


def follow_guide(network: Network) -> None:
    text = GUIDE.read_text()
    admin, member = (
        block.splitlines() for block in re.findall(r"```sh\n(.*?)```", text, re.DOTALL)
    )
    count = len(admin + member)
    assert not any(re.search(r"[;|]|&&|\$\(", line) for line in admin + member), "one in a line"
    assert count <= COMMANDS_MAX, f"the guide has {count} commands"
    admin[0] += " AWS_ENDPOINT_URL=http://s3:9000"
    code = network.home("laptop") / "code"
    code.mkdir()
    (code / "train.py").write_text(TRAIN)
    begun = time.monotonic()
    network.run("admin", "\n".join(admin))
    told = network.run("laptop", "\n".join(["cd code", *member]))
    assert re.search(r"trained on [cw]\d as user [1-9]", told), "the job has no user of its own"
    print(f"== {count} commands, {time.monotonic() - begun:.0f} s to the end of the first job")


def findings(network: Network, host: str, cluster: str = ADMIN) -> list[str]:
    """The warnings and failures of the doctor, each as one line. Disks and Pythons are those of this machine."""
    report = json.loads(network.ask(host, f"{cluster} --json doctor || true"))
    lines = [
        "{state} {check} {hosts}: {detail}".format(**one)
        for one in report["findings"]
        if one["state"] in ("warning", "failed") and one["check"] not in ("disk", "python")
    ]
    print(*lines, sep="\n", flush=True)
    return lines


def ask_doctor(network: Network) -> None:
    network.run("admin", f"{ADMIN} doctor")
    assert not findings(network, "admin") and not findings(network, "laptop", "cluster")
    (found,) = findings(network, "laptop", "faketime -f -1m cluster")
    assert found.startswith("warning clocks ['this host']") and "behind" in found

    restart = f"{network.folder}/servers/systemctl --system restart cohort@worker"
    library = network.ask("w2", "faketime -f +0 printenv LD_PRELOAD").strip()
    late = f"LD_PRELOAD='{library}' FAKETIME=+10m FAKETIME_DONT_FAKE_MONOTONIC=1"
    network.run("w1", f"sed -i.right s,store/cohort,store/other, cohort/host.toml; {restart}")
    network.run("w2", f"{late} {restart}")
    network.run(
        "admin",
        f"""AWS_ACCESS_KEY_ID=KEY_ID AWS_SECRET_ACCESS_KEY=SECRET_KEY aws s3 mb s3://stray \\
            --endpoint-url http://s3:9000
        {ADMIN} roles off; cluster roles on""",
    )
    wait("the workers", lambda: "workers" not in "".join(findings(network, "admin")))
    store, clock, buckets = findings(network, "admin")
    assert store.startswith("failed store ['worker w1']") and "another store" in store
    assert clock.startswith("failed clocks ['worker w2']") and "ahead of" in clock
    assert buckets.startswith("warning buckets") and "s3://stray" in buckets
    network.run("admin", f"{ADMIN} roles on --strict")
    print("== the doctor finds a worker with another store, two wrong clocks and an open bucket")


def give_one_name(network: Network) -> None:
    """This also mends the two workers."""
    launch = next(line for line in GUIDE.read_text().splitlines() if "launch ssh --apply" in line)
    network.run("admin", f"COHORT_NAMES={NAME} {launch}")
    wait("a healthy cluster", lambda: not findings(network, "admin"))
    network.run(
        "laptop",
        f"""cluster --dir named login {NAME}:7070 --ca ca.pem <ann.key
        cluster --dir named env >named.env; grep -x 'export AWS_ENDPOINT_URL=.*{NAME}.*' named.env""",
    )
    print(f"== after a second launch, `cluster env` prints {NAME}")


def lose_leader(network: Network) -> None:
    (network.home("laptop") / "code/reads.sh").write_text(READS)
    network.run(
        "laptop",
        f"""echo of-ann >small; head -c 20M /dev/urandom >large
        eval "$(cluster env)"
        aws s3 cp --quiet small {FILES}/small; aws s3 cp --quiet large {FILES}/large
        aws s3 cp {FILES}/large - | cmp - large""",
    )
    print("== `aws` uploads over TLS, also in parts")
    leader = f"c{json.loads(network.ask('admin', f'{ADMIN} --json status'))['leader']}"
    # The job must not be lost with that host.
    network.run("admin", f"{ADMIN} drain {leader}")
    small = f"{FILES}/small".removeprefix("s3://")
    network.run("laptop", f"cd code; cluster run --name reads --detach -- sh reads.sh {small}")
    wait("the job", lambda: "of-ann" in network.ask("laptop", "cluster logs reads"))
    call("ip", "-n", network.switch, "link", "set", f"to-{leader}", "down")
    begun = time.monotonic()
    wait("a new leader", lambda: network.ask("laptop", "cluster jobs && echo answered"))
    network.run(
        "laptop",
        f"""cd code; echo changed >new; cluster run --name after -- cat new
        cluster follow reads
        eval "$(cluster --dir ~/.config/cohort env)"; aws s3 cp {FILES}/small -
        . ~/named.env; aws --cli-connect-timeout 3 s3 cp {FILES}/small -""",
    )
    assert any(f"{leader}:7070" in line for line in findings(network, "admin"))
    assert network.ask("laptop", "cluster logs reads").count("of-ann") == 2
    seconds = time.monotonic() - begun
    print(f"== without {leader}, the login, a running job and `cluster env` work ({seconds:.0f} s)")


def main() -> None:
    aws, moto = shutil.which("aws"), os.environ.get("COHORT_MOTO_SERVER")
    if len(sys.argv) != 2 or os.geteuid() or not (aws and moto and shutil.which("faketime")):
        sys.exit(__doc__)
    with contextlib.ExitStack() as stack:
        folder = pathlib.Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="cohort-")))
        folder.chmod(0o755)
        network = Network(folder, stack)
        (folder / "computers/cluster").symlink_to(pathlib.Path(sys.argv[1]).resolve())
        (folder / "computers/aws").symlink_to(aws)
        subprocess.Popen(network.shell("s3", f"exec {moto} -H s3 -p 9000 &>/dev/null"))
        wait("S3", lambda: network.ask("admin", "exec 3</dev/tcp/s3/9000; echo open"))
        follow_guide(network)
        ask_doctor(network)
        give_one_name(network)
        lose_leader(network)


if __name__ == "__main__":
    main()
