"""The scenarios of snapshots.rs. Usage, in an empty folder: scenarios.py CLUSTER SCENARIO."""

import os
import signal
import subprocess
import sys
from pathlib import Path

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parents[2]

sys.dont_write_bytecode = True
sys.path.insert(0, str(REPOSITORY / "benches"))
from harness.cluster import Cluster, free_ports, wait_until

folder = Path.cwd()
cluster = Cluster(sys.argv[1], folder, "--config", str(folder / "coordinator.toml"))
[port] = free_ports(1)


def start_process(name, arguments, worker_settings=""):
    (folder / f"{name}.toml").write_text(f"""
        cluster = {{ id = "test", dir = "{folder}/{name}", token_file = "{folder}/tls/token" }}
        coordinator = {{ node = 1, members = [{{ node = 1, address = "127.0.0.1:{port}" }}] }}
        http.listen = "127.0.0.1:{free_ports(1)[0]}"
        store.uri = "file://{folder}/store"
        tls = {{ ca = "{folder}/tls/ca.pem", certificate = "{folder}/tls/host.pem", key = "{folder}/tls/host.key" }}
        [worker]
        notices = {{ sources = ["file"], file = "{folder}/notice-{name}", interval = "100ms" }}
        {worker_settings}
    """)
    cluster.spawn(name, [cluster.program, "--config", f"{name}.toml", *arguments], f"{name}.log")


def start_worker(name, settings=""):
    start_process(name, ["worker", "--slots=1", f"--name={name}"], settings)
    wait_until(name, lambda: f'"{name}"' in cluster.try_run("--json", "workers").stdout)


def start_training(layout, ranks="2", launcher=(), w2_settings=""):
    subprocess.run([cluster.program, "certs", "--output", "tls"], check=True, capture_output=True)
    start_process("coordinator", ["coordinator"])
    start_worker("w1")
    start_worker("w2", w2_settings)

    # The code has a folder of its own, so that the cluster's files are not uploaded with it.
    code = folder / "code"
    code.mkdir()
    (code / "train.py").write_text((HERE / "train.py").read_text())
    flags = ["--detach", "--name=job", f"--ranks={ranks}", "--env=OMP_NUM_THREADS=1"]
    program = [sys.executable, *launcher, "train.py", str(folder), layout]
    cluster.run("run", *flags, "--", *program, cwd=code)


def status():
    return cluster.run_json("job", "job")["status"]


def logs():
    return cluster.run("logs", "job", stderr=subprocess.STDOUT)


def recorded(name):
    path = folder / name
    return path.read_text().splitlines() if path.exists() else []


def wait_for(description, condition):
    def check():
        assert status()["phase"] != "failed", logs()
        return condition()

    wait_until(description, check)


def wait_for_start(count):
    """Waits until the script has started `count` times, and has then trained a few steps."""
    wait_for("the start", lambda: len(recorded("starts")) >= count)
    step_count = len(recorded("steps"))
    wait_for("some steps", lambda: len(recorded("steps")) >= step_count + 6)


def pause_at(*steps):
    for step in steps:
        (folder / f"pause-{step}").touch()


def fail_at(step, cause_failure):
    wait_for(f"step {step}", lambda: str(step) in recorded("steps"))
    start_count = len(recorded("starts"))
    cause_failure()
    wait_for("the restart", lambda: len(recorded("starts")) > start_count)
    (folder / f"pause-{step}").unlink()


def kill_rank():
    os.kill(int(recorded("pid-1")[0]), signal.SIGKILL)


def finish():
    (folder / "finish").touch()
    wait_for("the end", lambda: status()["phase"] == "succeeded")
    assert recorded("verified"), logs()


def give_notice():
    start_count = len(recorded("starts"))
    start_worker("w3")
    (folder / "notice-w1").touch()
    wait_for_start(start_count + 1)


def assert_every_step_ran_once():
    steps = [int(step) for step in recorded("steps")]
    assert steps == list(range(steps[0], steps[-1] + 1)), (steps, logs())


def fsdp_notice():
    start_training("fsdp")
    wait_for_start(1)
    give_notice()

    cluster.run("stop", "job")
    wait_for("the stop", lambda: status()["phase"] == "stopped")
    assert status()["checkpoint"]["step"] == int(recorded("steps")[-1])
    assert status()["reason"].endswith("checkpoint saved"), status()
    cluster.run("resume", "job")
    wait_for_start(3)

    finish()
    assert_every_step_ran_once()
    assert "Traceback" not in logs(), logs()
    assert "only in memory" not in logs(), logs()


def hsdp_notice():
    start_training("hsdp", launcher=["-m", "torch.distributed.run", "--nproc-per-node=2"])
    wait_for_start(1)
    give_notice()
    finish()
    assert_every_step_ran_once()


def tensor_parallel_notice():
    pause_at(10)
    start_training("tensor")
    fail_at(10, kill_rank)
    assert recorded("starts")[-1] == "8 memory 2", logs()

    wait_for_start(2)
    (folder / "steps").unlink()
    wait_for_start(2)
    give_notice()
    finish()
    assert_every_step_ran_once()


def killed_worker():
    pause_at(14, 15)
    start_training("fsdp", ranks="1..2")
    wait_for("the upload", lambda: status().get("checkpoint"))
    start_worker("w3")

    # Any read of the uploaded checkpoint would now fail.
    manifest = folder / "store" / status()["checkpoint"]["manifest_key"]
    assert manifest.exists()
    for file in manifest.parent.iterdir():
        file.write_text("damaged")

    fail_at(14, lambda: cluster.kill("w1"))
    # The second loss comes before any new save, and leaves a single rank.
    fail_at(15, lambda: cluster.kill("w2"))
    finish()
    assert recorded("starts") == ["0 None 2", "12 memory 2", "12 memory 1"], logs()
    assert "warning" not in logs(), logs()


def incomplete_snapshot():
    pause_at(10)
    start_training("fsdp", w2_settings='snapshot_memory = "512KiB"')
    wait_for("the upload", lambda: status().get("checkpoint"))
    fail_at(10, kill_rank)

    finish()
    assert recorded("starts") == ["0 None 2", "4 store 2"], logs()
    for text in ["is not kept in memory", "no copy on another host", "worker.snapshot_memory"]:
        assert text in logs(), logs()


def stop_during_restart():
    pause_at(10)
    start_training("fsdp")
    wait_for("the upload", lambda: status().get("checkpoint"))
    wait_for("step 10", lambda: "10" in recorded("steps"))

    pause_at("start")
    old_pid = recorded("pid-1")
    kill_rank()
    wait_for("the restart", lambda: recorded("pid-1") != old_pid)
    cluster.run("stop", "job")
    wait_for("the stop", lambda: status()["phase"] == "stopped")

    for pause in folder.glob("pause-*"):
        pause.unlink()
    cluster.run("resume", "job")
    finish()
    assert recorded("starts") == ["0 None 2", "4 store 2"], logs()
    assert "resuming from step 4, because the checkpoint of step 8" in logs(), logs()


def unusual_state():
    environment = os.environ | {"PYTHONPATH": str(REPOSITORY / "python")}
    subprocess.run([sys.executable, "-B", HERE / "unusual_state.py"], env=environment, check=True)


with cluster:
    globals()[sys.argv[2]]()
