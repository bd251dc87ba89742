#!/usr/bin/env python3
"""Runs and counts the commands in docs/guides/set-up.md, from empty hosts to a team member's first job.

The script then checks that `cluster doctor` finds injected faults, gives the coordinators a shared DNS name,
uploads with `aws`, and disconnects the leader while a job runs.

Usage: benches/compatibility/first_job.py CLUSTER

CLUSTER is the path to the `cluster` binary. Requires root, iproute2, sshd, `aws`, `faketime`, and the moto server
in COHORT_MOTO_SERVER.

Each host is a network namespace with its own hostname, home directory and sshd, and no route to the outside. A
short script mocks systemd, and moto mocks S3, so AWS_ENDPOINT_URL is added to the guide's first command.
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

GUIDE = pathlib.Path(__file__).parents[2] / "docs/guides/set-up.md"
MAX_COMMANDS = 12
# Three coordinators and two workers.
SERVERS = ["c1", "c2", "c3", "w1", "w2"]
HOSTS = [*SERVERS, "admin", "laptop", "s3"]
ADDRESSES = {host: f"10.52.0.{number}" for number, host in enumerate(HOSTS, 1)}
SYSTEM_PATH = "/usr/sbin:/usr/bin:/sbin:/bin"
PROJECT_URI = "s3://example-store/cohort/files/projects/vision"
ADMIN_CLI = "export COHORT_CONFIG=$PWD/.cohort/ssh/cluster.toml; cluster"
CLUSTER_DNS_NAME = "ml.example.org"
MOCK_SYSTEMCTL = """#!/bin/bash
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
TRAIN_SCRIPT = """import os, socket
print("trained on", socket.gethostname(), "as user", os.getuid())
"""
# A job that reads a project file before and after the leader is lost.
READ_TWICE_SCRIPT = """s3() {
    curl -fsS --aws-sigv4 aws:amz:us-east-1:s3 -u "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" \\
        -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$AWS_ENDPOINT_URL/$1"
}
s3 "$1" || exit
until "$COHORT_PROGRAM" job after >/dev/null 2>&1; do sleep 1; done
s3 "$1"
"""


def run_command(*args: object) -> str:
    return subprocess.check_output([str(word) for word in args], text=True)


def wait(what: str, condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        if time.monotonic() > deadline:
            sys.exit(f"waited in vain for {what}")
        time.sleep(0.3)


class Network:
    """Simulated hosts, connected by a bridge in a namespace of its own."""

    def __init__(self, folder: pathlib.Path, stack: contextlib.ExitStack) -> None:
        self.folder = folder
        self.stack = stack
        self.sshd_pids: dict[str, int] = {}
        self.switch = self.namespace("switch")
        run_command("ip", "-n", self.switch, "link", "add", "name", "br0", "up", "type", "bridge")

        for name in ("host-key", "user-key"):
            run_command("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", folder / name)
        lines = [f"{address} {host}\n" for host, address in ADDRESSES.items()]
        lines += [f"{ADDRESSES[host]} {CLUSTER_DNS_NAME}\n" for host in SERVERS[:3]]
        (folder / "hosts").write_text("".join(["127.0.0.1 localhost\n", *lines]))
        (folder / "ssh_config").write_text(
            f"IdentityFile {folder}/user-key\nStrictHostKeyChecking no\nLogLevel ERROR\n"
        )

        # These folders go on PATH: `servers` in SSH sessions, and `computers` in scripts that are run directly.
        for name in ("servers", "computers"):
            (folder / name).mkdir()
        (folder / "servers/systemctl").write_text(MOCK_SYSTEMCTL)
        (folder / "servers/systemctl").chmod(0o755)

        pathlib.Path("/run/sshd").mkdir(exist_ok=True)
        for host in HOSTS:
            self.start(host)

    def namespace(self, host: str) -> str:
        name = f"cohort-{os.getpid()}-{host}"
        run_command("ip", "netns", "add", name)
        self.stack.callback(run_command, "ip", "netns", "delete", name)
        self.stack.callback(self.kill, name)
        return name

    def kill(self, namespace: str) -> None:
        """Kills the processes in one of this network's namespaces."""
        for pid in run_command("ip", "netns", "pids", namespace).split():
            with contextlib.suppress(ProcessLookupError):
                os.kill(int(pid), signal.SIGKILL)

    def home(self, host: str) -> pathlib.Path:
        return self.folder / host / "home"

    def start(self, host: str) -> None:
        name, folder, host_dir = self.namespace(host), self.folder, self.folder / host
        peer = ["peer", "name", "eth0", "netns", name]
        run_command(
            "ip", "-n", self.switch, "link", "add", "name", f"to-{host}", "type", "veth", *peer
        )
        run_command("ip", "-n", self.switch, "link", "set", f"to-{host}", "master", "br0", "up")
        run_command("ip", "-n", name, "address", "add", f"{ADDRESSES[host]}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            run_command("ip", "-n", name, "link", "set", device, "up")

        (host_dir / "units").mkdir(parents=True)
        (host_dir / "programs").mkdir()
        self.home(host).mkdir(mode=0o700)
        accounts = [f"{user}:*:0:0::{self.home(host)}:/bin/bash\n" for user in ("root", "ann")]
        (host_dir / "passwd").write_text(
            "".join([*accounts, "sshd:*:101:65534::/run/sshd:/bin/false\n"])
        )
        (host_dir / "sshd").write_text(
            f"HostKey {folder}/host-key\nAuthorizedKeysFile {folder}/user-key.pub\nStrictModes no\n"
            f"PidFile {host_dir}/pid\nUsePAM no\nSubsystem sftp internal-sftp\n"
            f"SetEnv PATH={folder}/servers:{SYSTEM_PATH} AWS_EC2_METADATA_DISABLED=true\n"
        )

        mounts = {
            "/etc/hosts": folder / "hosts",
            "/etc/ssh/ssh_config": folder / "ssh_config",
            "/etc/passwd": host_dir / "passwd",
            "/usr/local/bin": host_dir / "programs",
            "/etc/systemd/system": host_dir / "units",
        }
        script = [f"mount --bind {source} {target}" for target, source in mounts.items()]
        script += [
            f"hostname {host}",
            f"exec /usr/sbin/sshd -D -E {host_dir}/sshd.log -f {host_dir}/sshd",
        ]
        isolate_command = ["nsenter", f"--net=/run/netns/{name}", "unshare", "--mount", "--uts"]
        self.sshd_pids[host] = subprocess.Popen(
            [*isolate_command, "sh", "-ec", "\n".join(script)]
        ).pid
        wait(f"the sshd of {host}", (host_dir / "pid").exists)

    def shell(self, host: str, script: str) -> list[str]:
        """Returns the command that runs `script` in a host's home directory."""
        enter_command = ["nsenter", "-t", str(self.sshd_pids[host]), "--net", "--mount", "--uts"]
        env_vars = [f"HOME={self.home(host)}", f"PATH={self.folder}/computers:{SYSTEM_PATH}"]
        env_vars += ["AWS_EC2_METADATA_DISABLED=true", "LANG=C.UTF-8"]
        return [*enter_command, "env", "-i", *env_vars, "bash", "-c", f"set -e; cd\n{script}"]

    def run(self, host: str, script: str) -> str:
        result = subprocess.run(
            self.shell(host, script), stdout=subprocess.PIPE, text=True, timeout=900, check=False
        )
        print(result.stdout, end="", flush=True)
        if result.returncode:
            for log in sorted(self.folder.glob("*/home/*.log")):
                print(f"--- {log}\n{log.read_text()[-1500:]}", file=sys.stderr)
            sys.exit(f"on {host}, this has failed with exit code {result.returncode}:\n{script}")
        return result.stdout

    def ask(self, host: str, script: str) -> str:
        """Returns the script's stdout, or an empty string if it fails."""
        result = subprocess.run(
            self.shell(host, script), capture_output=True, text=True, check=False
        )
        return "" if result.returncode else result.stdout


def follow_guide(network: Network) -> None:
    text = GUIDE.read_text()
    admin_commands, member_commands = (
        block.splitlines() for block in re.findall(r"```sh\n(.*?)```", text, re.DOTALL)
    )
    count = len(admin_commands + member_commands)
    assert not any(re.search(r"[;|]|&&|\$\(", line) for line in admin_commands + member_commands), (
        "one in a line"
    )
    assert count <= MAX_COMMANDS, f"the guide has {count} commands"

    admin_commands[0] += " AWS_ENDPOINT_URL=http://s3:9000"
    code_dir = network.home("laptop") / "code"
    code_dir.mkdir()
    (code_dir / "train.py").write_text(TRAIN_SCRIPT)

    started_at = time.monotonic()
    network.run("admin", "\n".join(admin_commands))
    output = network.run("laptop", "\n".join(["cd code", *member_commands]))
    assert re.search(r"trained on [cw]\d as user [1-9]", output), "the job has no user of its own"
    print(f"== {count} commands, {time.monotonic() - started_at:.0f} s to the end of the first job")


def doctor_findings(network: Network, host: str, cluster: str = ADMIN_CLI) -> list[str]:
    """Returns one line per warning or failure from `cluster doctor`. Ignores the disk and Python checks, which
    reflect the real machine.
    """
    report = json.loads(network.ask(host, f"{cluster} --json doctor || true"))
    lines = [
        "{state} {check} {hosts}: {detail}".format(**finding)
        for finding in report["findings"]
        if finding["state"] in ("warning", "failed") and finding["check"] not in ("disk", "python")
    ]
    print(*lines, sep="\n", flush=True)
    return lines


def check_doctor(network: Network) -> None:
    network.run("admin", f"{ADMIN_CLI} doctor")
    assert not doctor_findings(network, "admin") and not doctor_findings(
        network, "laptop", "cluster"
    )
    (clock_warning,) = doctor_findings(network, "laptop", "faketime -f -1m cluster")
    assert clock_warning.startswith("warning clocks ['this host']") and "behind" in clock_warning

    # Inject three faults: a wrong store on w1, a wrong clock on w2, and a stray bucket.
    restart = f"{network.folder}/servers/systemctl --system restart cohort@worker"
    library = network.ask("w2", "faketime -f +0 printenv LD_PRELOAD").strip()
    skewed_clock_env = f"LD_PRELOAD='{library}' FAKETIME=+10m FAKETIME_DONT_FAKE_MONOTONIC=1"
    network.run("w1", f"sed -i.right s,store/cohort,store/other, cohort/host.toml; {restart}")
    network.run("w2", f"{skewed_clock_env} {restart}")
    network.run(
        "admin",
        f"""AWS_ACCESS_KEY_ID=KEY_ID AWS_SECRET_ACCESS_KEY=SECRET_KEY aws s3 mb s3://stray \\
            --endpoint-url http://s3:9000
        {ADMIN_CLI} roles off; cluster roles on --strict=false""",
    )

    wait("the workers", lambda: "workers" not in "".join(doctor_findings(network, "admin")))
    store, clock, buckets = doctor_findings(network, "admin")
    assert store.startswith("failed store ['worker w1']") and "another store" in store
    assert clock.startswith("failed clocks ['worker w2']") and "ahead of" in clock
    assert buckets.startswith("warning buckets") and "s3://stray" in buckets
    network.run("admin", f"{ADMIN_CLI} roles on --strict")
    print("== the doctor finds a worker with another store, two wrong clocks and an open bucket")


def check_shared_dns_name(network: Network) -> None:
    """Relaunches the cluster with a shared DNS name, which also repairs the two misconfigured workers."""
    launch = next(line for line in GUIDE.read_text().splitlines() if "launch ssh --apply" in line)
    network.run("admin", f"COHORT_NAMES={CLUSTER_DNS_NAME} {launch}")
    wait("a healthy cluster", lambda: not doctor_findings(network, "admin"))
    network.run(
        "laptop",
        f"""cluster --dir named login {CLUSTER_DNS_NAME}:7070 --ca ca.pem <ann.key
        cluster --dir named env >named.env; grep -x 'export AWS_ENDPOINT_URL=.*{CLUSTER_DNS_NAME}.*' named.env""",
    )
    print(f"== after a second launch, `cluster env` prints {CLUSTER_DNS_NAME}")


def check_leader_loss(network: Network) -> None:
    (network.home("laptop") / "code/reads.sh").write_text(READ_TWICE_SCRIPT)
    network.run(
        "laptop",
        f"""echo of-ann >small; head -c 20M /dev/urandom >large
        eval "$(cluster env)"
        aws s3 cp --quiet small {PROJECT_URI}/small; aws s3 cp --quiet large {PROJECT_URI}/large
        aws s3 cp {PROJECT_URI}/large - | cmp - large""",
    )
    print("== `aws` uploads over TLS, also in parts")

    leader = f"c{json.loads(network.ask('admin', f'{ADMIN_CLI} --json status'))['leader']}"
    # Keep the job off the host that is about to be disconnected.
    network.run("admin", f"{ADMIN_CLI} drain {leader}")
    object_path = f"{PROJECT_URI}/small".removeprefix("s3://")
    network.run(
        "laptop", f"cd code; cluster run --name reads --detach -- sh reads.sh {object_path}"
    )
    wait("the job", lambda: "of-ann" in network.ask("laptop", "cluster logs reads"))

    run_command("ip", "-n", network.switch, "link", "set", f"to-{leader}", "down")
    started_at = time.monotonic()
    wait("a new leader", lambda: network.ask("laptop", "cluster jobs && echo answered"))
    network.run(
        "laptop",
        f"""cd code; echo changed >new; cluster run --name after -- cat new
        cluster follow reads
        eval "$(cluster --dir ~/.config/cohort env)"; aws s3 cp {PROJECT_URI}/small -
        . ~/named.env; aws --cli-connect-timeout 3 s3 cp {PROJECT_URI}/small -""",
    )

    assert any(f"{leader}:7070" in line for line in doctor_findings(network, "admin"))
    assert network.ask("laptop", "cluster logs reads").count("of-ann") == 2
    seconds = time.monotonic() - started_at
    print(f"== without {leader}, the login, a running job and `cluster env` work ({seconds:.0f} s)")


def main() -> None:
    aws = shutil.which("aws")
    moto = os.environ.get("COHORT_MOTO_SERVER")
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
        check_doctor(network)
        check_shared_dns_name(network)
        check_leader_loss(network)


if __name__ == "__main__":
    main()
