"""Labeling jobs, batch transforms and optimisation."""

from typing import Any

from .rig import ROLE, Cluster, Refused
from .samples import MIB, flags, handler, many_files
from .table import MOST, refuses, row, section, tested, untried

section("Labeling jobs")
TWO = "--classes=a,b"


def label(c: Cluster, *options: str, data: str = "") -> None:
    """With data, it waits for their refusal. Without, it stops the job at once."""
    line = f"label -d --task=text-classes --name={(name := c.name())}"
    c.cli(line, data or c.upload("a\n", "a.txt"), f"--output=s3://bucket/{name}", *options)
    if data:
        c.until(lambda: c.record("labeling", name)["status"]["phase"] == "failed")
        raise Refused(c.record("labeling", name)["status"]["reason"])
    c.command("stop", kind="labeling", name=name)


row("items; their manifest")
refuses(
    "100,000",
    "more than 100,000",
    lambda c, n: label(c, TWO, data=c.upload("a\n" * n, "a.txt")),
    at="untried",
)
refuses(
    "512 MiB",
    "536",
    lambda c, n: label(c, TWO, data=c.upload('{"source": "a"}\n' * 9999, "a.manifest", n)),
    at="untried",
)
row("a text")
refuses(
    "100,000",
    "at most 100,000",
    lambda c, n: label(c, TWO, data=c.upload("a" * n, "a.txt")),
    at="untried",
)
row("classes")
refuses("200", "to {n}", lambda c, n: label(c, *flags("--class", n)))
refuses("256", "1 to {n}", lambda c, n: label(c, f"--classes=a,{'b' * n}"))
row("instructions")
refuses("8 KiB", "to {n}", lambda c, n: label(c, TWO, f"--instructions={'a' * n}"))
row("people")
refuses("9", "to {n}", lambda c, n: label(c, TWO, f"--people={n}"))

section("Batch transform")


def transform(c: Cluster, *options: str, data: object = "") -> None:
    """Without data, it only starts."""
    line = f"transform {handler(c)} --name={(name := c.name())} --output=s3://bucket/{name}"
    c.cli(line, f"--data={data or c.upload('1', 'a.csv')}", *options, *["-d"] * (not data))
    if not data:
        c.command("stop", kind="transform", name=name)


WHOLE = "--split=none", "--content-type=application/octet-stream"
row("files")
refuses(
    "500,000",
    "1 to {n}",
    lambda c, n: transform(c, data=many_files(c.folder / "in", n, b"1")),
    at="untried",
    is_slow=True,
)
row("saved pieces")
untried(
    "1,000,000", "it needs as many requests; the store's limit on a listing is tried for artifacts"
)
row("instances")
refuses("256", MOST, lambda c, n: transform(c, f"--instances={n}", "--gpus=1"))
row("requests of an instance")
refuses("256", MOST, lambda c, n: transform(c, f"--concurrency={n}", "--payload=1KiB"))
refuses(
    "100 MiB",
    "100MiB in all",
    lambda c, n: transform(c, "--concurrency=2", f"--payload={n // 2}B"),
    step=2,
)
row("record, or file")
refuses(
    "100 MiB",
    "100MiB",
    lambda c, n: transform(c, *WHOLE, "--payload=100MiB", data=c.file("", size=n)),
)
refuses(
    "1 GiB with a payload of 0",
    "1GiB",
    lambda c, n: transform(c, *WHOLE, "--payload=0B", data=c.file("", size=1024 * MIB + n)),
    at="untried",
    is_slow=True,
    gib=2,
)
row("response to a request")
refuses(
    "1 GiB",
    "1 GiB",
    lambda c, n: transform(c, *WHOLE, "--retries=0", data=c.file(f"bytes {n}")),
    at="untried",
    is_slow=True,
    gib=3,
)
row("retries")
refuses("10", MOST, lambda c, n: transform(c, f"--retries={n}"))
row("filter")
refuses("1,024", MOST, lambda c, n: transform(c, "--input-filter=" + "$[0]".ljust(n)))
tested("8 MiB", "api/src/json_path.rs", "a_path_cannot_multiply_its_document")

section("Optimisation")


def optimize(c: Cluster, *options: str) -> None:
    data = f"--data={c.upload('1', 'a.csv')}"
    c.cli("optimize -d --cpus=999", handler(c), data, f"--name={c.name()}", *options)


def compile(c: Cluster, count: int) -> None:
    source: dict[str, Any] = {"S3Uri": c.upload("", "model.tar.gz"), "Framework": "ONNX"}
    c.aws("sagemaker").create_compilation_job(
        CompilationJobName=(name := c.name()),
        RoleArn=ROLE,
        InputConfig=source | {"DataInputConfig": f'{{"x": [1, {count}]}}'},
        OutputConfig={"S3OutputLocation": "s3://bucket/out", "TargetDevice": "ml_c5"},
        StoppingCondition={"MaxRuntimeInSeconds": 60},
    )
    c.aws("sagemaker").stop_compilation_job(CompilationJobName=name)


row("requests that are drawn")
refuses("20", "20 to", lambda c, n: optimize(c, f"--rows={n}"), step=-1)
refuses("100,000", "to {n}", lambda c, n: optimize(c, f"--rows={n}"))
untried("2 GiB", "it needs 2 GiB of data, and ONNX's tools")
row("graph")
untried("2 GB", "it is the limit of Protocol Buffers, and needs a model of that size")
row("numbers in a shape")
refuses("67,108,864", "1 to {n}", compile)
