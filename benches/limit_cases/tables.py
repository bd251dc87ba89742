"""Flows and monitors."""

import json
import re
from collections.abc import Iterable
from typing import Any

from .rig import Cluster, Refused
from .samples import endpoint, words
from .table import MOST, holds, keeps, refuses, row, section, tested, untried

section("Flows")


def csv(header: str, rows: Iterable[object]) -> str:
    return "\n".join([header, *map(str, rows), ""])


def wide(columns: int, rows: int = 2, shift: int = 0) -> str:
    return csv(
        ",".join(words(columns)), (",".join([str(n + shift)] * columns) for n in range(rows))
    )


def flow(c: Cluster, table: str, *steps: dict[str, Any], more: str = "") -> str:
    lines = [f"name = '{c.name()}'", f"source.uri = '{c.file(table, 'a.csv')}'", more]
    for step in steps:
        lines += ["[[steps]]", *(f"{key} = {json.dumps(it)}" for key, it in step.items())]
    return c.cli("flow run", c.file("\n".join(lines), "flow.toml"))


def save(c: Cluster, uri: str, *steps: dict[str, Any], **more: Any) -> str:
    return c.apply("flow", {"file": {"source": {"uri": uri}, "steps": steps, **more}})


def classes(c: Cluster, count: int, **step: Any) -> None:
    flow(c, csv("a", words(count) * 5), step)


def joined(c: Cluster, count: int) -> None:
    other = f"tables.other.uri = '{c.file(csv('a,b', (f'{n},1' for n in range(count))), 'b.csv')}'"
    if "rows" in "".join(re.findall("more than.*", log := flow(c, "a\n1\n", JOIN, more=other))):
        raise Refused(log)


def preview(c: Cluster, name: str, **query: Any) -> str:
    """The text of the editor, when it has the preview or a failure."""

    def text() -> str:
        page = re.sub("<.*?>", " ", c.page(f"/flows/{name}", **query))
        return page if "Distinct" in page or "slow step" in page else ""

    return c.until(text)


def previewed(c: Cluster, name: str) -> int:
    """The rows after the last step."""
    return int(re.findall(r"(\d+) × \d+", preview(c, name))[-1])


def other_rows(c: Cluster, count: int) -> int:
    """The row of the source matches all of them."""
    tables = {"other": {"uri": c.upload(csv("a,b", ["1,1"] * count), "b.csv")}}
    return previewed(c, save(c, c.upload("a\n1\n", "a.csv"), JOIN, tables=tables))


def slow_preview(c: Cluster, seconds: int) -> None:
    forever = {"type": "sql", "query": "SELECT sleep_ms(999999) AS a"}
    assert "more than 1 min" in preview(c, save(c, c.upload("a\n1\n", "a.csv"), forever))


JOIN = {"type": "join", "table": "other", "on": ["a"]}
ENCODE = {"type": "encode", "columns": ["a"]}
row("steps; the flow")
refuses(
    "100", MOST, lambda c, n: flow(c, "a\n1\n", *[{"type": "drop", "columns": []}] * n), at="passes"
)
refuses(
    "64 KiB",
    "and {n}",
    lambda c, n: flow(c, "a\n1\n", {"type": "sql", "query": "FROM data".ljust(n - 300)}),
    step=300,
)
row("columns, at any step")
refuses("2,000", "2,000 columns", lambda c, n: flow(c, wide(n)), is_slow=True)
refuses(
    "2,000",
    "2,000 columns",
    lambda c, n: flow(c, wide(n - 1), {"type": "formula", "name": "a", "expression": "1"}),
    at="untried",
)
row("a row of CSV")
refuses("2 MiB", "2 MiB", lambda c, n: flow(c, csv("a", ["b", "a" * (n - 9)])), step=10)
refuses("2 MiB", "2 MiB", lambda c, n: flow(c, csv("a", ["b", "a" * 3 * n])), at="untried")
row("categories of a column")
refuses("1,000", "more than 1,000", lambda c, n: classes(c, n, **ENCODE))
refuses(
    "100,000",
    "more than 100,000",
    lambda c, n: classes(c, n, **ENCODE, method="ordinal"),
    at="untried",
)
row("classes of a split")
refuses(
    "1,000", "1 to 1,000", lambda c, n: classes(c, n, type="split", method="stratified", column="a")
)
refuses("1,000", "1 to 1,000", lambda c, n: classes(c, n, type="balance", column="a"))
refuses(
    "100",
    "to {n}",
    lambda c, n: flow(c, csv("a", range(999)), {"type": "bin", "columns": ["a"], "bins": n}),
)
row("rows of a joined table")
refuses("2,000,000", "more than 2,000,000", joined, at="untried", is_slow=True)
row("rows of a preview")
keeps("10,000", lambda c, n: previewed(c, save(c, c.upload(csv("a", range(n)), "a.csv"))))
keeps("1,000,000", other_rows, is_slow=True)
row("a preview in the console")
holds("60 seconds", slow_preview, waits=True)
keeps(
    "200",
    lambda c, n: int(
        re.findall(r"the first (\d+) columns", preview(c, save(c, c.upload(wide(n), "a.csv"))))[0]
    ),
)

section("Monitors")


def monitor(c: Cluster, *options: str) -> str:
    line = f"monitor create -d {endpoint(c, '--capture=100')} --name={(name := c.name())}"
    c.cli(line, f"--baseline={c.upload(wide(2), 'a.csv')}", *options)
    return name


def labelled(c: Cluster, *options: str) -> str:
    return monitor(c, "--watch=quality", "--label=w0", *options)


def compare(c: Cluster, columns: int) -> Any:
    tables = [c.upload(wide(columns, 200, shift), "a.csv") for shift in (0, 999)]
    c.cli("monitor compare --allow-violations --name", name := c.name(), *tables)
    return c.record("analysis", name)["status"]["findings"]


def clarify(c: Cluster, values: int) -> None:
    data = c.upload(
        csv("y,facet", (f"{n % 2},{it}" for n, it in enumerate(words(values) * 3))), "a.csv"
    )
    c.cli("clarify --label=y --positive=1 --facet=facet --data", data, "--name", c.name())


WINDOW = (
    "coordinator/src/task_handlers/window.rs",
    "files_beyond_a_window_wait_and_listings_go_back_for_a_day",
)
row("new files in a window")
tested("200,000", *WINDOW)
row("delay of a captured file")
tested("24 hours", *WINDOW)
row("offsets of a window")
refuses("90 days", "at most 90d", lambda c, n: labelled(c, f"--labels-within={n}s"))
row("runs that count")
refuses("100", "1 to {n}", lambda c, n: monitor(c, f"--alarm-after=1/{n}"))
row("in the record")
keeps("20", lambda c, n: len(compare(c, n)["violations"]))
keeps("200", lambda c, n: len(compare(c, n)["metrics"]), is_slow=True)
row("metrics of a run")
untried("5,000", "it needs a window of captured requests with thousands of columns")
row("file for cluster monitor labels")
refuses(
    "256 MiB",
    "more than 256 MiB",
    lambda c, n: c.cli("monitor labels", labelled(c), c.file("", size=n)),
    at="untried",
)
LIMITS = "python/tests/monitor/test_monitor_limits.py"
row("a row of the data")
tested("8 MiB", LIMITS, "test_a_long_last_row_is_not_left_out")
row("columns; classes")
refuses("2,000", "2,000 columns", compare, at="untried")
tested("2,000", LIMITS, "test_classes")
row("values of a facet")
refuses("100", "more than {n}", clarify, at="untried")
tested("5,000", LIMITS, "test_subgroups")
row("rows of the baseline")
tested("1,000", LIMITS, "test_rows_of_a_baseline")
