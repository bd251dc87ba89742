"""The end-to-end cases of cohort-burn. Usage, in an empty folder: cases.py CASE CLUSTER EXAMPLES

The program under test is training/burn/examples/burn_faults.rs, whose header explains its files.
"""

import json
import math
import os
import shutil
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.insert(0, str(HERE.parents[2] / "benches"))

from harness.cluster import Cluster, wait_until

CASE, CLUSTER, EXAMPLES = sys.argv[1:]
PROGRAM = f"{EXAMPLES}/burn_faults"
ROOT = Path.cwd()
LONG_LEASE_FILE = HERE.parent / "common/long_lease.toml"
LONG_LEASE = f"--config={LONG_LEASE_FILE}"


def new_folder(name):
    (ROOT / name).mkdir()
    return ROOT / name


def new_cluster(name="cluster", *flags):
    return Cluster(CLUSTER, new_folder(f"{name}-code"), f"--dir={ROOT / name}", *flags)


def read_result(folder, rank=0):
    return json.loads((folder / f"result-{rank}").read_text())


def train_alone(folder, **options):
    variables = {name: str(value) for name, value in options.items()}
    return subprocess.check_output([PROGRAM, folder], env=os.environ | variables, text=True)


def saved_model(cluster, name):
    destination = ROOT / f"{name}-model"
    cluster.run("export", name, "--format=files", "-o", str(destination))
    (path,) = destination.rglob("model.bpk")
    return path.read_bytes()


class Training:
    def __init__(self, cluster, name, flags, faults=(), prelude="", **options):
        self.cluster = cluster
        self.name = name
        self.folder = new_folder(name)
        self.options = options
        for fault in faults:
            (self.folder / fault).touch()

        command = [PROGRAM, str(self.folder)]
        if prelude:
            command = ["sh", "-c", f'{prelude}; exec "$0" "$1"', *command]
        variables = [f"--env={option}={value}" for option, value in options.items()]
        cluster.run("run", "--detach", f"--name={name}", *flags.split(), *variables, "--", *command)

    def status(self):
        return self.cluster.run_json("get", "command", self.name)["status"]

    def steps(self):
        """Returns (step, rank, world size, PID) for each step that a rank has applied."""
        path = self.folder / "steps"
        lines = path.read_text().split("\n")[:-1] if path.exists() else []
        return [tuple(map(int, line.split())) for line in lines]

    def wait_for_steps(self, world_size):
        start = len(self.steps())

        def has_trained():
            assert self.status()["phase"] != "failed", self.wait_for_log()
            return (
                len({step for step, _, size, _ in self.steps()[start:] if size == world_size}) > 11
            )

        wait_until(f"steps on {world_size} ranks", has_trained)

    def wait_for_log(self):
        return self.cluster.run("logs", self.name, "-f", check=False)

    def stop(self):
        self.cluster.run("stop", self.name)
        status = self.cluster.wait_for_phase("command", self.name, "stopped")
        assert status["checkpoint"]["step"] == max(self.steps())[0], status
        assert not status.get("model"), status

    def end(self):
        (self.folder / "end").touch()

    def expect_failure(self, *texts):
        log = self.wait_for_log()
        assert self.status()["phase"] == "failed", log
        assert any(all(text in line for text in texts) for line in log.splitlines()), log

    def expect_result_of_one_rank(self, world_size):
        """Compares weights, running states, user state and best model bit for bit. Returns the log."""
        log = self.wait_for_log()
        assert self.status()["phase"] == "succeeded", log
        assert "different weights" not in log, log

        reference = new_folder(f"{self.name}-reference")
        overrides = {"STEPS": read_result(self.folder)["steps"], "PAUSE_MS": 0}
        train_alone(reference, **(self.options | overrides))
        for rank in range(world_size):
            assert read_result(self.folder, rank) == read_result(reference), log
        assert saved_model(self.cluster, self.name) == (reference / "model.bpk").read_bytes()
        return log


def kills():
    faults = ["kill-loss-7-1", "kill-validation-10-0", "kill-state-23-2", "kill-epoch-30-0"]
    cluster = new_cluster()
    with cluster.up("--slots=4", LONG_LEASE):
        training = Training(cluster, "t", "--ranks=3 --spares=1", faults, STEPS=40)
        log = training.expect_result_of_one_rank(3)
        assert not list(training.folder.glob("kill-*")), log
        assert "from the checkpoint" not in log, log

        steps = training.steps()
        assert len({(step, rank) for step, rank, _, _ in steps}) == len(steps), steps
        assert len({pid for *_, pid in steps}) == 3 + len(faults), steps
        metrics = cluster.run("metrics", "t")
        assert "train:loss" in metrics and "validation:loss" in metrics, metrics


def elastic():
    notice = ROOT / "notice"
    config = ROOT / "notices.toml"
    notices = f'[worker.notices]\nsources = ["file"]\nfile = "{notice}"\n'
    config.write_text(LONG_LEASE_FILE.read_text() + notices)

    with new_cluster("cluster", f"--config={config}") as cluster:
        cluster.start_local("--slots=1", "--workers=4")
        training = Training(cluster, "t", "--ranks=1..4", MICROBATCHES=3, PAUSE_MS=20)
        training.wait_for_steps(4)
        cluster.run("drain", "w1")
        training.wait_for_steps(3)
        cluster.run("undrain", "w1")
        training.wait_for_steps(4)

        training.stop()
        cluster.run("resume", "t")
        training.wait_for_steps(4)

        # All workers get the notice, so only a checkpoint can save the latest steps.
        notice.touch()
        wait_until(
            "the ranks' exits",
            lambda: not any(Path(f"/proc/{pid}").exists() for *_, pid in training.steps()),
        )
        cluster.close()
        notice.unlink()
        cluster.start_local("--slots=2")
        training.wait_for_steps(2)

        training.end()
        log = training.expect_result_of_one_rank(2)
        assert "only 3 of 4 ranks have work" in log, log
        numbers = [step for step, rank, _, _ in training.steps() if rank == 0]
        assert numbers == list(range(1, len(numbers) + 1)), log


def lost_cluster():
    config_file = ROOT / "cluster.toml"
    config_file.write_text(LONG_LEASE_FILE.read_text() + config_file.read_text())
    config = f"--config={config_file}"
    first = new_cluster("first", config)
    with first.up("--slots=2"):
        training = Training(first, "t", "--ranks=2", PAUSE_MS=20)
        training.wait_for_steps(2)
        training.stop()
    shutil.rmtree(ROOT / "first")
    step = max(training.steps())[0]

    training.cluster = second = new_cluster("second", config)
    with second.up("--slots=3"):
        second.run("resume", "t", "--ranks=3")
        training.wait_for_steps(3)
        training.end()
        log = training.expect_result_of_one_rank(3)
        assert f"continuing from the checkpoint of step {step}\n" in log, log


def example():
    program = f"{EXAMPLES}/burn_example"
    subprocess.check_call([program])

    cluster = new_cluster()
    with cluster.up("--slots=3", LONG_LEASE):
        cluster.run("run", "--name=curve", "--ranks=3", "--", program)
        assert saved_model(cluster, "curve") == (ROOT / "model/model.bpk").read_bytes()

        cluster.run("deploy", "curve")
        sample = HERE.parents[2] / "examples/burn/sample.json"
        predictions = json.loads(cluster.run("predict", "curve", f"--input={sample}"))
        for x, y in zip(json.loads(sample.read_text()), predictions, strict=True):
            assert abs(y - math.sin(x) - 0.9) < 0.15, predictions

        (ROOT / "bad.json").write_text('{"x": 1}')
        refusal = cluster.try_run("predict", "curve", f"--input={ROOT / 'bad.json'}")
        assert refusal.returncode and "expected a sequence" in refusal.stderr, refusal


def bad_input():
    other_binary = shutil.copy(PROGRAM, ROOT / "other")
    with open(other_binary, "ab") as file:
        file.write(b"\0")

    cluster = new_cluster()
    with cluster.up("--slots=2", LONG_LEASE):

        def start(name, **arguments):
            return Training(cluster, name, "--ranks=2", STEPS=20, **arguments)

        training = start("binary", prelude=f'[ $RANK = 0 ] || exec {other_binary} "$1"')
        training.expect_failure("the ranks differ: the binary's hash is")
        training = start("module", prelude="export WIDTH=$((8 + RANK))")
        training.expect_failure("`frozen_clone.bias` is F32 [9] on rank 1 and F32 [8] on rank 0")
        training = start("state", faults=["deviate-state-3-1"])
        training.expect_failure("differs between ranks 0 and 1 after step 3")
        training = start("calls", faults=["deviate-epoch-5-1"])
        training.expect_failure("validating", "make the same calls on every rank")
        training = start("loss", faults=["fail-loss-4-1"])
        training.expect_failure("step 4 failed: a sample is unreadable")

        prelude = '[ ! -e "$1/wider" ] || export WIDTH=9'
        training = Training(cluster, "checkpoint", "--ranks=2", prelude=prelude, PAUSE_MS=20)
        training.wait_for_steps(2)
        training.stop()
        (training.folder / "wider").touch()
        cluster.run("resume", "checkpoint")
        training.expect_failure("different module", "F32 [8] in the checkpoint and F32 [9] in")


def format_1():
    """Resumes a checkpoint of step 12 from the first release. Never regenerate that file."""
    resumed = new_folder("resumed")
    shutil.copy(HERE / "format-1.checkpoint", resumed / "checkpoint")
    assert "checkpoint of step 12" in train_alone(resumed, STEPS=20)

    reference = new_folder("reference")
    train_alone(reference, STEPS=20)
    # The checkpoint may come from a CPU that rounds differently.
    for name, expected in read_result(reference)["state"].items():
        assert math.isclose(read_result(resumed)["state"][name], expected, rel_tol=1e-4), name


globals()[CASE]()
