"""Checks the documented limits of labeling jobs, batch transforms and model optimisation.

`row` selects a row of docs/reference/limits.md. Each check after it quotes a limit from that row, and
`rejects_above` also takes the expected error text. `at` says what to expect exactly at the limit (see `table.py`).
"""

from typing import Any

from .rig import ROLE, LimitsCluster, RejectedError
from .samples import MIB, create_many_files, handler_model, numbered_flags
from .table import AT_MOST_MESSAGE, covered_by_test, rejects_above, row, section, skip_limit

section("Labeling jobs")
TWO_CLASSES = "--classes=a,b"


def submit_labeling(cluster: LimitsCluster, *options: str, data: str = "") -> None:
    """Submits a labeling job. With `data`, waits for it to fail and raises the reason; otherwise stops it at once."""
    command = f"label -d --task=text-classes --name={(name := cluster.name())}"
    cluster.cli(
        command, data or cluster.upload("a\n", "a.txt"), f"--output=s3://bucket/{name}", *options
    )
    if data:
        cluster.wait_until(lambda: cluster.record("labeling", name)["status"]["phase"] == "failed")
        raise RejectedError(cluster.record("labeling", name)["status"]["reason"])
    cluster.command("stop", kind="labeling", name=name)


row("items; their manifest")
rejects_above(
    "100,000",
    "more than 100,000",
    lambda cluster, n: submit_labeling(
        cluster, TWO_CLASSES, data=cluster.upload("a\n" * n, "a.txt")
    ),
    at="untried",
)
rejects_above(
    "512 MiB",
    "536",
    lambda cluster, n: submit_labeling(
        cluster, TWO_CLASSES, data=cluster.upload('{"source": "a"}\n' * 9999, "a.manifest", n)
    ),
    at="untried",
)
row("a text")
rejects_above(
    "100,000",
    "at most 100,000",
    lambda cluster, n: submit_labeling(cluster, TWO_CLASSES, data=cluster.upload("a" * n, "a.txt")),
    at="untried",
)
row("classes")
rejects_above(
    "200", "to {n}", lambda cluster, n: submit_labeling(cluster, *numbered_flags("--class", n))
)
rejects_above(
    "256", "1 to {n}", lambda cluster, n: submit_labeling(cluster, f"--classes=a,{'b' * n}")
)
row("instructions")
rejects_above(
    "8 KiB",
    "to {n}",
    lambda cluster, n: submit_labeling(cluster, TWO_CLASSES, f"--instructions={'a' * n}"),
)
row("people")
rejects_above(
    "9", "to {n}", lambda cluster, n: submit_labeling(cluster, TWO_CLASSES, f"--people={n}")
)

section("Batch transform")


def run_transform(cluster: LimitsCluster, *options: str, data: object = "") -> None:
    """Runs a batch transform on `data`. Without `data`, submits one and stops it at once."""
    command = f"transform {handler_model(cluster)} --name={(name := cluster.name())} --output=s3://bucket/{name}"
    cluster.cli(
        command, f"--data={data or cluster.upload('1', 'a.csv')}", *options, *["-d"] * (not data)
    )
    if not data:
        cluster.command("stop", kind="transform", name=name)


UNSPLIT_OPTIONS = "--split=none", "--content-type=application/octet-stream"
row("files")
rejects_above(
    "500,000",
    "1 to {n}",
    lambda cluster, n: run_transform(
        cluster, data=create_many_files(cluster.folder / "in", n, b"1")
    ),
    at="untried",
    is_slow=True,
)
row("saved pieces")
skip_limit(
    "1,000,000", "it needs as many requests; the store's limit on a listing is tried for artifacts"
)
row("instances")
rejects_above(
    "256",
    AT_MOST_MESSAGE,
    lambda cluster, n: run_transform(cluster, f"--instances={n}", "--gpus=1"),
)
row("requests of an instance")
rejects_above(
    "256",
    AT_MOST_MESSAGE,
    lambda cluster, n: run_transform(cluster, f"--concurrency={n}", "--payload=1KiB"),
)
rejects_above(
    "100 MiB",
    "100MiB in all",
    lambda cluster, n: run_transform(cluster, "--concurrency=2", f"--payload={n // 2}B"),
    step=2,
)
row("record, or file")
rejects_above(
    "100 MiB",
    "100MiB",
    lambda cluster, n: run_transform(
        cluster, *UNSPLIT_OPTIONS, "--payload=100MiB", data=cluster.file("", size=n)
    ),
)
rejects_above(
    "1 GiB with a payload of 0",
    "1GiB",
    lambda cluster, n: run_transform(
        cluster, *UNSPLIT_OPTIONS, "--payload=0B", data=cluster.file("", size=1024 * MIB + n)
    ),
    at="untried",
    is_slow=True,
    gib=2,
)
row("response to a request")
rejects_above(
    "1 GiB",
    "1 GiB",
    lambda cluster, n: run_transform(
        cluster, *UNSPLIT_OPTIONS, "--retries=0", data=cluster.file(f"bytes {n}")
    ),
    at="untried",
    is_slow=True,
    gib=3,
)
row("retries")
rejects_above("10", AT_MOST_MESSAGE, lambda cluster, n: run_transform(cluster, f"--retries={n}"))
row("filter")
rejects_above(
    "1,024",
    AT_MOST_MESSAGE,
    lambda cluster, n: run_transform(cluster, "--input-filter=" + "$[0]".ljust(n)),
)
covered_by_test("8 MiB", "api/src/json_path.rs", "output_growth_from_repeated_values_is_limited")

section("Optimisation")


def submit_optimization(cluster: LimitsCluster, *options: str) -> None:
    data = f"--data={cluster.upload('1', 'a.csv')}"
    cluster.cli(
        "optimize -d --cpus=999", handler_model(cluster), data, f"--name={cluster.name()}", *options
    )


def submit_compilation(cluster: LimitsCluster, count: int) -> None:
    source: dict[str, Any] = {"S3Uri": cluster.upload("", "model.tar.gz"), "Framework": "ONNX"}
    cluster.aws("sagemaker").create_compilation_job(
        CompilationJobName=(name := cluster.name()),
        RoleArn=ROLE,
        InputConfig=source | {"DataInputConfig": f'{{"x": [1, {count}]}}'},
        OutputConfig={"S3OutputLocation": "s3://bucket/out", "TargetDevice": "ml_c5"},
        StoppingCondition={"MaxRuntimeInSeconds": 60},
    )
    cluster.aws("sagemaker").stop_compilation_job(CompilationJobName=name)


row("requests that are drawn")
rejects_above(
    "20", "20 to", lambda cluster, n: submit_optimization(cluster, f"--rows={n}"), step=-1
)
rejects_above("100,000", "to {n}", lambda cluster, n: submit_optimization(cluster, f"--rows={n}"))
skip_limit("2 GiB", "it needs 2 GiB of data, and ONNX's tools")
row("graph")
skip_limit("2 GB", "it is the limit of Protocol Buffers, and needs a model of that size")
row("numbers in a shape")
rejects_above("67,108,864", "1 to {n}", submit_compilation)
