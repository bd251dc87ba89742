#!/usr/bin/env python3
"""Tests every feature that accepts a bucket URI against a storage server from `stores.py`.

Usage: benches/compatibility/store_features.py CLUSTER SERVER... [--store KIND] [--only CHECK...]

KIND selects the cluster's own store: `bucket` (on the same server), `encrypted` (likewise, with an encryption key)
or `folder`. The checks `flow`, `features` and `monitors` install packages.
"""

import argparse
import json
import os
import secrets
import sys
import time
from collections.abc import Callable
from pathlib import Path

import boto3

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from harness import object_stores
from harness.cluster import Cluster
from harness.object_stores import StoreHarness

CLUSTER_NAME = "first"
TRAINING_CSV = "x,z,y\n" + "".join(f"{i % 50},{i % 7},{2 * (i % 50) + i % 7}\n" for i in range(300))
REQUESTS_CSV = "x,z\n" + "".join(f"{i % 50},{i % 7}\n" for i in range(300))
# The cluster maps this image to its built-in algorithm, without contacting a registry.
IMAGE = "382416733822.dkr.ecr.us-east-1.amazonaws.com/linear-learner:1"
PIPELINE_TOML = """
name = "{name}"
outputs = "{outputs}"
[steps.first.run]
command = "sh -c 'cp -r $CLUSTER_DATA_IN/. $CLUSTER_OUTPUT_DIR'"
data.in = "{data}"
[steps.second.run]
command = "sh -c 'cat $CLUSTER_DATA_IN/* > $CLUSTER_OUTPUT_DIR/all'"
data.in = "{{steps.first.output}}"
"""
JOB_TOML = """
name = "line"
algorithm = "linear-learner"
channels.train.uri = "{uri}"
hyperparameters = {{ label = "y", predictor_type = "regressor" }}
"""


class BucketCluster(Cluster):
    """A running cluster with a trained linear model named `line`, whose training data is in the bucket."""

    def __init__(self, harness: StoreHarness) -> None:
        super().__init__(harness.program, harness.folder, "--dir", CLUSTER_NAME)
        self.env = harness.env
        self.storage = harness
        self.uri = harness.uri
        self.rows = harness.uri("data/rows.csv")
        self.requests = harness.uri("requests/all.csv")
        harness.put("data/rows.csv", TRAINING_CSV.encode())
        harness.put("requests/all.csv", REQUESTS_CSV.encode())
        self.run_json("submit", self.file("line.toml", JOB_TOML.format(uri=self.rows)), "--follow")

    def file(self, name: str, text: str) -> str:
        (path := self.folder / name).parent.mkdir(exist_ok=True)
        path.write_text(text)
        return name

    def shell(self, script: str, *options: str) -> str:
        """Runs a shell script on the worker and returns what it wrote to `$OUT`."""
        output_file = self.folder / "out"
        name = f"run-{secrets.token_hex(4)}"
        options += ("--name", name, "--env", f"OUT={output_file}")
        self.run("run", *options, "--", "sh", "-c", script)
        return output_file.read_text()

    def read(self, uri: str, pattern: str = "*") -> str:
        script = f'find -L "$CLUSTER_DATA_IN" -type f -name "{pattern}" | sort | xargs cat > "$OUT"'
        return self.shell(script, "--data", f"in={uri}")


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, "it has not happened in two minutes"
        time.sleep(0.5)


def environment(cluster: BucketCluster) -> None:
    """Checks that the cluster's credentials, which are in the worker's environment, do not reach user programs."""
    task_environment = cluster.shell('env > "$OUT"', "--data", f"in={cluster.rows}")
    credentials = cluster.storage.secrets.values()
    assert "CLUSTER_DATA_IN=" in task_environment and not any(
        it in task_environment for it in credentials
    )


def pipeline(cluster: BucketCluster) -> None:
    cluster.storage.put("parts/a", b"a")
    text = PIPELINE_TOML.format(
        name="copy", outputs=cluster.uri("runs"), data=cluster.uri("parts/")
    )
    file = cluster.file("copy/pipeline.toml", text)

    first_output, repeat_output = (cluster.run("pipeline", "run", file) for _ in range(2))
    assert "cached" not in first_output and "2 cached" in repeat_output, (
        first_output,
        repeat_output,
    )

    cluster.storage.put("parts/a", b"b")
    assert "cached" not in cluster.run("pipeline", "run", file)
    assert cluster.read(cluster.uri("runs/"), "all") == "ab"


def flow(cluster: BucketCluster) -> None:
    text = f'source.uri = "{cluster.rows}"\n[[steps]]\ntype = "select"\ncolumns = ["z"]\n'
    cluster.run("flow", "run", cluster.file("z.toml", text), "--output", cluster.uri("tables"))
    assert cluster.read(cluster.uri("tables/"), "*.csv").split()[:4] == ["z", "0", "1", "2"]


def features(cluster: BucketCluster) -> None:
    cluster.storage.put("f/users.csv", b"id,at,age\na,2026-01-01,30\na,2026-02-01,31\n")
    cluster.storage.put("f/orders.csv", b"id,day\na,2026-01-15\n")
    location_flags = ["--from", cluster.uri("f/users.csv"), "--offline", cluster.uri("offline")]
    cluster.run("features", "create", "users", "--id", "id", "--time", "at", *location_flags)
    assert "31" in cluster.run("features", "get", "users", "a")

    location_flags = [cluster.uri("f/orders.csv"), "--output", cluster.uri("f/joined.csv")]
    cluster.run("features", "join", *location_flags, "--features", "users", "--time", "day")
    assert cluster.read(cluster.uri("f/joined.csv")).split()[1] == "a,2026-01-15,30"
    assert cluster.shell(
        'find -L "$CLUSTER_DATA_IN" -name "*.parquet" > "$OUT"',
        *["--data", f"in={cluster.uri('offline/')}"],
    )


def asynchronous(cluster: BucketCluster) -> None:
    cluster.run_json(
        "deploy", "line", "--name=late", "--async", "--async-output", cluster.uri("late")
    )
    request = cluster.file("request.csv", REQUESTS_CSV)
    cluster.run("predict", "late", "--async", "--input", request, "-o", "answer")
    response = (cluster.folder / "answer").read_text()
    assert response and cluster.read(cluster.uri("late/")) == response
    cluster.run("stop", "late", "--kind=endpoint")


def trigger(cluster: BucketCluster) -> None:
    uri_log = cluster.folder / "seen"
    options = ["--objects", cluster.uri("in/"), "--every=1s", "--settle=1s", "--pass", "URI=uri"]
    cluster.storage.put("in/old", b"old")
    cluster.run_json(
        "trigger", "create", "new", *options, "--", "sh", "-c", f'echo "$URI" >> {uri_log}'
    )

    cluster.storage.put("in/new", b"new")
    wait_until(lambda: uri_log.exists() and uri_log.read_text())
    assert uri_log.read_text().split() == [cluster.uri("in/new")]
    cluster.run("delete", "new", "--kind=trigger")


def monitors(cluster: BucketCluster) -> None:
    def check_monitor(name: str, *options: str) -> None:
        cluster.run("monitor", "create", *options, "--name", name, *common_flags)
        report = cluster.run_json("monitor", "run", name)
        assert '"rows": 300' in json.dumps(report) and "cannot be read" not in str(report), report

    common_flags = ["--baseline", cluster.rows, "--label", "y", "--output", cluster.uri("reports")]
    request = cluster.file("request.csv", REQUESTS_CSV)
    cluster.run_json("deploy", "line", "--capture=100", "--capture-to", cluster.uri("captured"))
    cluster.run("predict", "line", "--input", request)
    check_monitor("drift", "line")
    assert "watched" in cluster.read(cluster.uri("reports/"), "statistics.json")

    # Here the captured requests are in the cluster's own bucket, while the manifest that lists them is in another
    # bucket.
    cluster.run_json("deploy", "line", "--name=own", "--capture=100")
    cluster.run("predict", "own", "--input", request)
    check_monitor("own", "own")
    cluster.run("stop", "own", "--kind=endpoint")

    location_flags = ["--output", cluster.uri("scores"), "--capture", cluster.uri("batches")]
    cluster.run("transform", "line", "--data", cluster.uri("requests/"), *location_flags)
    check_monitor("batches", cluster.uri("batches"))


def sagemaker(cluster: BucketCluster) -> None:
    env = cluster.run_json("env", "--user", "ann")
    url = env["AWS_ENDPOINT_URL"]
    keys = (env["AWS_ACCESS_KEY_ID"], env["AWS_SECRET_ACCESS_KEY"])
    api = boto3.Session(*keys, region_name="us-east-1").client("sagemaker", endpoint_url=url)
    s3 = object_stores.client(url, *keys)

    if "cohort" not in str(s3.list_buckets()):
        s3.create_bucket(Bucket="cohort")
    table = "".join(f"{2 * i},{i}\n" for i in range(200))
    s3.put_object(Bucket="cohort", Key="train/rows.csv", Body=table)

    source = {"S3DataSource": {"S3DataType": "S3Prefix", "S3Uri": "s3://cohort/train"}}
    api.create_training_job(
        TrainingJobName="linear",
        AlgorithmSpecification={"TrainingImage": IMAGE, "TrainingInputMode": "File"},
        HyperParameters={"predictor_type": "regressor"},
        RoleArn="arn:aws:iam::000000000000:role/any",
        InputDataConfig=[{"ChannelName": "train", "ContentType": "text/csv", "DataSource": source}],
        OutputDataConfig={"S3OutputPath": "s3://cohort/out"},
        ResourceConfig={"InstanceType": "ml.m5.large", "InstanceCount": 1, "VolumeSizeInGB": 1},
        StoppingCondition={"MaxRuntimeInSeconds": 600},
    )

    def has_completed() -> bool:
        job = api.describe_training_job(TrainingJobName="linear")
        assert job["TrainingJobStatus"] != "Failed", job["FailureReason"]
        return bool(job["TrainingJobStatus"] == "Completed")

    wait_until(has_completed)
    model = s3.get_object(Bucket="cohort", Key="out/linear/output/model.tar.gz")["Body"].read()
    # The gzip magic number.
    assert model.startswith(b"\x1f\x8b")


def deletion(cluster: BucketCluster) -> None:
    """Deletes more files than fit in one Azure batch request."""
    script = 'cd "$CLUSTER_OUTPUT_DIR"; for i in $(seq 300); do echo "secret $i" > $i; done'
    cluster.run("run", "--name", "many", "--", "sh", "-c", script)
    harness = cluster.storage
    prefix = f"{CLUSTER_NAME}/jobs/many/"
    if harness.store != "folder":
        assert len(keys := harness.keys(prefix)) >= 300, keys

    cluster.run("delete", "many")
    wait_until(lambda: not harness.keys(prefix))


# The function names are the values of `--only`.
CHECKS = (
    environment,
    pipeline,
    flow,
    features,
    asynchronous,
    trigger,
    monitors,
    sagemaker,
    deletion,
)


def main() -> None:
    servers = {
        function.__name__: function for function in (object_stores.azurite, object_stores.google)
    }
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("servers", nargs="+", choices=servers)
    parser.add_argument("--store", choices=["bucket", "encrypted", "folder"], default="bucket")
    parser.add_argument("--only", nargs="+", choices=[function.__name__ for function in CHECKS])
    args = parser.parse_args()

    for name in args.servers:
        print(name, flush=True)
        with object_stores.create_harness(args.cluster) as harness:
            servers[name](harness)
            harness.store = args.store
            # In offline mode, the package index must be set explicitly.
            harness.env.setdefault("UV_DEFAULT_INDEX", "https://pypi.org/simple")
            if args.store == "encrypted":
                (harness.folder / "store.key").write_text(secrets.token_hex(32))
                harness.tables["encryption"] = {"key_file": str(harness.folder / "store.key")}

            harness.up(CLUSTER_NAME)
            cluster = BucketCluster(harness)
            for check in CHECKS:
                if not args.only or check.__name__ in args.only:
                    check(cluster)
                    print(f"  {check.__name__}", flush=True)


if __name__ == "__main__":
    main()
