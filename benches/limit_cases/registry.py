"""Checks the documented limits of the model registry.

`row` selects a row of docs/reference/limits.md. Each check after it quotes a limit from that row, and
`rejects_above` also takes the expected error text. See `table.py` for options such as `at`, `step` and `config`.
"""

import json
from typing import Any

from .rig import LimitsCluster
from .samples import handler_model, language_model, numbered_names, size
from .table import (
    AT_MOST_MESSAGE,
    assert_rejected,
    check_limit,
    rejects_above,
    rejects_when_full,
    row,
    section,
    skip_limit,
    truncates_to,
)

section("The model registry")


def create_group(cluster: LimitsCluster, **spec: Any) -> None:
    cluster.apply("model-group", spec)


def register_model(cluster: LimitsCluster, *options: str) -> str:
    cluster.cli("register", handler_model(cluster), "--group", name := cluster.name(), *options)
    return f"{name}:1"


def set_long_description(cluster: LimitsCluster, count: int) -> None:
    cluster.apply(
        "model",
        {
            "edit": {
                "version": register_model(cluster),
                "description": "a" * (count - size({"description": ""})),
            }
        },
    )


def count_retained_reviews(cluster: LimitsCluster, count: int) -> int:
    version = register_model(cluster)
    for number in range(count):
        cluster.apply(
            "model",
            {"edit": {"version": version, "approval": ["approved", "rejected"][number % 2]}},
        )
    return len(cluster.record("model", version)["status"]["reviews"])


def check_rollback_limit(cluster: LimitsCluster, limit: int) -> None:
    for _ in range(limit + 2):
        cluster.cli(
            "register",
            language_model(cluster),
            "--group=versions",
            f"--description={cluster.name()}",
        )
        cluster.cli("deploy versions --name=e")

    for _ in range(limit):
        cluster.cli("rollback e")
    assert_rejected("earlier", lambda: cluster.cli("rollback e"))


def count_imported_metrics(cluster: LimitsCluster, count: int, length: int = 0) -> int:
    """Returns how many values of a model quality report become metrics."""
    report = json.dumps({"metrics": dict.fromkeys(numbered_names(count), 1)}).ljust(length)
    source = {"ContentType": "application/json", "S3Uri": cluster.upload(report, "a.json")}
    cluster.aws("sagemaker").create_model_package_group(
        ModelPackageGroupName=(name := cluster.name())
    )
    cluster.aws("sagemaker").create_model_package(
        ModelPackageGroupName=name, ModelMetrics={"ModelQuality": {"Statistics": source}}
    )

    return sum(
        f'"{it}"' in json.dumps(cluster.record("model", f"{name}:1"))
        for it in numbered_names(count)
    )


def report(c: LimitsCluster, limit: int) -> None:
    assert (count_imported_metrics(c, 1, limit), count_imported_metrics(c, 1, limit + 1)) == (1, 0)


row("groups")
rejects_when_full(
    "50,000", "{n} model-groups", lambda cluster, _: create_group(cluster), is_slow=True
)
rejects_above(
    "200",
    AT_MOST_MESSAGE,
    lambda cluster, n: register_model(cluster, *(f"--alias={it}" for it in numbered_names(n))),
)
rejects_above(
    "256",
    "{n} characters",
    lambda cluster, n: cluster.mlflow("registered-models/create", name="a" * n),
)
rejects_above(
    "64 KiB",
    AT_MOST_MESSAGE,
    lambda cluster, n: create_group(cluster, description="a" * (n - 80)),
    step=80,
)
row("description, metrics")
rejects_above("256 KiB", AT_MOST_MESSAGE, set_long_description)
row("decisions")
truncates_to("100", count_retained_reviews)
rejects_above(
    "1,024",
    AT_MOST_MESSAGE,
    lambda cluster, n: cluster.cli("approve", register_model(cluster), "--reason", "a" * n),
)
row("times in which")
skip_limit("1,000", "it needs 2,000 updates of an endpoint, one after another")
row("rollbacks")
check_limit("20", check_rollback_limit, is_slow=True)
row("report of ModelMetrics")
check_limit("1 MiB", report)
truncates_to("100", count_imported_metrics)
