"""The model registry."""

import json
from typing import Any

from .rig import Cluster
from .samples import handler, language_model, size, words
from .table import MOST, fills, holds, keeps, refusal, refuses, row, section, untried

section("The model registry")


def group(c: Cluster, **spec: Any) -> None:
    c.apply("model-group", spec)


def register(c: Cluster, *options: str) -> str:
    c.cli("register", handler(c), "--group", name := c.name(), *options)
    return f"{name}:1"


def about(c: Cluster, count: int) -> None:
    c.apply(
        "model",
        {
            "edit": {
                "version": register(c),
                "description": "a" * (count - size({"description": ""})),
            }
        },
    )


def decisions(c: Cluster, count: int) -> int:
    version = register(c)
    for number in range(count):
        c.apply(
            "model",
            {"edit": {"version": version, "approval": ["approved", "rejected"][number % 2]}},
        )
    return len(c.record("model", version)["status"]["reviews"])


def rollbacks(c: Cluster, limit: int) -> None:
    for _ in range(limit + 2):
        c.cli("register", language_model(c), "--group=versions", f"--description={c.name()}")
        c.cli("deploy versions --name=e")
    for _ in range(limit):
        c.cli("rollback e")
    refusal("earlier", lambda: c.cli("rollback e"))


def numbers(c: Cluster, count: int, length: int = 0) -> int:
    """How many numbers of a report become metrics."""
    report = json.dumps({"metrics": dict.fromkeys(words(count), 1)}).ljust(length)
    source = {"ContentType": "application/json", "S3Uri": c.upload(report, "a.json")}
    c.aws("sagemaker").create_model_package_group(ModelPackageGroupName=(name := c.name()))
    c.aws("sagemaker").create_model_package(
        ModelPackageGroupName=name, ModelMetrics={"ModelQuality": {"Statistics": source}}
    )
    return sum(f'"{it}"' in json.dumps(c.record("model", f"{name}:1")) for it in words(count))


def report(c: Cluster, limit: int) -> None:
    assert (numbers(c, 1, limit), numbers(c, 1, limit + 1)) == (1, 0)


row("groups")
fills("50,000", "{n} model-groups", lambda c, _: group(c), is_slow=True)
refuses("200", MOST, lambda c, n: register(c, *(f"--alias={it}" for it in words(n))))
refuses("256", "{n} characters", lambda c, n: c.mlflow("registered-models/create", name="a" * n))
refuses("64 KiB", MOST, lambda c, n: group(c, description="a" * (n - 80)), step=80)
row("description, metrics")
refuses("256 KiB", MOST, about)
row("decisions")
keeps("100", decisions)
refuses("1,024", MOST, lambda c, n: c.cli("approve", register(c), "--reason", "a" * n))
row("times in which")
untried("1,000", "it needs 2,000 updates of an endpoint, one after another")
row("rollbacks")
holds("20", rollbacks, is_slow=True)
row("report of ModelMetrics")
holds("1 MiB", report)
keeps("100", numbers)
