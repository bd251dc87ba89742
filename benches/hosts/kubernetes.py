"""The matrix's row for Kubernetes: installs the Helm chart, and then disturbs its pods."""

import re
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from hosts.guest import Guest
from hosts.kubernetes_chart import WORKER_MEMORY_MIB, WORKER_SLOTS, Release
from hosts.kubernetes_cluster import GUEST_PACKAGES

DIGITS = Path(__file__).resolve().parents[2] / "examples/digits"
WORKER = "cohort-worker-0"

# At full speed, the timers of Kubernetes and of five Cohort processes would overload the emulator.
CLOCK_SLOWDOWN = 8

STEPS = 40
# A small model, because floating point is slow in emulation. Three ranks need both workers.
JOB_SETTINGS = [
    "channels.train.uri=s3://cohort/data/train.csv.gz",
    "channels.validation.uri=s3://cohort/data/validation.csv.gz",
    "hyperparameters.width=4",
    "hyperparameters.stages=1",
    "batch.global=6",
    "batch.lanes=3",
    "resources.ranks=3",
    "checkpoint.every_steps=5",
    f"evaluate.every_steps={STEPS}",
    f"stop.max_steps={STEPS}",
]

MEMORY_HOG = 'BEGIN { text = "x"; while (1) text = text text }'

# Keeps a CPU busy, and then prints its cgroup's limit and statistics.
CPU_HOG = """
timeout 1 sh -c 'while :; do :; done'
cd /sys/fs/cgroup$(cut -d: -f3- /proc/self/cgroup) && cat cpu.max cpu.stat
"""

# Prints again and again how many bytes it can read from any token or key in the Secret's volume.
SECRET_READER = """
while :; do
    bytes=$(find /etc/cohort/ -name token -o -name host.key | xargs -r cat | wc -c)
    echo "user $(id -u) read $bytes bytes"
    sleep 1
done
"""


def submit_training(release: Release, name: str) -> None:
    settings = [f"--set={setting}" for setting in [f"name={name}", *JOB_SETTINGS]]
    release.run("submit", str(DIGITS / "job.toml"), *settings)


def wait_until_training(release: Release, name: str, after_generation: int) -> Any:
    """Returns the job's status once it has a checkpoint, and runs in a later generation."""

    def is_training(status: Any) -> bool:
        assert status["phase"] != "succeeded", "the job ended before it could be disturbed"
        is_running = status["phase"] == "running" and status["generation"] > after_generation
        return bool(is_running and status.get("checkpoint"))

    return release.wait_for_job(name, is_training)


def wait_for_model(release: Release, name: str) -> Any:
    return release.wait_for_job(name, lambda status: status["phase"] == "succeeded")


def train(release: Release) -> str:
    for name in ["train.csv.gz", "validation.csv.gz"]:
        release.upload(DIGITS / name, f"data/{name}")
    submit_training(release, "undisturbed")

    status = wait_for_model(release, "undisturbed")
    workers = sorted({rank["worker"] for rank in status["timeline"]["last_gang"][1]})
    assert len(workers) == 2, workers
    return f"{STEPS} steps on {' and '.join(workers)}"


def delete_pods_while_training(release: Release) -> str:
    submit_training(release, "disturbed")
    before = wait_until_training(release, "disturbed", 0)
    release.delete_pod("cohort-worker-1")

    election = release.query("status")
    leader_pod = f"cohort-coordinator-{election['leader'] - 1}"
    resumed = wait_until_training(release, "disturbed", before["generation"])
    release.delete_pod(leader_pod)
    assert release.query("status")["term"] > election["term"], "no new leader was elected"

    digest = wait_for_model(release, "disturbed")["model"]["sha256"]
    expected = wait_for_model(release, "undisturbed")["model"]["sha256"]
    assert digest == expected, f"the model's SHA-256 is {digest}, but {expected} if undisturbed"
    return (
        f"deleted a worker after step {before['checkpoint']['step']}, "
        f"and the leader after step {resumed['checkpoint']['step']} of {STEPS}; "
        f"SHA-256 {digest[:12]} both times"
    )


def exceed_memory(release: Release, name: str) -> str:
    """Lets a job pass its own limit, and another the pod's, beside a job that must survive."""
    # The bystander takes all slots but one, so it shares a pod with the other jobs.
    pods = release.kubernetes.get("pods", "--selector=app=cohort-worker")["items"]
    bystander = f"bystander-{name}"
    ranks = WORKER_SLOTS * len(pods) - 1
    release.run("run", "--detach", f"--name={bystander}", f"--ranks={ranks}", "sleep", "100000")
    before = release.wait_for_job(bystander, lambda status: status["phase"] == "running")

    limited = release.try_run("run", "--memory=64MiB", "--", "awk", MEMORY_HOG)
    assert "out of memory" in limited.stdout + limited.stderr, limited
    unlimited = release.try_run("run", "--", "awk", MEMORY_HOG)
    assert "out of memory" in unlimited.stdout + unlimited.stderr, unlimited

    after = release.query("job", bystander)["status"]
    assert (after["phase"], after["generation"]) == ("running", before["generation"]), after
    for pod in release.kubernetes.get("pods", "--selector=app=cohort-worker")["items"]:
        [container] = pod["status"]["containerStatuses"]
        assert container["restartCount"] == 0 and "running" in container["state"], container

    release.run("stop", bystander)
    return (
        f"one job ended at its 64 MiB and one at the pod's {WORKER_MEMORY_MIB} MiB; a third ran on"
    )


def limit_cpu(release: Release) -> str:
    output = release.run("run", "--cpus=0.1", "--", "sh", "-c", CPU_HOG)
    throttled = re.search(r"nr_throttled (\d+)", output)
    assert "10000 100000" in output and throttled and int(throttled[1]) > 0, output
    return f"--cpus 0.1 throttled a busy loop in {throttled[1]} periods"


def check_privileged_limits(release: Release) -> str:
    # No two privileged workers get the same node.
    release.upgrade("workers=1", "privileged=true")
    return f"{exceed_memory(release, 'privileged')}; {limit_cpu(release)}"


def replace_secret(release: Release) -> str:
    def run_in_worker(*command: str) -> str:
        return release.kubernetes.run("exec", WORKER, "--", *command).strip()

    def read_reports() -> list[tuple[str, str]]:
        log = release.run("--project=team", "logs", "reader")
        return re.findall(r"user (\d+) read (\d+) bytes", log)

    mode = run_in_worker("stat", "-L", "-c", "%a", "/etc/cohort/token")
    assert mode == "440", mode

    release.run("user", "add", "ada", "--administrator")
    release.run("project", "add", "team")
    release.run("roles", "on", "--strict")
    release.run("--project=team", "run", "--detach", "--name=reader", "sh", "-c", SECRET_READER)
    release.kubernetes.wait_for("the reader", read_reports)

    # Any change of the Secret replaces all files. A change of the pod makes the kubelet look.
    old_folder = run_in_worker("readlink", "/etc/cohort/..data")
    release.kubernetes.run("patch", "secret/cohort", '--patch={"stringData": {"renewed": "1"}}')
    release.kubernetes.run("annotate", "pod", WORKER, "renewed=1")
    release.kubernetes.wait_for(
        "new files", lambda: run_in_worker("readlink", "/etc/cohort/..data") != old_folder
    )

    report_count = len(read_reports())
    release.kubernetes.wait_for("the reader", lambda: len(read_reports()) >= report_count + 2)
    reports = read_reports()
    assert all(user != "0" and byte_count == "0" for user, byte_count in reports), reports
    return "a confined job read 0 bytes before and after the kubelet replaced the files"


def run(program: Path, keep: bool, check: Callable[[str, Callable[[], str]], bool]) -> None:
    with (
        tempfile.TemporaryDirectory() as folder,
        Guest(
            "kubernetes", GUEST_PACKAGES, memory_mib=6144, keep=keep, clock_slowdown=CLOCK_SLOWDOWN
        ) as guest,
        Release(program, guest, Path(folder)) as release,
    ):
        if not check("Helm chart", release.install):
            return

        if check("two worker pods", partial(train, release)):
            check("deleted pods", partial(delete_pods_while_training, release))
        check("memory limits", partial(exceed_memory, release, "default"))
        check("CPU limit", partial(limit_cpu, release))
        check("privileged limits", partial(check_privileged_limits, release))
        check("replaced Secret", partial(replace_secret, release))
