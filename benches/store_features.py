#!/usr/bin/env python3
"""Gives each feature that takes the address of a bucket one on a server of `stores.py`.

Usage: benches/store_features.py CLUSTER SERVER... [--store KIND] [--only CHECK...]
KIND is `bucket` (the store is on that server, too), `encrypted` (the same with a key) or `folder`.
The checks `flow`, `features` and `monitors` install packages.
"""

import argparse
import json
import os
import secrets
import time
from collections.abc import Callable

import boto3
import stores
from stores import Json, Trial

NAME = "first"
ROWS = "x,z,y\n" + "".join(f"{i % 50},{i % 7},{2 * (i % 50) + i % 7}\n" for i in range(300))
REQUESTS = "x,z\n" + "".join(f"{i % 50},{i % 7}\n" for i in range(300))
# The cluster takes it for its own algorithm, and asks no registry.
IMAGE = "382416733822.dkr.ecr.us-east-1.amazonaws.com/linear-learner:1"
PIPELINE = """
name = "{name}"
outputs = "{outputs}"
[steps.first.run]
command = "sh -c 'cp -r $CLUSTER_DATA_IN/. $CLUSTER_OUTPUT_DIR'"
data.in = "{data}"
[steps.second.run]
command = "sh -c 'cat $CLUSTER_DATA_IN/* > $CLUSTER_OUTPUT_DIR/all'"
data.in = "{{steps.first.output}}"
"""
JOB = """
name = "line"
algorithm = "linear-learner"
channels.train.uri = "{uri}"
hyperparameters = {{ label = "y", predictor_type = "regressor" }}
"""


class Cluster:
    """A running cluster, with the model `line` and its data in the bucket."""

    def __init__(self, trial: Trial) -> None:
        self.trial, self.uri = trial, trial.uri
        self.rows, self.requests = trial.uri("data/rows.csv"), trial.uri("requests/all.csv")
        trial.put("data/rows.csv", ROWS.encode())
        trial.put("requests/all.csv", REQUESTS.encode())
        self.ask("submit", self.file("line.toml", JOB.format(uri=self.rows)), "--follow")

    def ask(self, *words: str) -> Json:
        return self.trial.ask(NAME, *words)

    def text(self, *words: str) -> str:
        return self.trial.run(self.trial.program, "--dir", NAME, *words)

    def file(self, name: str, text: str) -> str:
        (path := self.trial.folder / name).parent.mkdir(exist_ok=True)
        path.write_text(text)
        return name

    def shell(self, script: str, *options: str) -> str:
        """What a script on the worker writes to the file `$OUT`."""
        out, name = self.trial.folder / "out", f"run-{secrets.token_hex(4)}"
        options += ("--name", name, "--env", f"OUT={out}")
        self.text("run", *options, "--", "sh", "-c", script)
        return out.read_text()

    def read(self, uri: str, pattern: str = "*") -> str:
        script = f'find -L "$CLUSTER_DATA_IN" -type f -name "{pattern}" | sort | xargs cat > "$OUT"'
        return self.shell(script, "--data", f"in={uri}")


def until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + 120
    while not condition():
        assert time.monotonic() < deadline, "it has not happened in two minutes"
        time.sleep(0.5)


def environment(cluster: Cluster) -> None:
    """The cluster's credentials are in the worker's variables, and reach only its own processes."""
    seen = cluster.shell('env > "$OUT"', "--data", f"in={cluster.rows}")
    hidden = cluster.trial.secrets.values()
    assert "CLUSTER_DATA_IN=" in seen and not any(it in seen for it in hidden)


def pipeline(cluster: Cluster) -> None:
    cluster.trial.put("parts/a", b"a")
    text = PIPELINE.format(name="copy", outputs=cluster.uri("runs"), data=cluster.uri("parts/"))
    file = cluster.file("copy/pipeline.toml", text)
    first, same = (cluster.text("pipeline", "run", file) for _ in range(2))
    assert "cached" not in first and "2 cached" in same, (first, same)
    cluster.trial.put("parts/a", b"b")
    assert "cached" not in cluster.text("pipeline", "run", file)
    assert cluster.read(cluster.uri("runs/"), "all") == "ab"


def flow(cluster: Cluster) -> None:
    text = f'source.uri = "{cluster.rows}"\n[[steps]]\ntype = "select"\ncolumns = ["z"]\n'
    cluster.text("flow", "run", cluster.file("z.toml", text), "--output", cluster.uri("tables"))
    assert cluster.read(cluster.uri("tables/"), "*.csv").split()[:4] == ["z", "0", "1", "2"]


def features(cluster: Cluster) -> None:
    cluster.trial.put("f/users.csv", b"id,at,age\na,2026-01-01,30\na,2026-02-01,31\n")
    cluster.trial.put("f/orders.csv", b"id,day\na,2026-01-15\n")
    places = ["--from", cluster.uri("f/users.csv"), "--offline", cluster.uri("offline")]
    cluster.text("features", "create", "users", "--id", "id", "--time", "at", *places)
    assert "31" in cluster.text("features", "get", "users", "a")
    places = [cluster.uri("f/orders.csv"), "--output", cluster.uri("f/joined.csv")]
    cluster.text("features", "join", *places, "--features", "users", "--time", "day")
    assert cluster.read(cluster.uri("f/joined.csv")).split()[1] == "a,2026-01-15,30"
    assert cluster.shell(
        'find -L "$CLUSTER_DATA_IN" -name "*.parquet" > "$OUT"',
        *["--data", f"in={cluster.uri('offline/')}"],
    )


def asynchronous(cluster: Cluster) -> None:
    cluster.ask("deploy", "line", "--name=late", "--async", "--async-output", cluster.uri("late"))
    request = cluster.file("request.csv", REQUESTS)
    cluster.text("predict", "late", "--async", "--input", request, "-o", "answer")
    answer = (cluster.trial.folder / "answer").read_text()
    assert answer and cluster.read(cluster.uri("late/")) == answer
    cluster.text("stop", "late", "--kind=endpoint")


def trigger(cluster: Cluster) -> None:
    seen = cluster.trial.folder / "seen"
    options = ["--objects", cluster.uri("in/"), "--every=1s", "--settle=1s", "--pass", "URI=uri"]
    cluster.trial.put("in/old", b"old")
    cluster.ask("trigger", "create", "new", *options, "--", "sh", "-c", f'echo "$URI" >> {seen}')
    cluster.trial.put("in/new", b"new")
    until(lambda: seen.exists() and seen.read_text())
    assert seen.read_text().split() == [cluster.uri("in/new")]
    cluster.text("delete", "new", "--kind=trigger")


def monitors(cluster: Cluster) -> None:
    def check(name: str, *options: str) -> None:
        cluster.text("monitor", "create", *options, "--name", name, *usual)
        found = cluster.ask("monitor", "run", name)
        assert '"rows": 300' in json.dumps(found) and "cannot be read" not in str(found), found

    usual = ["--baseline", cluster.rows, "--label", "y", "--output", cluster.uri("reports")]
    request = cluster.file("request.csv", REQUESTS)
    cluster.ask("deploy", "line", "--capture=100", "--capture-to", cluster.uri("captured"))
    cluster.text("predict", "line", "--input", request)
    check("drift", "line")
    assert "watched" in cluster.read(cluster.uri("reports/"), "statistics.json")

    # The captures are in the cluster's own bucket, and the manifest that lists them is not.
    cluster.ask("deploy", "line", "--name=own", "--capture=100")
    cluster.text("predict", "own", "--input", request)
    check("own", "own")
    cluster.text("stop", "own", "--kind=endpoint")

    places = ["--output", cluster.uri("scores"), "--capture", cluster.uri("batches")]
    cluster.text("transform", "line", "--data", cluster.uri("requests/"), *places)
    check("batches", cluster.uri("batches"))


def sagemaker(cluster: Cluster) -> None:
    env = cluster.ask("env", "--user", "ann")
    url, keys = env["AWS_ENDPOINT_URL"], (env["AWS_ACCESS_KEY_ID"], env["AWS_SECRET_ACCESS_KEY"])
    api = boto3.Session(*keys, region_name="us-east-1").client("sagemaker", endpoint_url=url)
    s3 = stores.client(url, *keys)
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
        found = api.describe_training_job(TrainingJobName="linear")
        assert found["TrainingJobStatus"] != "Failed", found["FailureReason"]
        return bool(found["TrainingJobStatus"] == "Completed")

    until(has_completed)
    model = s3.get_object(Bucket="cohort", Key="out/linear/output/model.tar.gz")["Body"].read()
    assert model.startswith(b"\x1f\x8b")


def deletion(cluster: Cluster) -> None:
    """More files than Azure deletes with one request."""
    script = 'cd "$CLUSTER_OUTPUT_DIR"; for i in $(seq 300); do echo "secret $i" > $i; done'
    cluster.text("run", "--name", "many", "--", "sh", "-c", script)
    trial, prefix = cluster.trial, f"{NAME}/jobs/many/"
    if trial.store != "folder":
        assert len(keys := trial.keys(prefix)) >= 300, keys
    cluster.text("delete", "many")
    until(lambda: not trial.keys(prefix))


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
    servers = {each.__name__: each for each in (stores.azurite, stores.google)}
    parser = argparse.ArgumentParser(usage=__doc__)
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("servers", nargs="+", choices=servers)
    parser.add_argument("--store", choices=["bucket", "encrypted", "folder"], default="bucket")
    parser.add_argument("--only", nargs="+", choices=[each.__name__ for each in CHECKS])
    args = parser.parse_args()
    for name in args.servers:
        print(name, flush=True)
        with stores.new_trial(args.cluster) as trial:
            servers[name](trial)
            trial.store = args.store
            # Offline, the index must be named.
            trial.env.setdefault("UV_DEFAULT_INDEX", "https://pypi.org/simple")
            if args.store == "encrypted":
                (trial.folder / "store.key").write_text(secrets.token_hex(32))
                trial.tables["encryption"] = {"key_file": str(trial.folder / "store.key")}
            trial.up(NAME)
            cluster = Cluster(trial)
            for check in CHECKS:
                if not args.only or check.__name__ in args.only:
                    check(cluster)
                    print(f"  {check.__name__}", flush=True)


if __name__ == "__main__":
    main()
