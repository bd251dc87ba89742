"""The scenarios of sharded_saves.rs. Usage: sharded_saves.py CLUSTER FOLDER SCENARIO"""

import hashlib
import io
import json
import logging
import os
import re
import signal
import struct
import sys
import tarfile
import threading
import time

import boto3
from moto.server import create_backend_app
from werkzeug.serving import make_server

sys.dont_write_bytecode = True
from streaming import (
    JOB,
    LONG_LEASE,
    GeneratedObject,
    aws_client,
    cluster,
    folder,
    logs,
    server,
    start_cluster,
    status,
    submit,
    wait_for_end,
    wait_for_step,
    wait_until,
    weights,
    worker_children,
)

TEXT = b"the hen is here\n" * 200
SHORT_JOB = ["stop.max_steps=2", "resources.ranks=3"]
SMALL_SHARDS = "output.shard_size=1KB"


class BucketStore:
    """Starts a cluster whose store is on an S3 server. Calls `before_put` with each written path."""

    def __init__(self, settings=""):
        self.before_put = lambda _: None
        self.moto = create_backend_app("s3")
        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        http_server = make_server("127.0.0.1", 0, self.handle, threaded=True)
        threading.Thread(target=http_server.serve_forever, daemon=True).start()

        url = f"http://127.0.0.1:{http_server.port}"
        self.s3 = boto3.client(
            "s3", "us-east-1", endpoint_url=url, aws_access_key_id="a", aws_secret_access_key="a"
        )
        self.s3.create_bucket(Bucket="store")
        self.s3.create_bucket(Bucket="generated")
        self.s3.put_object(Bucket="generated", Key="corpus/a.txt", Body=TEXT)

        s3_settings = server.cluster_settings().replace(server.url, url)
        (folder / "cluster.toml").write_text(
            f"{LONG_LEASE}[store]\nuri = 's3://store'\n{s3_settings}{settings}"
        )
        (folder / "job.toml").write_text(JOB)
        cluster.start_local("--config=cluster.toml", "--workers=2", "--slots=2")

    def handle(self, environ, start_response):
        if environ["REQUEST_METHOD"] == "PUT":
            self.before_put(environ["PATH_INFO"])
        return self.moto(environ, start_response)

    def keys(self, prefix):
        listing = self.s3.list_objects_v2(Bucket="store", Prefix=prefix)
        return [entry["Key"] for entry in listing.get("Contents", [])]

    def hold_writes(self, path_part):
        """Returns an event that a matching write sets, and one that lets such writes continue."""
        held = threading.Event()
        released = threading.Event()

        def hold(path):
            if path_part in path:
                held.set()
                released.wait()

        self.before_put = hold
        return held, released


def killed_writer():
    key_file = folder / "key"
    key_file.write_text("01" * 32 + "\n")
    key_file.chmod(0o600)
    store = BucketStore(f"[store.encryption]\nkey_file = '{key_file}'")
    expected = weights("calm", submit("calm", *SHORT_JOB, SMALL_SHARDS))

    held, released = store.hold_writes("killed/model/g1/model-00005")
    job = submit("killed", *SHORT_JOB, SMALL_SHARDS)
    wait_until("the fifth shard", held.is_set)
    assert store.keys("jobs/killed/model/g1/model-00002")
    assert not store.keys("jobs/killed/model/g1/model.json")

    os.kill(max(worker_children()), signal.SIGKILL)
    released.set()
    assert weights("killed", job) == expected
    wait_until("garbage collection", lambda: not store.keys("jobs/killed/model/g1/"))

    shard_key = store.keys("jobs/killed/model/")[0]
    assert b"data_offsets" not in store.s3.get_object(Bucket="store", Key=shard_key)["Body"].read()

    # An export verifies every shard, which now has the previous key.
    key_file.write_text(key_file.read_text() + "23" * 32 + "\n")
    cluster.run("renew-key")
    cluster.run("export", "killed", "--format=safetensors", "--output=exported")

    cluster.run("backup", "backup")
    copied_shards = list(folder.glob("backup/**/killed/model/*/model-*"))
    assert len(copied_shards) == len(store.keys(status("killed")["model"]["key"] + "/model-"))

    cluster.run("delete", "killed:1", "--kind=model")
    wait_until("the deletion", lambda: not store.keys("jobs/killed/model/"))


def stopped_save():
    store = BucketStore("[worker]\nstop_timeout = '10s'")

    def delay_rank_one(path):
        shard_number = re.search(r"/model-(\d+)-of-", path)
        if shard_number and int(shard_number[1]) % 3 == 2:
            time.sleep(2)

    # The other two ranks have nothing to upload for longer than the timeout.
    store.before_put = delay_rank_one
    job = submit("slow", *SHORT_JOB, SMALL_SHARDS)
    wait_until("the first shard", lambda: store.keys("jobs/slow/model/"))
    cluster.run("stop", "slow")
    job.communicate()
    assert status("slow")["model"]["key"] == "jobs/slow/model/g1", logs("slow")


def stopped_checkpoint():
    store = BucketStore("[worker]\nstop_timeout = '10s'")
    store.before_put = lambda path: time.sleep(15 if "/rank-00001-" in path else 0)

    job = submit("slow", "resources.ranks=3", "stop.max_steps=1000000", "checkpoint.every_steps=0")
    wait_for_step(job, 1)
    cluster.run("stop", "slow")
    job.communicate()
    assert status("slow")["checkpoint"], logs("slow")


def stopped_manifest():
    store = BucketStore("[worker]\nstop_timeout = '5s'")
    held, released = store.hold_writes("/manifest.json")

    job = submit("slow", "resources.ranks=3", "stop.max_steps=1000000", "checkpoint.every_steps=0")
    wait_for_step(job, 1)
    ranks = set(worker_children())
    stop = cluster.spawn("stop", [*cluster.base_command, "stop", "slow"], "stop.log")
    wait_until("the manifest", held.is_set)
    time.sleep(8)
    killed_ranks = ranks - set(worker_children())
    released.set()

    job.communicate()
    stop.wait()
    assert status("slow")["checkpoint"], logs("slow")
    assert not killed_ranks


def deleted_base():
    store = BucketStore()
    weights("base", submit("base", *SHORT_JOB, SMALL_SHARDS))
    base_files = store.keys("jobs/base/model/")

    held, released = store.hold_writes("tuned/checkpoints/")
    job = submit("tuned", *SHORT_JOB, "model.from=base", "hyperparameters.lora_rank=2")
    wait_until("the last checkpoint", held.is_set)
    try:
        cluster.run("delete", "base:1", "--kind=model")
        assert cluster.run_json("get", "model", "base:1")["desired"] == "deleted"
        assert store.keys("jobs/base/model/") == base_files
    finally:
        released.set()

    weights("tuned", job)
    wait_until("the deletion", lambda: not store.keys("jobs/base/model/"))


def strict_roles():
    start_cluster(workers=2)
    server.objects["corpus/a.txt"] = GeneratedObject.from_bytes(TEXT)
    expected = weights("open", submit("open", *SHORT_JOB, SMALL_SHARDS))

    cluster.run("user", "add", "--administrator", "ada")
    cluster.run("project", "set", "default", "--bucket", "generated")
    cluster.run("roles", "on", "--strict")
    weights("strict", submit("strict", *SHORT_JOB))
    metrics = status("strict")["model"]["metrics"]
    cluster.run("resume", "strict", f"--set={SMALL_SHARDS}", "--follow")
    assert status("strict")["model"]["sha256"] == expected
    assert status("strict")["model_version"] == 2
    assert status("strict")["model"]["metrics"].keys() == metrics.keys()


def published_archive():
    start_cluster()
    s3 = aws_client("s3")
    s3.create_bucket(Bucket="own")
    bitmap_header = b"BM" + struct.pack("<IIIIiiHH24x", 102, 0, 54, 40, 4, 4, 1, 24)
    for number in range(8):
        bitmap = bitmap_header + bytes([30 * number] * 48)
        s3.put_object(Bucket="own", Key=f"train/{number}.bmp", Body=bitmap)
    labels = "".join(f"{number}\t{number % 2}\t{number}.bmp\n" for number in range(8))
    s3.put_object(Bucket="own", Key="train_lst/a.lst", Body=labels)

    def channel(name):
        source = {"S3DataType": "S3Prefix", "S3Uri": f"s3://own/{name}/"}
        return {"ChannelName": name, "DataSource": {"S3DataSource": source}}

    def wait_until_published():
        assert wait_for_end("images")["phase"] == "succeeded", logs("images")
        waiter = sagemaker.get_waiter("training_job_completed_or_stopped")
        waiter.wait(TrainingJobName="images", WaiterConfig={"Delay": 1})

    sagemaker = aws_client("sagemaker")
    sagemaker.create_training_job(
        TrainingJobName="images",
        RoleArn="arn:aws:iam::000000000000:role/cohort",
        AlgorithmSpecification={
            "TrainingImage": "x/image-classification:1",
            "TrainingInputMode": "File",
        },
        HyperParameters={
            "num_classes": "2",
            "epochs": "1",
            "mini_batch_size": "4",
            "num_layers": "8",
            "image_shape": "3,8,8",
        },
        InputDataConfig=[channel("train"), channel("train_lst")],
        OutputDataConfig={"S3OutputPath": "s3://own/"},
        ResourceConfig={"InstanceType": "ml.m5.large", "InstanceCount": 1, "VolumeSizeInGB": 1},
    )
    wait_until_published()

    # SageMaker's API has no setting for shards.
    cluster.run("resume", "images", "--set=output.shard_size=64KiB", "--follow")
    wait_until_published()

    packed = s3.get_object(Bucket="own", Key="images/output/model.tar.gz")["Body"].read()
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        files = {entry.name: archive.extractfile(entry).read() for entry in archive}
    del files["model.json"]
    shards = json.loads(files.pop("model.safetensors.index.json"))["metadata"]["shards"]
    assert len(shards) > 1
    digests = {name: hashlib.sha256(content).hexdigest() for name, content in files.items()}
    assert digests == {name: shard["sha256"] for name, shard in shards.items()}


def refusal():
    start_cluster()
    (folder / "rows.csv").write_text("a,b\n" + "".join(f"{n},{n * n % 7}\n" for n in range(40)))
    (folder / "job.toml").write_text(
        "name = 'groups'\nalgorithm = 'kmeans'\nchannels.train.uri = 'rows.csv'\n"
        "hyperparameters.k = 2\n"
    )
    weights("groups", submit("groups"))

    for command in (["submit", "job.toml"], ["resume", "groups"]):
        result = cluster.try_run(*command, "--set=output.dtype=bf16")
        assert result.returncode == 2, result
        assert "does not use [output]" in result.stderr, result

        result = cluster.try_run(*command, "--set=output.shard_size=5B")
        assert "is 5B, expected at least 1KB" in result.stderr, result

    result = cluster.try_run("resume", "groups", "--set=resources.ranks=16")
    assert "ranks, or submit a new job" in result.stderr, result


with cluster:
    globals()[sys.argv[3]]()
