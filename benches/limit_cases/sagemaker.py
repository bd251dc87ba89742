"""Checks the documented limits of the SageMaker API and of pipelines.

`row` selects a row of docs/reference/limits.md. Each check after it quotes a limit from that row, and
`rejects_above` also takes the expected error text. See `table.py` for options such as `at`, `step` and `config`.
"""

import contextlib
import gzip
import hashlib
import json
import os
import tarfile
import time
from typing import Any

from .rig import ROLE, LimitsCluster
from .samples import MIB, create_training_job, numbered_names, size, train, wait_for_success
from .table import (
    AT_MOST_MESSAGE,
    covered_by_test,
    rejects_above,
    row,
    section,
    skip_limit,
    truncates_to,
)

section("SageMaker's API")


def request(c: LimitsCluster, body: str) -> None:
    """Calls `ListTrainingJobs` with `body` as the raw request body."""

    def replace_body(params: dict[str, Any], **_: Any) -> None:
        params["body"] = body.encode()

    events = c.aws("sagemaker").meta.events
    events.register("before-call", replace_body)
    try:
        c.aws("sagemaker").list_training_jobs()
    finally:
        events.unregister("before-call", replace_body)


row("request, except for S3")
rejects_above("8 MiB", "{n}", lambda cluster, n: request(cluster, "{}".ljust(n)))
rejects_above(
    "20,000",
    "{n} values",
    lambda cluster, n: request(cluster, json.dumps({"A": [1] * n})),
    at="passes",
    step=2,
)
rejects_above(
    "256 KiB",
    "{n} bytes",
    lambda cluster, n: request(cluster, json.dumps({"A": "a" * n})),
    at="passes",
)


def create_pipeline(cluster: LimitsCluster, steps: list[Any], length: int = 0) -> str:
    text = json.dumps({"Version": "2020-12-01", "Steps": steps}).ljust(length)
    cluster.aws("sagemaker").create_pipeline(
        PipelineName=(name := cluster.name()), RoleArn=ROLE, PipelineDefinition=text
    )
    return name


def fail_step(name: str, text: str = "") -> Any:
    return {"Name": name, "Type": "Fail", "Arguments": {"ErrorMessage": text}}


def create_large_pipeline(cluster: LimitsCluster, count: int) -> None:
    """Fills the steps with random hex. A compressed copy also counts towards the limit, and random hex compresses
    only to half its size.
    """
    create_pipeline(
        cluster, [fail_step(it, os.urandom(1500).hex()) for it in numbered_names(count // 5200)]
    )


row("definition of a pipeline")
rejects_above("1 MiB", "{n}", lambda cluster, n: create_pipeline(cluster, [fail_step("a")], n))
rejects_above("900 KiB", AT_MOST_MESSAGE, create_large_pipeline, at="untried")


def train_with_channel(cluster: LimitsCluster, kind: str, uri: str, **extra_fields: Any) -> None:
    source = {"S3DataSource": {"S3DataType": kind, "S3Uri": uri, **extra_fields}}
    data = [{"ChannelName": "train", "DataSource": source}]
    wait_for_success(cluster, "command", create_training_job(cluster, "true", InputDataConfig=data))


def train_blazingtext(cluster: LimitsCluster, manifest: str) -> None:
    train(cluster, "blazingtext", manifest)


def train_on_long_text(cluster: LimitsCluster, count: int) -> None:
    lines = [
        {"source-ref": cluster.upload("a ".ljust(count), "a.txt"), "label": it} for it in (0, 1)
    ]
    train_blazingtext(cluster, cluster.upload("\n".join(map(json.dumps, lines)), "a.manifest"))


def deploy_large_archive(cluster: LimitsCluster, count: int) -> None:
    """Deploys an archive that contains only the tar header of a file of `count` bytes."""
    entry = tarfile.TarInfo("weights")
    entry.size = count
    uri = cluster.upload(gzip.compress(entry.tobuf(tarfile.GNU_FORMAT)), "model.tar.gz")

    container = {"Image": "x/sagemaker-scikit-learn:1.2-1-cpu-py3", "ModelDataUrl": uri}
    cluster.aws("sagemaker").create_model(
        ModelName=(name := cluster.name()), PrimaryContainer=container, ExecutionRoleArn=ROLE
    )
    cluster.cli("deploy", name)


def add_tags(cluster: LimitsCluster, count: int) -> None:
    arn = cluster.aws("sagemaker").create_experiment(ExperimentName=cluster.name())["ExperimentArn"]
    for part in (numbered_names(count)[:1], numbered_names(count)[1:]):
        cluster.aws("sagemaker").add_tags(
            ResourceArn=arn, Tags=[{"Key": it, "Value": ""} for it in part]
        )


row("manifest of a channel")
rejects_above(
    "64 MiB",
    "more than {n}",
    lambda cluster, n: train_with_channel(cluster, "ManifestFile", cluster.upload("[", size=n)),
    at="passes",
)
row("augmented manifest")
rejects_above(
    "512 MiB",
    "more than {n}",
    lambda cluster, n: train_blazingtext(cluster, cluster.upload("{", "a.manifest", n)),
    at="untried",
)
rejects_above("4 MiB", "{n}", train_on_long_text, at="passes")
row("unpacked archive")
rejects_above("256 GiB", "more than {n}", deploy_large_archive, at="passes")
covered_by_test("8 times", "store/src/archive.rs", "only_a_large_archive_may_unpack_to_a_70b_model")
covered_by_test("16 MiB", "store/src/archive.rs", "oversized_entry_name_does_not_exhaust_memory")
row("tags of a resource")
rejects_above("50", AT_MOST_MESSAGE, add_tags)
row("creation or update")
skip_limit("30 minutes", "it would wait for as long")


def log_in(cluster: LimitsCluster) -> None:
    """Switches the AWS clients to a new user's key."""
    cluster.cli("user add", user := cluster.name(), "--administrator")
    key_id, secret = cluster.json("key create --user", user)["key"].split(".")
    cluster.variables |= {"AWS_ACCESS_KEY_ID": key_id, "AWS_SECRET_ACCESS_KEY": secret}
    cluster.variables.pop("AWS_ENDPOINT_URL_S3", None)
    cluster.clients.clear()


def upload_through_proxy(cluster: LimitsCluster, count: int) -> None:
    """Uploads through a second cluster that uses this one as its S3 server."""
    keys = [
        cluster.variables[f"AWS_{it}"]
        for it in ("ENDPOINT_URL", "ACCESS_KEY_ID", "SECRET_ACCESS_KEY")
    ]
    server = "endpoint = '{}', access_key_id = '{}', secret_access_key = '{}'".format(*keys)
    config = f"store = {{ uri = 's3://bucket/store-{cluster.name()}', s3 = {{ {server} }} }}"

    with contextlib.closing(LimitsCluster(cluster.program, config)) as proxy_cluster:
        log_in(proxy_cluster)
        proxy_cluster.upload(bytes(count))


row("a request that is sent on")
rejects_above("128 MiB", "larger than 128 MiB", upload_through_proxy, is_slow=True)


def upload_file_list(cluster: LimitsCluster, count: int) -> None:
    log_in(cluster)
    body = b"{}".ljust(count)
    # The key contains the number of weeks since the Unix epoch.
    key = f"source/{int(time.time()) // 604_800}/folders/{hashlib.sha256(body).hexdigest()}.json"
    cluster.aws("s3").put_object(Bucket="cohort-own-store", Key=key, Body=body)


def keys(cluster: LimitsCluster, count: int) -> int:
    (folder := cluster.store / "buckets/bucket/listed").mkdir()
    for name in numbered_names(count):
        (folder / name).touch()
    return int(
        cluster.aws("s3").list_objects_v2(Bucket="bucket", Prefix="listed/", MaxKeys=count)[
            "KeyCount"
        ]
    )


def upload_part(cluster: LimitsCluster, number: int) -> None:
    object_location = {"Bucket": "bucket", "Key": "parts"}
    upload = cluster.aws("s3").create_multipart_upload(**object_location)["UploadId"]
    cluster.aws("s3").upload_part(**object_location, UploadId=upload, PartNumber=number, Body=b"1")


def send_large_xml(cluster: LimitsCluster, count: int) -> None:
    cluster.aws("s3").delete_objects(Bucket="bucket", Delete={"Objects": [{"Key": "a" * count}]})


row("the list of the files")
rejects_above(
    "64 MiB, about 300,000",
    "more than 64 MiB",
    lambda cluster, n: upload_file_list(cluster, 64 * MIB + n - 300_000),
    at="passes",
    config="",
)
row("S3 on a folder")
truncates_to("1,000", keys)
rejects_above("10,000", "1 to {n}", upload_part)
rejects_above(
    "4 MiB",
    "MaxMessageLengthExceeded",
    lambda cluster, n: send_large_xml(cluster, n - 200),
    step=200,
    at="passes",
)


def run_pipeline_command(
    cluster: LimitsCluster, text: str, subcommand: str = "run", *options: str
) -> str:
    file = cluster.file(f"name = '{cluster.name()}'\n{text}", "pipeline.toml")
    return cluster.cli(f"pipeline {subcommand}", file, *options)


def read_large_step_results(cluster: LimitsCluster, count: int) -> None:
    """Runs two steps that each read a list of half of `count` bytes."""
    value = json.dumps({"list": ["a" * (count // 4)] * 2})
    steps = "".join(
        f"[steps.{it}]\neach = '{{steps.a.files.f.list}}'\nrun = 'true'\n" for it in "bc"
    )
    run_pipeline_command(cluster, file_output_step(cluster.file(value)) + steps)


def file_output_step(file: object) -> str:
    return f"[steps.a]\nrun = ['sh', '-c', 'cp {file} $CLUSTER_OUTPUT_DIR/f.json']\nfiles.f = 'f.json'\n"


row("properties of the steps")
rejects_above(
    "1 MiB; a job has 1 to 4 KiB",
    "more than 1048576",
    lambda cluster, _: read_large_step_results(cluster, MIB),
    at="untried",
)

section("Pipelines")


def failing_steps(count: int, text: str = "no") -> str:
    return "".join(f"steps.{it}.fail = '{text}'\n" for it in numbered_names(count))


def run_with_large_parameters(cluster: LimitsCluster, count: int) -> None:
    value_bytes = count - size({"a": "", "b": "", "c": ""})
    parameter_flags = [
        f"--param={it}={'x' * ((value_bytes + n) // 3)}" for n, it in enumerate("abc")
    ]
    run_pipeline_command(
        cluster,
        "parameters = { a = '', b = '', c = '' }\nsteps.a.condition = '1 == 1'",
        "run",
        *parameter_flags,
    )


def send_callback_response(cluster: LimitsCluster, count: int) -> None:
    text = "steps.a.callback = { message = 'm', outputs = { a = '' } }"
    file = cluster.file(f"name = '{cluster.name()}'\n{text}", "pipeline.toml")
    name = cluster.json("pipeline run -d", file)["run"]
    cluster.cli(f"pipeline answer {name} a --output=a={'x' * count}")


row("steps of a run")
rejects_above(
    "2,000", "1 to {n}", lambda cluster, n: run_pipeline_command(cluster, failing_steps(n), "save")
)
rejects_above(
    "2,000",
    AT_MOST_MESSAGE,
    lambda cluster, n: run_pipeline_command(
        cluster, f"steps.a = {{ each = {list(range(n))}, run = 'true' }}"
    ),
    at="untried",
)
row("a pipeline as JSON")
rejects_above(
    "900 KiB; a small command takes about 500",
    "at most 921600",
    lambda cluster, n: run_pipeline_command(
        cluster, failing_steps(1, "x" * (900 * 1024 + n - 1000)), "save"
    ),
    step=500,
)
row("parameters of a run")
rejects_above("256 KiB", AT_MOST_MESSAGE, run_with_large_parameters)
row("properties and lists")
rejects_above("1 MiB", "more than {n}", read_large_step_results, at="untried")
row("a JSON file")
FILE_READING_STEP = "[steps.b]\ncondition = '{steps.a.files.f.a} == 1'"
rejects_above(
    "16 MiB",
    AT_MOST_MESSAGE,
    lambda cluster, n: run_pipeline_command(
        cluster, file_output_step(cluster.file('{"a": 1}'.ljust(n))) + FILE_READING_STEP
    ),
)
row("what the placeholders")
covered_by_test(
    "16 MiB",
    "coordinator/core/src/kinds/pipeline/expression.rs",
    "expression_output_size_is_limited",
)
row("the answer to a callback")
rejects_above(
    "64 KiB", AT_MOST_MESSAGE, lambda cluster, n: send_callback_response(cluster, n - 100), step=100
)
