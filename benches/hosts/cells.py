"""The columns of the matrix. Each runs one workload, checks its result, and says what it saw."""

import json
from collections.abc import Callable
from typing import Any

from hosts.rows import NAMESPACE_LIMIT, GuestCluster, Row

MEMORY_LIMIT_MIB = 64
NOT_FOUND_EXIT_CODE = 3

IMAGE_COMMAND = (
    *("run", "--name=image", "--image=./image", "--", "sh", "-c"),
    "echo changed >>/etc/origin && cat /etc/origin && test ! -e /etc/debian_version",
)

# The SHA-256 of an undisturbed job's weights, by number of steps. All rows must agree on it.
reference_digests: dict[int, str] = {}


def submit_args(name: str, steps: int, ranks: int) -> list[str]:
    settings = [f"name={name}", f"stop.max_steps={steps}", f"resources.ranks={ranks}"]
    return ["submit", "job.toml", "--follow", *(f"--set={setting}" for setting in settings)]


def kill_a_rank(cluster: GuestCluster) -> None:
    """Kills the oldest rank, unless the job has just finished. A newer process may be its broker."""
    cluster.guest.try_run("kill -KILL $(pgrep --oldest --full '^[^ ]+ rank( |$)')")


def train_with_kill(cluster: GuestCluster, steps: int) -> Any:
    """Trains on two ranks, and kills one at the first report of progress. Returns the summary."""
    has_killed = False
    event = {}
    with cluster.stream(*submit_args(f"killed-{steps}", steps, ranks=2)) as process:
        for line in process.stdout or ():
            event = json.loads(line)
            if event.get("event") == "step" and not has_killed:
                kill_a_rank(cluster)
                has_killed = True

    assert process.returncode == 0, event
    return event


def job(cluster: GuestCluster, _: Row) -> str:
    # A fast host finishes a short job before the kill arrives.
    for steps in (20, 200, 2000, 20000):
        killed = train_with_kill(cluster, steps)
        if killed["restarts"] > 0:
            break
    assert killed["restarts"] > 0, f"no rank was killed: {killed}"

    if steps not in reference_digests:
        reference = cluster.run_json(*submit_args("reference", steps, ranks=1))
        reference_digests[steps] = reference["sha256"]
    assert killed["sha256"] == reference_digests[steps], (killed, reference_digests)

    cluster.trained_model = f"killed-{steps}:1"
    return f"{steps} steps with a killed rank give the weights of an undisturbed run"


def packages(cluster: GuestCluster, _: Row) -> str:
    output = cluster.run("run", "--requirements=requirements.txt", "--", "python", "packages.py")
    assert output.split()[-2:] == ["from-the-wheel", "cohort.client"], output
    return "the script imports a wheel and cohort"


def image(cluster: GuestCluster, _: Row) -> str:
    output = cluster.run(*IMAGE_COMMAND)
    assert output.split()[-2:] == ["from-the-image", "changed"], output
    return "the program reads and changes a file of its image"


def opt_ml(cluster: GuestCluster, row: Row) -> str:
    script = 'cp "$SM_INPUT_CONFIG_DIR/resourceconfig.json" "$SM_MODEL_DIR"; echo "$SM_MODEL_DIR"'
    output = cluster.run("run", "--name=opt-ml", "--sagemaker", "--", "sh", "-ec", script)

    # Without mounts, the variables name another folder.
    model_dir = output.split()[-1]
    assert (model_dir == "/opt/ml/model") == row.can_mount, output

    cluster.run("export", "opt-ml", "--format=files", "--output=opt-ml-model")
    assert "algo-1" in cluster.shell("test ! -e /opt/ml/model; cat opt-ml-model/*.json")
    return f"a file in {model_dir} becomes the model"


def tuning(cluster: GuestCluster, row: Row) -> str:
    search = ["--param=x=3,1,2", "--strategy=grid", "--parallel=2"]
    objective = ["--minimize=loss", r"--metric=loss=loss: (\S+)"]
    result = cluster.run_json("tune", *search, *objective, "--", "sh", "-e", "trial.sh", "{x}")

    values = {int(trial["parameters"]["x"]): trial.get("value") for trial in result["trials"]}
    assert values == {1: 1, 2: 2, 3: 3}, result

    cluster.run("download", result["best"]["run"], "--output=best-trial")
    assert cluster.shell("find best-trial -name value.txt -exec cat {} +") == "1\n"
    if row.shares_folder:
        assert cluster.shell("cat result.txt") == "1\n"
    return "three trials write one file name without seeing each other"


def endpoint(cluster: GuestCluster, _: Row) -> str:
    if not cluster.trained_model:
        cluster.run(*submit_args("served", steps=5, ranks=1))
        cluster.trained_model = "served:1"

    # Given a model instead of an endpoint, the CLI computes the prediction itself.
    expected = cluster.run_json("predict", cluster.trained_model, "--input=sample.json")

    cluster.run("deploy", cluster.trained_model, "--name=digits")
    response = cluster.run_json("predict", "digits", "--input=sample.json")
    cluster.run("stop", "digits")

    assert response["probabilities"] == expected["probabilities"], (response, expected)
    return "the endpoint returns the same probabilities as the model in the CLI"


def limits(cluster: GuestCluster, _: Row) -> str:
    run = ["run", "--cpus=1", f"--memory={MEMORY_LIMIT_MIB}MiB", "--"]
    script = "cd /sys/fs/cgroup$(cut -d: -f3 /proc/self/cgroup) && cat cpu.max memory.max"
    quota, period, memory = cluster.run(*run, "sh", "-c", script).split()[-3:]
    assert (quota, memory) == (period, str(MEMORY_LIMIT_MIB << 20)), (quota, period, memory)

    # `tail` buffers a line, and /dev/zero never ends one.
    result = cluster.try_run(*run, "tail", "/dev/zero")
    assert result.returncode != 0 and "memory" in result.stderr, result.stderr
    assert "alive" in cluster.run("run", "--", "echo", "alive")
    return "the kernel has both limits, and a job that exceeds its memory ends alone"


def doctor(cluster: GuestCluster, row: Row) -> str:
    findings = cluster.run_json("doctor", check=False)["findings"]
    problems = [finding for finding in findings if finding["state"] in ("warning", "failed")]
    remedies = [problem for problem in problems if NAMESPACE_LIMIT in str(problem.get("advice"))]
    failures = [problem for problem in problems if problem["state"] == "failed"]

    assert all(failure in remedies for failure in failures), failures
    assert row.can_mount or remedies, problems
    return remedies[0]["advice"] if remedies else "no check fails"


def refused_image(cluster: GuestCluster) -> str:
    """Checks that an image is refused with the remedy, and never becomes a job."""
    result = cluster.try_run(*IMAGE_COMMAND, timeout=300)
    assert result.returncode != 0 and NAMESPACE_LIMIT in result.stderr, result.stderr

    record = cluster.try_run("get", "command", "image")
    assert record.returncode == NOT_FOUND_EXIT_CODE, f"{record.stdout}{record.stderr}"
    return " ".join(result.stderr.split())


CELLS: dict[str, Callable[[GuestCluster, Row], str]] = {
    "job": job,
    "packages": packages,
    "image": image,
    "opt-ml": opt_ml,
    "tuning": tuning,
    "endpoint": endpoint,
    "limits": limits,
    "doctor": doctor,
}
