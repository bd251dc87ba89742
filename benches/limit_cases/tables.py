"""Checks the documented limits of data preparation flows and model monitors.

`row` selects a row of docs/reference/limits.md. Each check after it quotes a limit from that row, and
`rejects_above` also takes the expected error text. See `table.py` for options such as `at`, `step` and `config`.
"""

import json
import re
from collections.abc import Iterable
from typing import Any

from .rig import LimitsCluster, RejectedError
from .samples import handler_endpoint, numbered_names
from .table import (
    AT_MOST_MESSAGE,
    check_limit,
    covered_by_test,
    rejects_above,
    row,
    section,
    skip_limit,
    truncates_to,
)

section("Flows")


def format_csv(header: str, rows: Iterable[object]) -> str:
    return "\n".join([header, *map(str, rows), ""])


def wide_csv(columns: int, rows: int = 2, shift: int = 0) -> str:
    return format_csv(
        ",".join(numbered_names(columns)),
        (",".join([str(n + shift)] * columns) for n in range(rows)),
    )


def run_flow(c: LimitsCluster, table: str, *steps: dict[str, Any], more: str = "") -> str:
    lines = [f"name = '{c.name()}'", f"source.uri = '{c.file(table, 'a.csv')}'", more]
    for step in steps:
        lines += ["[[steps]]", *(f"{key} = {json.dumps(it)}" for key, it in step.items())]
    return c.cli("flow run", c.file("\n".join(lines), "flow.toml"))


def save_flow(c: LimitsCluster, uri: str, *steps: dict[str, Any], **extra_fields: Any) -> str:
    return c.apply("flow", {"file": {"source": {"uri": uri}, "steps": steps, **extra_fields}})


def run_step_with_classes(c: LimitsCluster, count: int, **step: Any) -> None:
    run_flow(c, format_csv("a", numbered_names(count) * 5), step)


def join_large_table(cluster: LimitsCluster, count: int) -> None:
    table_setting = f"tables.other.uri = '{cluster.file(format_csv('a,b', (f'{n},1' for n in range(count))), 'b.csv')}'"
    if "rows" in "".join(
        re.findall("more than.*", log := run_flow(cluster, "a\n1\n", JOIN_STEP, more=table_setting))
    ):
        raise RejectedError(log)


def wait_for_preview(cluster: LimitsCluster, name: str, **query: Any) -> str:
    """Returns the flow editor's text once it shows the preview or a failure."""

    def finished_page() -> str:
        page = re.sub("<.*?>", " ", cluster.page(f"/flows/{name}", **query))
        return page if "Distinct" in page or "slow step" in page else ""

    return cluster.wait_until(finished_page)


def count_preview_rows(cluster: LimitsCluster, name: str) -> int:
    """Returns the preview's row count after the last step."""
    return int(re.findall(r"(\d+) × \d+", wait_for_preview(cluster, name))[-1])


def count_joined_preview_rows(cluster: LimitsCluster, count: int) -> int:
    """Joins one source row with `count` matching rows, and returns how many the preview shows."""
    tables = {"other": {"uri": cluster.upload(format_csv("a,b", ["1,1"] * count), "b.csv")}}
    return count_preview_rows(
        cluster, save_flow(cluster, cluster.upload("a\n1\n", "a.csv"), JOIN_STEP, tables=tables)
    )


def check_preview_timeout(cluster: LimitsCluster, seconds: int) -> None:
    endless_step = {"type": "sql", "query": "SELECT sleep_ms(999999) AS a"}
    assert "more than 1 min" in wait_for_preview(
        cluster, save_flow(cluster, cluster.upload("a\n1\n", "a.csv"), endless_step)
    )


JOIN_STEP = {"type": "join", "table": "other", "on": ["a"]}
ENCODE_STEP = {"type": "encode", "columns": ["a"]}
row("steps; the flow")
rejects_above(
    "100",
    AT_MOST_MESSAGE,
    lambda cluster, n: run_flow(cluster, "a\n1\n", *[{"type": "drop", "columns": []}] * n),
    at="passes",
)
rejects_above(
    "64 KiB",
    "and {n}",
    lambda cluster, n: run_flow(
        cluster, "a\n1\n", {"type": "sql", "query": "FROM data".ljust(n - 300)}
    ),
    step=300,
)
row("columns, at any step")
rejects_above(
    "2,000", "2,000 columns", lambda cluster, n: run_flow(cluster, wide_csv(n)), is_slow=True
)
rejects_above(
    "2,000",
    "2,000 columns",
    lambda cluster, n: run_flow(
        cluster, wide_csv(n - 1), {"type": "formula", "name": "a", "expression": "1"}
    ),
    at="untried",
)
row("a row of CSV")
rejects_above(
    "2 MiB",
    "2 MiB",
    lambda cluster, n: run_flow(cluster, format_csv("a", ["b", "a" * (n - 9)])),
    step=10,
)
rejects_above(
    "2 MiB",
    "2 MiB",
    lambda cluster, n: run_flow(cluster, format_csv("a", ["b", "a" * 3 * n])),
    at="untried",
)
row("categories of a column")
rejects_above(
    "1,000", "more than 1,000", lambda cluster, n: run_step_with_classes(cluster, n, **ENCODE_STEP)
)
rejects_above(
    "100,000",
    "more than 100,000",
    lambda cluster, n: run_step_with_classes(cluster, n, **ENCODE_STEP, method="ordinal"),
    at="untried",
)
row("classes of a split")
rejects_above(
    "1,000",
    "1 to 1,000",
    lambda cluster, n: run_step_with_classes(
        cluster, n, type="split", method="stratified", column="a"
    ),
)
rejects_above(
    "1,000",
    "1 to 1,000",
    lambda cluster, n: run_step_with_classes(cluster, n, type="balance", column="a"),
)
rejects_above(
    "100",
    "to {n}",
    lambda cluster, n: run_flow(
        cluster, format_csv("a", range(999)), {"type": "bin", "columns": ["a"], "bins": n}
    ),
)
row("rows of a joined table")
rejects_above("2,000,000", "more than 2,000,000", join_large_table, at="untried", is_slow=True)
row("rows of a preview")
truncates_to(
    "10,000",
    lambda cluster, n: count_preview_rows(
        cluster, save_flow(cluster, cluster.upload(format_csv("a", range(n)), "a.csv"))
    ),
)
truncates_to("1,000,000", count_joined_preview_rows, is_slow=True)
row("a preview in the console")
check_limit("60 seconds", check_preview_timeout, waits=True)
truncates_to(
    "200",
    lambda cluster, n: int(
        re.findall(
            r"the first (\d+) columns",
            wait_for_preview(cluster, save_flow(cluster, cluster.upload(wide_csv(n), "a.csv"))),
        )[0]
    ),
)

section("Monitors")


def create_monitor(cluster: LimitsCluster, *options: str) -> str:
    line = f"monitor create -d {handler_endpoint(cluster, '--capture=100')} --name={(name := cluster.name())}"
    cluster.cli(line, f"--baseline={cluster.upload(wide_csv(2), 'a.csv')}", *options)
    return name


def create_quality_monitor(cluster: LimitsCluster, *options: str) -> str:
    return create_monitor(cluster, "--watch=quality", "--label=w0", *options)


def compare_shifted_tables(cluster: LimitsCluster, columns: int) -> Any:
    tables = [cluster.upload(wide_csv(columns, 200, shift), "a.csv") for shift in (0, 999)]
    cluster.cli("monitor compare --allow-violations --name", name := cluster.name(), *tables)
    return cluster.record("analysis", name)["status"]["findings"]


def run_bias_analysis(cluster: LimitsCluster, facet_count: int) -> None:
    data = cluster.upload(
        format_csv(
            "y,facet", (f"{n % 2},{it}" for n, it in enumerate(numbered_names(facet_count) * 3))
        ),
        "a.csv",
    )
    cluster.cli(
        "clarify --label=y --positive=1 --facet=facet --data", data, "--name", cluster.name()
    )


WINDOW_TEST = (
    "coordinator/src/task_handlers/window.rs",
    "excess_files_wait_for_the_next_window_and_listings_cover_one_day",
)
row("new files in a window")
covered_by_test("200,000", *WINDOW_TEST)
row("delay of a captured file")
covered_by_test("24 hours", *WINDOW_TEST)
row("offsets of a window")
rejects_above(
    "90 days",
    "at most 90d",
    lambda cluster, n: create_quality_monitor(cluster, f"--labels-within={n}s"),
)
row("runs that count")
rejects_above("100", "1 to {n}", lambda cluster, n: create_monitor(cluster, f"--alarm-after=1/{n}"))
row("in the record")
truncates_to("20", lambda cluster, n: len(compare_shifted_tables(cluster, n)["violations"]))
truncates_to(
    "200", lambda cluster, n: len(compare_shifted_tables(cluster, n)["metrics"]), is_slow=True
)
row("metrics of a run")
skip_limit("5,000", "it needs a window of captured requests with thousands of columns")
row("file for cluster monitor labels")
rejects_above(
    "256 MiB",
    "more than 256 MiB",
    lambda cluster, n: cluster.cli(
        "monitor labels", create_quality_monitor(cluster), cluster.file("", size=n)
    ),
    at="untried",
)
MONITOR_LIMIT_TESTS = "python/tests/monitor/test_monitor_limits.py"
row("a row of the data")
covered_by_test(
    "8 MiB", MONITOR_LIMIT_TESTS, "test_an_oversized_last_row_is_rejected_rather_than_dropped"
)
row("columns; classes")
rejects_above("2,000", "2,000 columns", compare_shifted_tables, at="untried")
covered_by_test("2,000", MONITOR_LIMIT_TESTS, "test_class_count_limit")
row("values of a facet")
rejects_above("100", "more than {n}", run_bias_analysis, at="untried")
covered_by_test("5,000", MONITOR_LIMIT_TESTS, "test_subgroup_count_limit")
row("rows of the baseline")
covered_by_test("1,000", MONITOR_LIMIT_TESTS, "test_shap_baseline_row_limit")
