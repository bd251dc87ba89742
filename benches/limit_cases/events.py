"""Checks the documented limits of triggers, alarms, logs and the audit log.

`row` selects a row of docs/reference/limits.md. Each check after it quotes a limit from that row, and
`rejects_above` also takes the expected error text. See `table.py` for options such as `at`, `step` and `config`.
"""

import json
from typing import Any

from .rig import LimitsCluster, encode_fields
from .samples import (
    block_store_folder,
    create_many_files,
    create_training_job,
    handler_endpoint,
    handler_model,
    numbered_names,
    submit_command,
)
from .table import (
    AT_MOST_MESSAGE,
    assert_rejected,
    check_limit,
    covered_by_test,
    rejects_above,
    rejects_when_full,
    row,
    section,
    truncates_to,
)

section("Clusters")


def create_trigger(cluster: LimitsCluster, number: int) -> None:
    if number == 0:
        cluster.cli("trigger create first --on command --changes tags.n -- true")
    else:
        cluster.apply("trigger", cluster.record("trigger", "first")["spec"])


def cause_events(cluster: LimitsCluster, count: int, overlap: str, setting: str = "") -> None:
    name = cluster.python("")
    command_line = "trigger create t --on command --changes tags.n --submit"
    cluster.cli(
        command_line,
        cluster.file(f"[run]\nname = 'r'\ncommand = 'true'\n{setting}", "a.toml"),
        overlap,
    )
    tag_request = {"kind": "command", "name": name, "remove": []}
    cluster.map_parallel(
        range(count), lambda n: cluster.command("tag", set={"n": str(n)}, **tag_request)
    )


def trigger_status(cluster: LimitsCluster) -> Any:
    return cluster.record("trigger", "t")["status"]


def count_runs_per_hour(cluster: LimitsCluster, count: int) -> int:
    cause_events(cluster, count, "--overlap=allow")
    cluster.wait_until(lambda: "runs in an hour" in json.dumps(trigger_status(cluster)))
    return int(trigger_status(cluster)["runs"])


def count_waiting_events(cluster: LimitsCluster, count: int) -> int:
    # The first event starts a run that never finishes.
    cause_events(cluster, count + 1, "--overlap=wait", "host-label.no = 'host'")
    cluster.wait_until(lambda: trigger_status(cluster)["lost"])
    return int(trigger_status(cluster)["waiting"])


row("triggers")
rejects_when_full("1,000", "{n} triggers", create_trigger, is_slow=True)
truncates_to("1,000 runs", count_runs_per_hour, is_slow=True)
truncates_to("10,000", count_waiting_events, is_slow=True)


def create_alarm(cluster: LimitsCluster, periods: int = 1, seconds: int = 60) -> str:
    rule = {"metric": {"namespace": "shop", "name": "orders"}, "statistic": "Average"}
    timing = {"period_seconds": seconds, "periods": periods}
    return cluster.apply("alarm", {"rule": rule | timing | {"comparison": "above", "threshold": 1}})


row("alarms")
rejects_when_full("1,000", "{n} alarms", lambda cluster, _: create_alarm(cluster), is_slow=True)
rejects_above("10,000", "1 to {n}", lambda cluster, n: create_alarm(cluster, periods=n))
rejects_above("7 days", "7 days", lambda cluster, n: create_alarm(cluster, seconds=n))


def put(cluster: LimitsCluster, data: list[dict[str, Any]], namespace: str = "") -> None:
    cluster.aws("cloudwatch").put_metric_data(
        Namespace=namespace or cluster.name(), MetricData=data
    )


def metrics(cluster: LimitsCluster, count: int) -> None:
    namespace = cluster.name()
    data = [{"MetricName": it, "Value": 1} for it in numbered_names(count)]
    for start in range(0, count, 1000):
        put(cluster, data[start : start + 1000], namespace)


def put_long_dimension(cluster: LimitsCluster, count: int) -> None:
    dimension = {"Name": "d", "Value": "v" * (count - 2)}
    put(cluster, [{"MetricName": "m", "Value": 1, "Dimensions": [dimension]}])


row("PutMetricData")
rejects_above(
    "1,000 data", "1 to {n}", lambda cluster, n: put(cluster, [{"MetricName": "m", "Value": 1}] * n)
)
rejects_above(
    "150",
    AT_MOST_MESSAGE,
    lambda cluster, n: put(cluster, [{"MetricName": "m", "Values": list(range(n))}]),
)
rejects_above("5,000", "{n}", metrics)
rejects_above("about 1,000 bytes", "bytes", put_long_dimension, step=25)


def start_canary_update(cluster: LimitsCluster, *options: str) -> None:
    cluster.cli(
        "deploy",
        handler_model(cluster),
        "--name",
        handler_endpoint(cluster),
        "--canary=50",
        *options,
    )


row("an update in steps")
rejects_above(
    "10",
    AT_MOST_MESSAGE,
    lambda cluster, n: start_canary_update(
        cluster, *(f"--alarm={create_alarm(cluster)}" for _ in range(n))
    ),
    at="untried",
)
rejects_above(
    "7 days",
    "7 days",
    lambda cluster, n: start_canary_update(cluster, f"--bake={n}s"),
    at="untried",
)


def watch_too_many_objects(cluster: LimitsCluster, limit: int) -> None:
    cluster.cli(
        "trigger create t --objects",
        create_many_files(cluster.folder / "in", limit + 1),
        "--",
        "true",
    )


def check_uri_batch_size(cluster: LimitsCluster, limit: int) -> None:
    folder = cluster.file("").with_name("in")
    folder.mkdir()
    for number in range(limit // (len(str(folder)) + 200) + 1):
        (folder / f"{number:0199}").touch()

    output_file = cluster.file("")
    options = f"--existing --batch=1000 --settle=0s --objects={folder} --pass=FILES=uris"
    cluster.cli(
        f"trigger create {cluster.name()} {options} -- sh -c", f'echo "$FILES" >> {output_file}'
    )

    cluster.wait_until(lambda: output_file.read_text().count("\n") == 2)
    assert limit - 2000 < max(map(len, output_file.read_text().splitlines())) <= limit + 2


row("objects for which a trigger")
rejects_above("1,000,000", "{n}", watch_too_many_objects, at="untried", step=0, is_slow=True)
BATCH_TRIGGER_COMMAND = "trigger create {} --objects s3://bucket/in --batch {} -- true"
rejects_above(
    "1,000",
    "1 to {n}",
    lambda cluster, n: cluster.cli(BATCH_TRIGGER_COMMAND.format(cluster.name(), n)),
)
check_limit("48 KiB", check_uri_batch_size)


def tags_in_event(cluster: LimitsCluster, tags: dict[str, str]) -> dict[str, str]:
    """Sets `tags` on a command and returns the tags included in the resulting event."""
    name = cluster.python("")
    output_file = cluster.file("")
    command_line = f"trigger create {cluster.name()} --on command --changes tags.a --filter"
    cluster.cli(
        command_line, f"name = {name}", "--", "sh", "-c", f"printenv CLUSTER_EVENT > {output_file}"
    )
    cluster.command("tag", kind="command", name=name, set=tags, remove=[])

    event = json.loads(cluster.wait_until(output_file.read_text))
    return {key: it for key, it in event.items() if key.startswith("tags.")}


def check_event_size(cluster: LimitsCluster, limit: int) -> None:
    event_tags = tags_in_event(
        cluster, dict.fromkeys(["a", *numbered_names(limit // 1000 + 1)], "x" * 1000)
    )
    assert limit - 2000 < sum(map(len, event_tags.values())) <= limit, len(event_tags)


row("facts of an event")
truncates_to(
    "2 KiB", lambda cluster, n: tags_in_event(cluster, {"a": "x" * n})["tags.a"].count("x")
)
check_limit("16 KiB", check_event_size)


def check_audit_backlog(cluster: LimitsCluster, limit: int) -> None:
    block_store_folder(cluster, "audit")
    event = {"time_ms": 1, "action": "a", "target": "t", "outcome": "changed", "count": 1}
    # The "witness" request adds events to the audit log. Stop one batch short of the limit.
    for _ in range(limit // 1000 - 1):
        cluster.command("witness", events=[event] * 1000)
    cluster.apply("project", {})

    cluster.command("witness", events=[event] * 1000)
    assert_rejected("audit log", lambda: cluster.apply("project", {}))


def audit_target_length(cluster: LimitsCluster, count: int) -> int:
    uri = f"s3://bucket/{'wide/' * 20}".ljust(count, "x")
    cluster.http("POST", f"/data/upload?uri={uri}", b"1", **cluster.browser)
    entry = cluster.wait_until(lambda: cluster.cli("--json audit -n 1", "wide/").strip())
    return len(json.loads(entry)["target"].rstrip("…"))


def audit_detail_length(cluster: LimitsCluster, count: int) -> int:
    tags = {"k" * count: "v"}
    cluster.command("tag", kind="project", name=cluster.apply("project", {}), set=tags, remove=[])
    return len(cluster.json("audit -n 1")["detail"].rstrip("…"))


row("entries of the audit log")
check_limit("200,000", check_audit_backlog, is_slow=True)
row("a text in such an entry")
truncates_to("256", audit_target_length)
truncates_to("1,024", audit_detail_length)
row("refusals that get")
covered_by_test(
    "20,000",
    "api/src/audit/sink.rs",
    "refusal_flood_is_aggregated_without_losing_counts_or_changes",
)


def search_logs(cluster: LimitsCluster, patterns: list[str]) -> None:
    name = cluster.python("print('a' * 9)")
    # Protobuf field 1 is the workload's name, and field 12 is a search pattern.
    cluster.call("Logs", encode_fields((1, name.encode()), *((12, it.encode()) for it in patterns)))


def check_line_truncation(cluster: LimitsCluster, limit: int) -> None:
    log = cluster.cli("logs", cluster.python(f"print('Q' * {limit}); print('R' * {limit + 1})"))
    assert log.count("Q") == limit and log.count("R") < limit and log.count("bytes cut]") == 1


row("one line of a log")
check_limit("8 KiB", check_line_truncation)
row("a search in a log")
rejects_above("64", AT_MOST_MESSAGE, lambda cluster, n: search_logs(cluster, ["a"] * n))
rejects_above("4 KiB", "and {n}", lambda cluster, n: search_logs(cluster, ["a|".ljust(n, "b")]))

LOG_GROUP = {"logGroupName": "/aws/sagemaker/TrainingJobs"}


def fetch_log_events(cluster: LimitsCluster, lines: int, width: int) -> list[str]:
    name = create_training_job(cluster, f"yes $(printf %0{width}d 0) | head -n {lines}")
    cluster.cli("logs --follow", name)
    log_events = cluster.aws("logs").filter_log_events(**LOG_GROUP, logStreamNamePrefix=f"{name}/")[
        "events"
    ]
    return [it["message"] for it in log_events]


def check_log_response_size(cluster: LimitsCluster, limit: int) -> None:
    assert limit - 1024 < sum(map(len, fetch_log_events(cluster, limit // 1024 + 1, 1024))) <= limit


def count_log_streams(cluster: LimitsCluster, count: int) -> int:
    for name in [
        create_training_job(cluster, "echo", it) for it in numbered_names(count, "streams")
    ]:
        cluster.cli("logs --follow", name)
    response = cluster.aws("logs").describe_log_streams(**LOG_GROUP, logStreamNamePrefix="streams")
    return len(response["logStreams"])


def list_streams_of_many_jobs(cluster: LimitsCluster, count: int) -> None:
    cluster.cli("drain w1")
    spec = cluster.record("command", create_training_job(cluster, "true", "first"))["spec"]
    cluster.map_parallel(
        range(count - 1), lambda _: submit_command(cluster, **spec | {"name": cluster.name()})
    )
    cluster.aws("logs").describe_log_streams(**LOG_GROUP)


row("a response of CloudWatch Logs")
truncates_to("10,000 events", lambda cluster, n: len(fetch_log_events(cluster, n, 1)))
check_limit("1 MiB", check_log_response_size)
truncates_to("50 streams", count_log_streams, is_slow=True)
rejects_above(
    "10,000 jobs", "more than {n} jobs", list_streams_of_many_jobs, at="untried", is_slow=True
)

row("logs of a task")
covered_by_test(
    "worker.log_bytes",
    "worker/tests/worker/tasks.rs",
    "a_flood_of_output_is_bounded_and_stalls_nothing",
)
