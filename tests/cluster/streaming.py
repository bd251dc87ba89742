"""The scenarios of streaming.rs. Usage: streaming.py CLUSTER FOLDER SCENARIO"""

import contextlib
import hashlib
import json
import math
import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import boto3

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).parents[2] / "benches"))
from harness.cluster import Cluster, wait_until
from harness.generated_s3 import GeneratedObject, GeneratedS3

MIB = 1 << 20
LONG_LEASE = (Path(__file__).parent / "common/long_lease.toml").read_text()
JOB = """
name = "gpt"
algorithm = "transformer"
channels.train = { uri = "s3://generated/corpus" }
batch = { global = 16, lanes = 4 }
checkpoint.every_steps = 10
stop.max_steps = 60
[hyperparameters]
layers = 2
width = 16
heads = 2
sequence_length = 16
validation_fraction = 0.0
"""

folder = Path(sys.argv[2])
cluster = Cluster(sys.argv[1], folder, "--dir", str(folder / "c"))
server = GeneratedS3()
server.objects |= {
    "big/a": GeneratedObject(5 * MIB + 1),
    "big/b/empty": GeneratedObject(0),
    "big/b/ü x": GeneratedObject(7),
    "big/huge": GeneratedObject(1 << 40),
}
BIG = ["--data", "in=s3://generated/big"]
PIPE = ["--sagemaker", "--pipe", "in"]
STREAM = ["--stream", "in"]


def start_cluster(workers=1, settings="", **popen_options):
    (folder / "cluster.toml").write_text(LONG_LEASE + server.cluster_settings() + settings)
    (folder / "job.toml").write_text(JOB)
    cluster.start_local(
        "--config", "cluster.toml", f"--workers={workers}", "--slots=2", **popen_options
    )


def run_script(options, script):
    return cluster.try_run("run", *options, "--", "sh", "-ec", script)


def script_words(options, script):
    result = run_script(options, script)
    assert result.returncode == 0, result
    return result.stdout.split()


def md5(key, start=0):
    content = b"".join(server.content(key, start, server.objects[key].size))
    return hashlib.md5(content).hexdigest()


def status(name):
    return cluster.run_json("job", name)["status"]


def wait_for_end(name):
    wait_until(f"the end of {name}", lambda: status(name)["phase"] in ("succeeded", "failed"))
    return status(name)


def logs(name):
    return cluster.run("logs", name, stderr=subprocess.STDOUT)


def start_paused_script(name, options, script):
    """Starts a script that continues after `resume_script`."""
    os.mkfifo(folder / name)
    script = f"echo paused; cat {folder / name}; {script}"
    cluster.run("run", "--detach", "--name", name, *options, "--", "sh", "-ec", script)
    wait_until("the script", lambda: "paused" in logs(name))


def resume_script(name):
    (folder / name).write_text("")


def aws_client(service):
    os.environ.update(cluster.run_json("env"))
    return boto3.client(service)


def run_training_job(name, instances, script, channels):
    """Runs a job through SageMaker's API, and returns its log. `channels` maps names to settings."""
    source = {
        "S3DataType": "S3Prefix",
        "S3Uri": "s3://generated/parts/",
        "S3DataDistributionType": "ShardedByS3Key",
    }
    aws_client("s3").create_bucket(Bucket="output")
    aws_client("sagemaker").create_training_job(
        TrainingJobName=name,
        RoleArn="arn:aws:iam::000000000000:role/cohort",
        AlgorithmSpecification={
            "TrainingImage": "x/sagemaker-scikit-learn:1.2-1-cpu-py3",
            "TrainingInputMode": "File",
            "ContainerEntrypoint": ["sh", "-ec", f"cd /opt/ml/input/data; {script}"],
        },
        InputDataConfig=[
            {"ChannelName": channel, "DataSource": {"S3DataSource": source}, **settings}
            for channel, settings in channels.items()
        ],
        OutputDataConfig={"S3OutputPath": "s3://output/"},
        ResourceConfig={
            "InstanceType": "ml.m5.large",
            "InstanceCount": instances,
            "VolumeSizeInGB": 1,
        },
    )
    assert wait_for_end(name)["phase"] == "succeeded", logs(name)
    return logs(name)


def mount():
    start_cluster(settings="[worker]\nstream_cache_size = '64MiB'")
    script = """cd $CLUSTER_DATA_IN; find . -type f | sort; md5sum < a; tail -c 3000000 huge | md5sum
        echo new > b/empty; rm huge; ls; cat b/empty"""
    expected = f"""./a ./b/empty ./b/ü x ./huge {md5("big/a")} -
        {md5("big/huge", (1 << 40) - 3_000_000)} - a b new""".split()
    assert script_words(BIG + STREAM, script) == expected
    fetched_bytes = server.sent_bytes
    assert fetched_bytes < 16 * MIB

    # The next run does not see those changes, and reads from the host's cache.
    assert script_words([*BIG, *STREAM, "--sagemaker"], script) == expected
    assert server.sent_bytes < 2 * fetched_bytes

    single_file = ["--data", "in=s3://generated/big/huge", *STREAM, "--sagemaker"]
    assert script_words(single_file, "head -c 200M $CLUSTER_DATA_IN | wc -c") == [str(200 * MIB)]
    cached_bytes = sum(it.stat().st_size for it in folder.glob("c/*/scratch/blocks/objects/*"))
    assert 0 < cached_bytes <= 64 * MIB


def pipes():
    start_cluster()
    script = f"for n in 0 1; do head -c {5 * MIB + 1} $SM_INPUT_DIR/data/in_$n | md5sum; done"
    assert script_words(BIG + PIPE + STREAM, script) == [md5("big/a"), "-"] * 2

    # A partial epoch must never look complete.
    start_paused_script("changed", BIG + PIPE + STREAM, "wc -c $SM_INPUT_DIR/data/in_0")
    server.objects["big/huge"].version += 1
    resume_script("changed")
    result = wait_for_end("changed")
    assert result["phase"] == "failed", result
    assert re.search("`big/huge` .* changed", result["reason"]), result


def mount_faults():
    log = folder / "up.log"
    with log.open("w") as stderr:
        start_cluster(stderr=stderr, env=os.environ | {"COHORT_LOG": "info"})
    start_paused_script("outage", BIG + STREAM, "md5sum $CLUSTER_DATA_IN/a")
    server.freeze_at_bytes = 0
    resume_script("outage")
    wait_until("the outage", lambda: "waiting for the store" in status("outage")["reason"])
    server.freeze_at_bytes = math.inf
    assert wait_for_end("outage")["phase"] == "succeeded"
    assert md5("big/a") in logs("outage")

    # A symlink into the mount is saved even if its rank has exited before the other one.
    os.mkfifo(folder / "link")
    script = f"""if [ $RANK = 0 ]; then ln -s $CLUSTER_DATA_IN/a $CLUSTER_MODEL_DIR
        else cat {folder}/link; fi"""
    script_words([*BIG, *STREAM, "--detach", "--ranks=2", "--name=link"], script)
    wait_until("the end of rank 0", lambda: re.search(r"task ended.*link/g1/r0", log.read_text()))
    resume_script("link")
    assert wait_for_end("link")["phase"] == "succeeded"
    wait_until("the end of the channel servers", lambda: not worker_children())
    cluster.run("export", "link", "--format=files", "--output=model")
    assert hashlib.md5((folder / "model/a").read_bytes()).hexdigest() == md5("big/a")

    # A program must not continue without its channel server.
    start_paused_script("orphan", BIG + STREAM, "md5sum $CLUSTER_DATA_IN/a")
    for pid in worker_children():
        if b"channel-server" in Path(f"/proc/{pid}/cmdline").read_bytes():
            os.kill(pid, signal.SIGKILL)
    wait_until("the restart", lambda: logs("orphan").count("paused") == 2)
    resume_script("orphan")
    assert wait_for_end("orphan")["phase"] == "succeeded"

    start_paused_script("deleted", BIG + STREAM, "head $CLUSTER_DATA_IN/huge")
    del server.objects["big/huge"]
    resume_script("deleted")
    assert wait_for_end("deleted")["phase"] == "failed"
    assert len(re.findall("`big/huge` .* changed", logs("deleted"))) == 1, logs("deleted")


def without_fuse():
    subprocess.run(["mount", "--bind", "/dev/null", "/dev/fuse"], check=True)
    pipes()

    server.objects["big/huge"] = GeneratedObject(65 * MIB)
    for options in (STREAM, PIPE):
        result = run_script(BIG + options, "md5sum $CLUSTER_DATA_IN/a")
        assert md5("big/a") in result.stdout, result
        assert "downloading it, because FUSE is unavailable" in result.stderr, result


def roles_and_encryption():
    (folder / "key").write_text("0123456789abcdef" * 4)
    (folder / "key").chmod(0o600)
    start_cluster(settings=f"[store.encryption]\nkey_file = '{folder / 'key'}'")
    content = os.urandom(MIB + 1) * 65
    s3 = aws_client("s3")
    s3.create_bucket(Bucket="own")
    s3.put_object(Bucket="own", Key="data/a", Body=content)

    cluster.run("user", "add", "--administrator", "ada")
    cluster.run("project", "set", "default", "--bucket", "own", "--bucket", "generated")
    cluster.run("roles", "on", "--strict")
    encrypted = ["--data", "in=s3://own/data"]
    expected = [hashlib.md5(content).hexdigest(), "-"]
    script = "test $(id -u) != 0; cd $CLUSTER_DATA_IN; md5sum < a; touch new; rm a"

    assert script_words(encrypted + STREAM, script) == expected
    assert script_words(encrypted + PIPE, "md5sum < $SM_INPUT_DIR/data/in_0") == expected
    scratch_files = [it for it in folder.glob("c/*/scratch/**/*") if it.is_file()]
    assert not scratch_files, "decrypted data have reached the disk"
    assert script_words([*BIG, *STREAM, "--sagemaker"], script) == [md5("big/a"), "-"]


def shards():
    start_cluster(workers=2)
    names = [f"part-{number}" for number in range(8)]
    for name in names:
        server.objects[f"parts/{name}"] = GeneratedObject(17 * MIB, f"\n{name}\n".encode())

    def shares(log, label):
        lines = sorted(re.findall(rf"{label} (algo-\d.*)", log))
        found = [line.split()[1:] for line in lines]
        assert sorted(name for share in found for name in share) == names, log
        return found

    log = run_training_job("files", 2, "echo files $SM_CURRENT_HOST $(ls in)", {"in": {}})
    assert shares(log, "files") == [names[0::2], names[1::2]]
    assert server.sent_bytes == 8 * 17 * MIB

    shuffled = {"ShuffleConfig": {"Seed": 7}}
    channels = {
        "fast": {"InputMode": "FastFile", **shuffled},
        "in": {"InputMode": "Pipe", **shuffled},
    }
    script = "echo fast $SM_CURRENT_HOST $(ls fast); "
    script += "for n in 0 1; do echo epoch$n $SM_CURRENT_HOST $(LC_ALL=C grep -a part- in_$n); done"
    log = run_training_job("shuffled", 2, script, channels)
    assert shares(log, "fast") == [sorted(share) for share in shares(log, "epoch0")]
    assert shares(log, "fast") != [sorted(share) for share in shares(log, "epoch1")]


def submit(name, *settings):
    overrides = [f"--set={setting}" for setting in (f"name={name}", *settings)]
    command = [*cluster.base_command, "--json", "submit", "job.toml", "--follow", *overrides]
    return subprocess.Popen(command, cwd=folder, env=cluster.env, stdout=subprocess.PIPE, text=True)


def wait_for_step(job, step):
    events = map(json.loads, job.stdout)
    assert any(it.get("event") == "step" and it["step"] >= step for it in events)


def weights(name, job):
    output, _ = job.communicate()
    assert job.returncode == 0, output[-3000:]
    return status(name)["model"]["sha256"]


def worker_children():
    tasks = Path(f"/proc/{cluster.processes['up'].pid}/task")
    pids = []
    for task in tasks.iterdir():
        # A thread can exit after it was listed.
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            pids += map(int, (task / "children").read_text().split())
    return pids


def wait_for_ranks(job, count):
    statuses = (it for it in map(json.loads, job.stdout) if it.get("event") == "status")
    sizes = (len(it["gang"]) for it in statuses if it["phase"] == "running")
    assert count in sizes, f"the job ended before it ran on {count} ranks"


def weights_after_resizes(*settings):
    """Trains on all four slots of a cluster, then on three ranks, then on four again."""
    job = submit("elastic", *settings, "resources.ranks={ min = 1, max = 4 }")
    wait_for_ranks(job, 4)
    wait_for_step(job, 1)

    killed, *survivors = worker_children()
    os.kill(killed, signal.SIGKILL)
    wait_for_ranks(job, 3)
    wait_for_ranks(job, 4)
    assert set(survivors) < set(worker_children())
    return weights("elastic", job)


def elastic_tokens():
    start_cluster(workers=2, settings="[worker]\nstream_cache_size = '0B'")
    for number, count in enumerate([40_001, 5, 60_000]):
        server.add_megatron_shard(f"corpus/{number}", count)
    steps = "stop.max_steps=400"
    expected = weights("alone", submit("alone", steps, "resources.ranks=1"))
    assert weights_after_resizes(steps) == expected


def tokens():
    start_cluster(workers=2, settings="[worker]\nstream_cache_size = '0B'")
    for number, count in enumerate([4001, 5, 6000]):
        server.add_megatron_shard(f"corpus/{number}", count)
    validation = "hyperparameters.validation_fraction=0.1"
    expected = weights("alone", submit("alone", validation, "resources.ranks=1"))
    assert "streamed from 3 files" in logs("alone")

    # The server freezes after about two thirds of the reads. A rank dies during that outage.
    server.freeze_at_bytes = server.sent_bytes + 24_000
    job = submit("killed", validation, "resources.ranks=4")
    wait_for_step(job, 1)
    wait_until("the outage", lambda: "the store" in status("killed")["reason"])
    killed, *survivors = worker_children()
    os.kill(killed, signal.SIGKILL)
    wait_until("a new rank", lambda: set(worker_children()) - {killed, *survivors})
    assert set(survivors) < set(worker_children())

    server.freeze_at_bytes = math.inf
    assert weights("killed", job) == expected


def huge_corpus():
    start_cluster(workers=2, settings="[worker]\nstream_cache_size = '0B'")
    for number in range(256):
        server.add_megatron_shard(f"corpus/{number:03}", (1 << 31) - 1)
    expected = weights("alone", submit("alone", "resources.ranks=1"))
    assert server.sent_bytes < 256 * MIB

    assert (
        weights("stages", submit("stages", "resources.ranks=4", "parallel.pipeline=2")) == expected
    )
    assert weights("zero", submit("zero", "resources.ranks=3", "parallel.zero=3")) == expected


def changed_shard():
    start_cluster(settings="[worker]\nstream_cache_size = '0B'")
    server.add_megatron_shard("corpus/only", 50_000)
    job = submit("changed", "stop.max_steps=1000000")
    wait_for_step(job, 1)

    server.objects["corpus/only.bin"].version += 1
    job.communicate()
    result = wait_for_end("changed")
    assert re.search("`corpus/only.bin` .* changed", result["reason"]), result
    assert "try again" not in result["reason"], result


if __name__ == "__main__":
    with cluster:
        globals()[sys.argv[3]]()
