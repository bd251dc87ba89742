"""Clusters: triggers, alarms, logs and the audit log."""

import json
from typing import Any

from .rig import Cluster, encode
from .samples import block, endpoint, handler, many_files, submit, training_job, words
from .table import MOST, fills, holds, keeps, refusal, refuses, row, section, tested

section("Clusters")


def trigger(c: Cluster, number: int) -> None:
    if number == 0:
        c.cli("trigger create first --on command --changes tags.n -- true")
    else:
        c.apply("trigger", c.record("trigger", "first")["spec"])


def cause_events(c: Cluster, count: int, overlap: str, setting: str = "") -> None:
    name = c.python("")
    line = "trigger create t --on command --changes tags.n --submit"
    c.cli(line, c.file(f"[run]\nname = 'r'\ncommand = 'true'\n{setting}", "a.toml"), overlap)
    tag = {"kind": "command", "name": name, "remove": []}
    c.each(range(count), lambda n: c.command("tag", set={"n": str(n)}, **tag))


def status(c: Cluster) -> Any:
    return c.record("trigger", "t")["status"]


def runs_in_an_hour(c: Cluster, count: int) -> int:
    cause_events(c, count, "--overlap=allow")
    c.until(lambda: "runs in an hour" in json.dumps(status(c)))
    return int(status(c)["runs"])


def waiting_events(c: Cluster, count: int) -> int:
    # The first one starts a run that never ends.
    cause_events(c, count + 1, "--overlap=wait", "host-label.no = 'host'")
    c.until(lambda: status(c)["lost"])
    return int(status(c)["waiting"])


row("triggers")
fills("1,000", "{n} triggers", trigger, is_slow=True)
keeps("1,000 runs", runs_in_an_hour, is_slow=True)
keeps("10,000", waiting_events, is_slow=True)


def alarm(c: Cluster, periods: int = 1, seconds: int = 60) -> str:
    rule = {"metric": {"namespace": "shop", "name": "orders"}, "statistic": "Average"}
    timing = {"period_seconds": seconds, "periods": periods}
    return c.apply("alarm", {"rule": rule | timing | {"comparison": "above", "threshold": 1}})


row("alarms")
fills("1,000", "{n} alarms", lambda c, _: alarm(c), is_slow=True)
refuses("10,000", "1 to {n}", lambda c, n: alarm(c, periods=n))
refuses("7 days", "7 days", lambda c, n: alarm(c, seconds=n))


def put(c: Cluster, data: list[dict[str, Any]], namespace: str = "") -> None:
    c.aws("cloudwatch").put_metric_data(Namespace=namespace or c.name(), MetricData=data)


def metrics(c: Cluster, count: int) -> None:
    namespace, data = c.name(), [{"MetricName": it, "Value": 1} for it in words(count)]
    for start in range(0, count, 1000):
        put(c, data[start : start + 1000], namespace)


def dimensions(c: Cluster, count: int) -> None:
    dimension = {"Name": "d", "Value": "v" * (count - 2)}
    put(c, [{"MetricName": "m", "Value": 1, "Dimensions": [dimension]}])


row("PutMetricData")
refuses("1,000 data", "1 to {n}", lambda c, n: put(c, [{"MetricName": "m", "Value": 1}] * n))
refuses("150", MOST, lambda c, n: put(c, [{"MetricName": "m", "Values": list(range(n))}]))
refuses("5,000", "{n}", metrics)
refuses("about 1,000 bytes", "bytes", dimensions, step=25)


def update(c: Cluster, *options: str) -> None:
    c.cli("deploy", handler(c), "--name", endpoint(c), "--canary=50", *options)


row("an update in steps")
refuses(
    "10", MOST, lambda c, n: update(c, *(f"--alarm={alarm(c)}" for _ in range(n))), at="untried"
)
refuses("7 days", "7 days", lambda c, n: update(c, f"--bake={n}s"), at="untried")


def too_many_objects(c: Cluster, limit: int) -> None:
    c.cli("trigger create t --objects", many_files(c.folder / "in", limit + 1), "--", "true")


def addresses(c: Cluster, limit: int) -> None:
    folder = c.file("").with_name("in")
    folder.mkdir()
    for number in range(limit // (len(str(folder)) + 200) + 1):
        (folder / f"{number:0199}").touch()
    out = c.file("")
    options = f"--existing --batch=1000 --settle=0s --objects={folder} --pass=FILES=uris"
    c.cli(f"trigger create {c.name()} {options} -- sh -c", f'echo "$FILES" >> {out}')
    c.until(lambda: out.read_text().count("\n") == 2)
    assert limit - 2000 < max(map(len, out.read_text().splitlines())) <= limit + 2


row("objects for which a trigger")
refuses("1,000,000", "{n}", too_many_objects, at="untried", step=0, is_slow=True)
BATCH = "trigger create {} --objects s3://bucket/in --batch {} -- true"
refuses("1,000", "1 to {n}", lambda c, n: c.cli(BATCH.format(c.name(), n)))
holds("48 KiB", addresses)


def facts(c: Cluster, tags: dict[str, str]) -> dict[str, str]:
    """The tags that an event tells."""
    name, out = c.python(""), c.file("")
    line = f"trigger create {c.name()} --on command --changes tags.a --filter"
    c.cli(line, f"name = {name}", "--", "sh", "-c", f"printenv CLUSTER_EVENT > {out}")
    c.command("tag", kind="command", name=name, set=tags, remove=[])
    found = json.loads(c.until(out.read_text))
    return {key: it for key, it in found.items() if key.startswith("tags.")}


def many_facts(c: Cluster, limit: int) -> None:
    found = facts(c, dict.fromkeys(["a", *words(limit // 1000 + 1)], "x" * 1000))
    assert limit - 2000 < sum(map(len, found.values())) <= limit, len(found)


row("facts of an event")
keeps("2 KiB", lambda c, n: facts(c, {"a": "x" * n})["tags.a"].count("x"))
holds("16 KiB", many_facts)


def pending(c: Cluster, limit: int) -> None:
    block(c, "audit")
    event = {"time_ms": 1, "action": "a", "target": "t", "outcome": "changed", "count": 1}
    for _ in range(limit // 1000 - 1):
        c.command("witness", events=[event] * 1000)
    c.apply("project", {})
    c.command("witness", events=[event] * 1000)
    refusal("audit log", lambda: c.apply("project", {}))


def target(c: Cluster, count: int) -> int:
    uri = f"s3://bucket/{'wide/' * 20}".ljust(count, "x")
    c.http("POST", f"/data/upload?uri={uri}", b"1", **c.browser)
    found = c.until(lambda: c.cli("--json audit -n 1", "wide/").strip())
    return len(json.loads(found)["target"].rstrip("…"))


def detail(c: Cluster, count: int) -> int:
    tags = {"k" * count: "v"}
    c.command("tag", kind="project", name=c.apply("project", {}), set=tags, remove=[])
    return len(c.json("audit -n 1")["detail"].rstrip("…"))


row("entries of the audit log")
holds("200,000", pending, is_slow=True)
row("a text in such an entry")
keeps("256", target)
keeps("1,024", detail)
row("refusals that get")
tested(
    "20,000",
    "api/src/audit/sink.rs",
    "a_flood_is_counted_completely_in_few_entries_and_hides_no_change",
)


def search(c: Cluster, patterns: list[str]) -> None:
    name = c.python("print('a' * 9)")
    c.call("Logs", encode((1, name.encode()), *((12, it.encode()) for it in patterns)))


def long_line(c: Cluster, limit: int) -> None:
    log = c.cli("logs", c.python(f"print('Q' * {limit}); print('R' * {limit + 1})"))
    assert log.count("Q") == limit and log.count("R") < limit and log.count("bytes cut]") == 1


row("one line of a log")
holds("8 KiB", long_line)
row("a search in a log")
refuses("64", MOST, lambda c, n: search(c, ["a"] * n))
refuses("4 KiB", "and {n}", lambda c, n: search(c, ["a|".ljust(n, "b")]))

GROUP = {"logGroupName": "/aws/sagemaker/TrainingJobs"}


def events(c: Cluster, lines: int, width: int) -> list[str]:
    name = training_job(c, f"yes $(printf %0{width}d 0) | head -n {lines}")
    c.cli("logs --follow", name)
    found = c.aws("logs").filter_log_events(**GROUP, logStreamNamePrefix=f"{name}/")["events"]
    return [it["message"] for it in found]


def text(c: Cluster, limit: int) -> None:
    assert limit - 1024 < sum(map(len, events(c, limit // 1024 + 1, 1024))) <= limit


def streams(c: Cluster, count: int) -> int:
    for name in [training_job(c, "echo", it) for it in words(count, "streams")]:
        c.cli("logs --follow", name)
    found = c.aws("logs").describe_log_streams(**GROUP, logStreamNamePrefix="streams")
    return len(found["logStreams"])


def jobs(c: Cluster, count: int) -> None:
    c.cli("drain w1")
    spec = c.record("command", training_job(c, "true", "first"))["spec"]
    c.each(range(count - 1), lambda _: submit(c, **spec | {"name": c.name()}))
    c.aws("logs").describe_log_streams(**GROUP)


row("a response of CloudWatch Logs")
keeps("10,000 events", lambda c, n: len(events(c, n, 1)))
holds("1 MiB", text)
keeps("50 streams", streams, is_slow=True)
refuses("10,000 jobs", "more than {n} jobs", jobs, at="untried", is_slow=True)

row("logs of a task")
tested(
    "worker.log_bytes",
    "worker/tests/worker/tasks.rs",
    "a_flood_of_output_is_bounded_and_stalls_nothing",
)
