"""SageMaker's API and pipelines."""

import contextlib
import gzip
import hashlib
import json
import os
import tarfile
import time
from typing import Any

from .rig import ROLE, Cluster
from .samples import MIB, ended, size, train, training_job, words
from .table import MOST, keeps, refuses, row, section, tested, untried

section("SageMaker's API")


def request(c: Cluster, body: str) -> None:
    """`ListTrainingJobs` with this body."""

    def replace(params: dict[str, Any], **_: Any) -> None:
        params["body"] = body.encode()

    events = c.aws("sagemaker").meta.events
    events.register("before-call", replace)
    try:
        c.aws("sagemaker").list_training_jobs()
    finally:
        events.unregister("before-call", replace)


row("request, except for S3")
refuses("8 MiB", "{n}", lambda c, n: request(c, "{}".ljust(n)))
refuses(
    "20,000", "{n} values", lambda c, n: request(c, json.dumps({"A": [1] * n})), at="passes", step=2
)
refuses("256 KiB", "{n} bytes", lambda c, n: request(c, json.dumps({"A": "a" * n})), at="passes")


def define(c: Cluster, steps: list[Any], length: int = 0) -> str:
    text = json.dumps({"Version": "2020-12-01", "Steps": steps}).ljust(length)
    c.aws("sagemaker").create_pipeline(
        PipelineName=(name := c.name()), RoleArn=ROLE, PipelineDefinition=text
    )
    return name


def fail(name: str, text: str = "") -> Any:
    return {"Name": name, "Type": "Fail", "Arguments": {"ErrorMessage": text}}


def translated(c: Cluster, count: int) -> None:
    """Random text has half of its size again when it is compressed."""
    define(c, [fail(it, os.urandom(1500).hex()) for it in words(count // 5200)])


row("definition of a pipeline")
refuses("1 MiB", "{n}", lambda c, n: define(c, [fail("a")], n))
refuses("900 KiB", MOST, translated, at="untried")


def channel(c: Cluster, kind: str, uri: str, **more: Any) -> None:
    source = {"S3DataSource": {"S3DataType": kind, "S3Uri": uri, **more}}
    data = [{"ChannelName": "train", "DataSource": source}]
    ended(c, "command", training_job(c, "true", InputDataConfig=data))


def blazingtext(c: Cluster, manifest: str) -> None:
    train(c, "blazingtext", manifest)


def text(c: Cluster, count: int) -> None:
    lines = [{"source-ref": c.upload("a ".ljust(count), "a.txt"), "label": it} for it in (0, 1)]
    blazingtext(c, c.upload("\n".join(map(json.dumps, lines)), "a.manifest"))


def archive(c: Cluster, count: int) -> None:
    """Only the header of a file of that size."""
    entry = tarfile.TarInfo("weights")
    entry.size = count
    uri = c.upload(gzip.compress(entry.tobuf(tarfile.GNU_FORMAT)), "model.tar.gz")
    container = {"Image": "x/sagemaker-scikit-learn:1.2-1-cpu-py3", "ModelDataUrl": uri}
    c.aws("sagemaker").create_model(
        ModelName=(name := c.name()), PrimaryContainer=container, ExecutionRoleArn=ROLE
    )
    c.cli("deploy", name)


def add_tags(c: Cluster, count: int) -> None:
    arn = c.aws("sagemaker").create_experiment(ExperimentName=c.name())["ExperimentArn"]
    for part in (words(count)[:1], words(count)[1:]):
        c.aws("sagemaker").add_tags(ResourceArn=arn, Tags=[{"Key": it, "Value": ""} for it in part])


row("manifest of a channel")
refuses(
    "64 MiB",
    "more than {n}",
    lambda c, n: channel(c, "ManifestFile", c.upload("[", size=n)),
    at="passes",
)
row("augmented manifest")
refuses(
    "512 MiB",
    "more than {n}",
    lambda c, n: blazingtext(c, c.upload("{", "a.manifest", n)),
    at="untried",
)
refuses("4 MiB", "{n}", text, at="passes")
row("unpacked archive")
refuses("256 GiB", "more than {n}", archive, at="passes")
tested("16 MiB", "store/src/archive.rs", "a_long_name_does_not_fill_the_memory")
row("tags of a resource")
refuses("50", MOST, add_tags)
row("creation or update")
untried("30 minutes", "it would wait for as long")


def log_in(c: Cluster) -> None:
    """From now on, the clients of AWS have the key of a user."""
    c.cli("user add", user := c.name(), "--administrator")
    id, secret = c.json("key create --user", user)["key"].split(".")
    c.variables |= {"AWS_ACCESS_KEY_ID": id, "AWS_SECRET_ACCESS_KEY": secret}
    c.variables.pop("AWS_ENDPOINT_URL_S3", None)
    c.clients.clear()


def sent_on(c: Cluster, count: int) -> None:
    """This cluster is the S3 server of a second one."""
    keys = [
        c.variables[f"AWS_{it}"] for it in ("ENDPOINT_URL", "ACCESS_KEY_ID", "SECRET_ACCESS_KEY")
    ]
    server = "endpoint = '{}', access_key_id = '{}', secret_access_key = '{}'".format(*keys)
    config = f"store = {{ uri = 's3://bucket/store-{c.name()}', s3 = {{ {server} }} }}"
    with contextlib.closing(Cluster(c.program, config)) as second:
        log_in(second)
        second.upload(bytes(count))


row("a request that is sent on")
refuses("128 MiB", "more than 128 MiB", sent_on, is_slow=True)


def file_list(c: Cluster, count: int) -> None:
    log_in(c)
    body = b"{}".ljust(count)
    key = f"source/{int(time.time()) // 604_800}/folders/{hashlib.sha256(body).hexdigest()}.json"
    c.aws("s3").put_object(Bucket="cohort-own-store", Key=key, Body=body)


def keys(c: Cluster, count: int) -> int:
    (folder := c.store / "buckets/bucket/listed").mkdir()
    for name in words(count):
        (folder / name).touch()
    return int(
        c.aws("s3").list_objects_v2(Bucket="bucket", Prefix="listed/", MaxKeys=count)["KeyCount"]
    )


def part(c: Cluster, number: int) -> None:
    place = {"Bucket": "bucket", "Key": "parts"}
    upload = c.aws("s3").create_multipart_upload(**place)["UploadId"]
    c.aws("s3").upload_part(**place, UploadId=upload, PartNumber=number, Body=b"1")


def xml(c: Cluster, count: int) -> None:
    c.aws("s3").delete_objects(Bucket="bucket", Delete={"Objects": [{"Key": "a" * count}]})


row("the list of the files")
refuses(
    "64 MiB, about 300,000",
    "more than 64 MiB",
    lambda c, n: file_list(c, 64 * MIB + n - 300_000),
    at="passes",
    config="",
)
row("S3 on a folder")
keeps("1,000", keys)
refuses("10,000", "1 to {n}", part)
refuses("4 MiB", "MaxMessageLengthExceeded", lambda c, n: xml(c, n - 200), step=200, at="passes")


def pipeline(c: Cluster, text: str, line: str = "run", *options: str) -> str:
    file = c.file(f"name = '{c.name()}'\n{text}", "pipeline.toml")
    return c.cli(f"pipeline {line}", file, *options)


def results(c: Cluster, count: int) -> None:
    """Two steps read a list of half the size each."""
    value = json.dumps({"list": ["a" * (count // 4)] * 2})
    steps = "".join(
        f"[steps.{it}]\neach = '{{steps.a.files.f.list}}'\nrun = 'true'\n" for it in "bc"
    )
    pipeline(c, writes(c.file(value)) + steps)


def writes(file: object) -> str:
    return f"[steps.a]\nrun = ['sh', '-c', 'cp {file} $CLUSTER_OUTPUT_DIR/f.json']\nfiles.f = 'f.json'\n"


row("properties of the steps")
refuses(
    "1 MiB; a job has 1 to 4 KiB", "more than 1048576", lambda c, _: results(c, MIB), at="untried"
)

section("Pipelines")


def steps(count: int, text: str = "no") -> str:
    return "".join(f"steps.{it}.fail = '{text}'\n" for it in words(count))


def parameters(c: Cluster, count: int) -> None:
    rest = count - size({"a": "", "b": "", "c": ""})
    given = [f"--param={it}={'x' * ((rest + n) // 3)}" for n, it in enumerate("abc")]
    pipeline(
        c, "parameters = { a = '', b = '', c = '' }\nsteps.a.condition = '1 == 1'", "run", *given
    )


def callback(c: Cluster, count: int) -> None:
    text = "steps.a.callback = { message = 'm', outputs = { a = '' } }"
    file = c.file(f"name = '{c.name()}'\n{text}", "pipeline.toml")
    name = c.json("pipeline run -d", file)["run"]
    c.cli(f"pipeline answer {name} a --output=a={'x' * count}")


row("steps of a run")
refuses("2,000", "1 to {n}", lambda c, n: pipeline(c, steps(n), "save"))
refuses(
    "2,000",
    MOST,
    lambda c, n: pipeline(c, f"steps.a = {{ each = {list(range(n))}, run = 'true' }}"),
    at="untried",
)
row("a pipeline as JSON")
refuses(
    "900 KiB; a small command takes about 500",
    "at most 921600",
    lambda c, n: pipeline(c, steps(1, "x" * (900 * 1024 + n - 1000)), "save"),
    step=500,
)
row("parameters of a run")
refuses("256 KiB", MOST, parameters)
row("properties and lists")
refuses("1 MiB", "more than {n}", results, at="untried")
row("a JSON file")
READS = "[steps.b]\ncondition = '{steps.a.files.f.a} == 1'"
refuses("16 MiB", MOST, lambda c, n: pipeline(c, writes(c.file('{"a": 1}'.ljust(n))) + READS))
row("what the placeholders")
tested(
    "16 MiB",
    "coordinator/core/src/kinds/pipeline/expression.rs",
    "expressions_cannot_multiply_their_values",
)
row("the answer to a callback")
refuses("64 KiB", MOST, lambda c, n: callback(c, n - 100), step=100)
