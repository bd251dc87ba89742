"""Checks the documented limits of metrics, artifacts and run tracking.

`row` selects a row of docs/reference/limits.md. Each check after it quotes a limit from that row, and
`rejects_above` also takes the expected error text. See `table.py` for options such as `at`, `step` and `config`.
"""

import json
import os
import re
import struct
import subprocess
import time
from pathlib import Path
from typing import Any

from .rig import LimitsCluster, RejectedError, encode_fields, read_response
from .samples import (
    MIB,
    block_store_folder,
    create_many_files,
    fetch_curves,
    numbered_flags,
    numbered_names,
)
from .table import (
    AT_MOST_MESSAGE,
    assert_rejected,
    assert_times_out,
    check_limit,
    rejects_above,
    row,
    section,
    skip_limit,
    truncates_to,
)

section("Metrics")


def write_metric_lines(cluster: LimitsCluster, lines_expression: str) -> tuple[dict[str, int], str]:
    """Runs a script that writes the expression's lines to its metrics file. Returns the point count per metric and
    the log.
    """
    file = "open(os.environ['CLUSTER_METRICS_FILE'], 'a')"
    name = cluster.python(
        f"import json, os\nwith {file} as f: f.writelines(it + '\\n' for it in {lines_expression})"
    )
    return count_points(cluster, name), cluster.cli("logs", name)


def count_points(cluster: LimitsCluster, name: str) -> dict[str, int]:
    return {metric: it["count"] for metric, it in fetch_curves(cluster, name).items()}


def count_retained_names(cluster: LimitsCluster, count: int) -> int:
    point_counts, log = write_metric_lines(
        cluster, f"[json.dumps({{f'm{{n}}': 1 for n in range({count})}})] * 2"
    )
    assert "later new names are dropped" in log and set(point_counts.values()) == {2}
    return len(point_counts)


def longest_retained_name(cluster: LimitsCluster, count: int) -> int:
    point_counts, log = write_metric_lines(
        cluster, f"[json.dumps({{'a' * {count}: 1, 'a' * {count - 1}: 1}})]"
    )
    assert "is not kept" in log
    return max(map(len, point_counts))


def longest_retained_line(cluster: LimitsCluster, count: int) -> int:
    """Returns the length of the longest accepted line, including its line feed."""
    point_counts, log = write_metric_lines(
        cluster, f"[json.dumps({{n: 1}}).ljust(n - 1) for n in ({count - 1}, {count})]"
    )
    assert "more than 1 MiB" in log
    return max(map(int, point_counts))


def check_point_rate(cluster: LimitsCluster, burst: int, rate: int) -> None:
    started_at = time.monotonic()
    point_counts, log = write_metric_lines(
        cluster, f"[json.dumps({{f'm{{n}}': 1 for n in range(100)}})] * {burst // 50}"
    )
    assert f"{burst} at once and then {rate} per second" in log
    assert burst <= sum(point_counts.values()) <= burst + rate * (time.monotonic() - started_at)


row("names of metrics of one process")
truncates_to("1,000", count_retained_names)
row("name of a metric")
truncates_to("256", longest_retained_name)
row("points of one process")
check_limit(
    "1,000,000 at once, and then 20,000",
    lambda cluster, n: check_point_rate(cluster, 1_000_000, n),
    is_slow=True,
)
row("one line of the metrics file")
truncates_to("1 MiB", longest_retained_line)


def masked_crc32c(data: bytes) -> bytes:
    """Returns the masked CRC-32C that TensorBoard uses."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    crc ^= 0xFFFFFFFF
    return struct.pack("<I", ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF)


def record_header(length: int) -> bytes:
    return struct.pack("<Q", length) + masked_crc32c(struct.pack("<Q", length))


def scalar_event(step: int) -> bytes:
    # 0x15 and 0x09 are the protobuf tags of the scalar's value and the event's wall time.
    value = encode_fields((1, b"loss")) + b"\x15" + struct.pack("<f", 1)
    event = (
        b"\x09"
        + struct.pack("<d", time.time())
        + encode_fields((2, step), (5, encode_fields((1, value))))
    )
    return record_header(len(event)) + event + masked_crc32c(event)


def write_tensorboard_files(cluster: LimitsCluster, contents_expression: str) -> tuple[int, str]:
    """Runs a script that writes TensorBoard event files. Returns the point count and the log."""
    path = (
        "f\"{os.environ['CLUSTER_TENSORBOARD_DIR']}/events.out.tfevents.{int(time.time())}.h{n}\""
    )
    code = "import os, time\nos.makedirs(os.environ['CLUSTER_TENSORBOARD_DIR'], exist_ok=True)\n"
    name = cluster.python(
        f"{code}for n, it in enumerate({contents_expression}): open({path}, 'wb').write(it)"
    )
    return sum(count_points(cluster, name).values()), cluster.cli("logs", name)


def count_read_event_files(cluster: LimitsCluster, count: int) -> int:
    point_count, log = write_tensorboard_files(
        cluster, repr([scalar_event(step) for step in range(count)])
    )
    assert "event files" in log
    return point_count


def check_large_record_skipped(cluster: LimitsCluster, limit: int) -> None:
    """Checks that an oversized record is skipped unread. Both test records have a wrong checksum, but only the one
    within the limit is reported as damaged.
    """
    assert (
        write_tensorboard_files(
            cluster, f"[{record_header(limit + 1)!r} + bytes({limit + 5}) + {scalar_event(1)!r}]"
        )[0]
        == 1
    )
    assert (
        "damaged"
        in write_tensorboard_files(
            cluster, f"[{record_header(limit)!r} + bytes({limit + 4}) + {scalar_event(1)!r}]"
        )[1]
    )


row("TensorBoard's event files")
truncates_to("1,000", count_read_event_files)
check_limit("64 MiB", check_large_record_skipped)
row("reading what is left")
skip_limit("5 minutes", "it would keep a processor busy for as long")


def check_points_dropped(cluster: LimitsCluster, _: int) -> None:
    """Blocks the metrics folder of the first command, `n0`, until just before it exits."""
    name = cluster.python(f"""import json, os, random, time
for _ in range(12):
    with open(os.environ["CLUSTER_METRICS_FILE"], "a") as file:
        file.writelines(json.dumps(dict(a=random.random())) + "\\n" for _ in range(20_000))
    time.sleep(1)
os.remove("{block_store_folder(cluster, "jobs/n0/metrics")}")""")

    metrics = cluster.wait_until(lambda: (it := cluster.json("metrics", name))["curves"] and it)
    assert metrics["gaps"] and 0 < count_points(cluster, name)["a"] < 240_000, metrics


row("points of a task that wait")
check_limit(
    "worker.log_bytes", check_points_dropped, is_slow=True, config="worker.log_bytes = '1MiB'"
)


def count_last_values(cluster: LimitsCluster, count: int) -> int:
    line = json.dumps(dict.fromkeys(numbered_names(count), 1))
    name = cluster.python(
        f"import os\nprint({line!r}, file=open(os.environ['CLUSTER_METRICS_FILE'], 'a'))"
    )
    return len(cluster.record("command", name)["status"]["metrics"])


row("last values")
truncates_to("256", count_last_values)


def log(c: LimitsCluster, run: str, metrics: list[str]) -> None:
    encoded_points = [(2, encode_fields((1, it.encode()), (3, 1))) for it in metrics]
    if reply := c.call(
        "LogPoints", encode_fields((1, encode_fields((1, run.encode()), *encoded_points)))
    ):
        raise RejectedError(reply.decode(errors="replace"))


def long_names(total: int) -> list[str]:
    return [f"{start:07}".ljust(min(1000, total - start), "x") for start in range(0, total, 1000)]


row("logged metrics of a run")
rejects_above(
    "5,000",
    AT_MOST_MESSAGE,
    lambda cluster, n: log(cluster, cluster.create_run(), numbered_names(n)),
)
rejects_above("1 KiB", "1 to {n}", lambda cluster, n: log(cluster, cluster.create_run(), ["x" * n]))
rejects_above(
    "256 KiB",
    "with {n} bytes",
    lambda cluster, n: log(cluster, cluster.create_run(), long_names(n)),
)


def log_point_batches(cluster: LimitsCluster, run: str, count: int) -> None:
    """Logs `count` batches of 50,000 points."""
    time_field = encode_fields((3, 1 << 40))
    encoded_points = [
        (2, encode_fields((1, b"m"), (2, 2 * step)) + time_field) for step in range(50_000)
    ]
    request = encode_fields((1, encode_fields((1, run.encode()), *encoded_points)))

    for number in range(count):
        while True:
            try:
                assert not cluster.call(
                    "LogPoints", request.replace(time_field, encode_fields((3, (1 << 40) + number)))
                )
                break
            except RejectedError:
                # Retry, unless the case has deliberately blocked the store by replacing this folder with a file.
                if (cluster.store / "jobs").is_file():
                    raise
                time.sleep(0.1)


def check_unflushed_limit(cluster: LimitsCluster, count: int) -> None:
    block_store_folder(cluster, "jobs")
    log_point_batches(cluster, cluster.create_run(), count // 50_000 - 4)
    assert_rejected(
        "faster than the store", lambda: log_point_batches(cluster, cluster.create_run(), 12)
    )

    point = {"run_id": cluster.create_run(), "key": "loss", "value": 1, "timestamp": 1}
    assert_times_out(
        20, "faster than the store", lambda: cluster.mlflow("runs/log-metric", **point)
    )


def read_long_curve(cluster: LimitsCluster, count: int) -> None:
    log_point_batches(cluster, run := cluster.create_run(), count // 50_000 + 1)
    cluster.cli("metrics", run)


row("logged points that are not")
check_limit(
    "128 MiB, about 4,000,000; further calls wait for up to 20 s",
    # These points take 16 bytes, half as much as points with a value and a typical name.
    lambda cluster, _: check_unflushed_limit(cluster, 128 * MIB // 16),
    is_slow=True,
)

row("runs, and names of metrics")
rejects_above(
    "1,000",
    "1 to {n}",
    lambda cluster, n: cluster.cli(
        "metrics", *cluster.map_parallel(range(n), lambda _: cluster.create_run())
    ),
    is_slow=True,
)
rejects_above(
    "1,000",
    AT_MOST_MESSAGE,
    lambda cluster, n: cluster.cli("metrics", cluster.create_run(), *numbered_flags("--metric", n)),
    at="passes",
)
row("points of one metric")
rejects_above("50,000,000", AT_MOST_MESSAGE, read_long_curve, at="untried", is_slow=True)


def run_with_rules(cluster: LimitsCluster, *rule_flags: str) -> None:
    cluster.cli("run --detach", *rule_flags, "true")


row("rules of a job")
rejects_above(
    "40",
    AT_MOST_MESSAGE,
    lambda cluster, n: run_with_rules(
        cluster, *numbered_flags("--rule", n, "r{}:check=not-finite")
    ),
)
rejects_above("7d", "7d", lambda cluster, n: run_with_rules(cluster, f"--rule=stall:time={n}s"))
rejects_above(
    "1s",
    "1s",
    lambda cluster, n: run_with_rules(cluster, f"--rule=stall:time={999 + n}ms"),
    step=-1,
)


def plot_metrics(cluster: LimitsCluster, runs: int, metrics: int) -> str:
    ids = cluster.map_parallel(range(runs), lambda _: cluster.create_run())
    cluster.map_parallel(ids, lambda it: log(cluster, it, numbered_names(metrics, "chart")))
    cluster.cli("metrics", *ids, "--metric=chart*", f"--plot={cluster.work}/plot.svg")
    return (cluster.work / "plot.svg").read_text()


row("charts in one")
truncates_to(
    "36", lambda cluster, n: len(set(re.findall(r"chart\d+", plot_metrics(cluster, 1, n))))
)
rejects_above(
    "200", "can show at most {n}", lambda cluster, n: plot_metrics(cluster, n, 1), is_slow=True
)

section("Artifacts")
ARTIFACTS_ROUTE = "/api/2.0/mlflow-artifacts/artifacts"


def start_upload(cluster: LimitsCluster, path: str, body: bytes = b"x", **headers: Any) -> Any:
    token = f"Bearer {cluster.variables['MLFLOW_TRACKING_TOKEN']}"
    return cluster.send(
        "PUT",
        f"{ARTIFACTS_ROUTE}/0/{cluster.create_run()}/artifacts/{path}",
        body,
        authorization=token,
        **headers,
    )


def delete_large_folder(cluster: LimitsCluster, count: int) -> None:
    read_response(start_upload(cluster, "many/first"))
    folder = next(cluster.store.rglob("first")).parent
    create_many_files(folder, count - 1)
    run = folder.parts[-3]
    token = f"Bearer {cluster.variables['MLFLOW_TRACKING_TOKEN']}"
    cluster.http("DELETE", f"{ARTIFACTS_ROUTE}/0/{run}/artifacts/many", authorization=token)


def check_stalled_upload(cluster: LimitsCluster, seconds: int) -> None:
    assert_times_out(
        seconds, f"{seconds} s", lambda: read_response(start_upload(cluster, "a", content_length=2))
    )


def check_concurrent_uploads(cluster: LimitsCluster, limit: int) -> None:
    stalled_uploads = [start_upload(cluster, "a", content_length=MIB + 1) for _ in range(limit)]
    read_response(start_upload(cluster, "small", bytes(MIB)))

    queued_upload = start_upload(cluster, "large", bytes(MIB + 1))
    queued_upload.sock.settimeout(3)
    try:
        queued_upload.sock.recv(1)
        raise AssertionError("it has not waited")
    except TimeoutError:
        queued_upload.sock.settimeout(None)

    stalled_uploads[0].close()
    read_response(queued_upload)


def create_logged_model(cluster: LimitsCluster, count: int) -> None:
    spec = {"title": "model", "experiment": "0", "parameters": {"p": ""}}
    spec["parameters"] = {"p": "x" * (count - len(json.dumps(spec, separators=(",", ":"))))}
    cluster.apply("logged-model", spec, f"m-{cluster.name()}")


row("name of a file")
rejects_above(
    "240", "at most {n} bytes", lambda cluster, n: read_response(start_upload(cluster, "a" * n))
)
rejects_above(
    "240",
    "at most {n} bytes",
    lambda cluster, n: read_response(start_upload(cluster, "%23" + "a" * (n - 3))),
)
row("path")
rejects_above(
    "800",
    "{n} in all",
    lambda cluster, n: read_response(
        start_upload(cluster, ("a" * 199 + "/") * 3 + "a" * (n - 600))
    ),
)
row("files below a folder")
rejects_above("1,000,000", "{n}", delete_large_folder, at="untried", is_slow=True)
row("pause within")
check_limit("60 s", check_stalled_upload, waits=True)
row("uploads of more")
check_limit("8", check_concurrent_uploads, config="")
row("parameters and last metrics")
rejects_above("1 MiB", AT_MOST_MESSAGE, create_logged_model)

section("What is tracked of a run")


def require_content_digest(cluster: LimitsCluster, folder: Path) -> None:
    """Raises unless the dataset digest is unaffected by a file's modification time."""

    def digest() -> str:
        name = cluster.python("import time; time.sleep(1)", f"--data=train={folder}")
        return str(cluster.record("command", name)["status"]["tracking"]["datasets"][0]["digest"])

    initial_digest = digest()
    os.utime(next(it for it in folder.rglob("*") if it.is_file()), (1, 1))
    if digest() != initial_digest:
        raise RejectedError("by times")


row("data of a channel")
rejects_above(
    "256 MiB",
    "by times",
    lambda cluster, n: require_content_digest(cluster, cluster.file("", size=n).parent),
)
rejects_above(
    "10,000",
    "by times",
    lambda cluster, n: require_content_digest(
        cluster, create_many_files(cluster.folder / cluster.name(), n)
    ),
)


def run_and_get_provenance(
    cluster: LimitsCluster, folder: Path, seconds: int = 0, **options: Any
) -> Any:
    cluster.cli("run --name", name := cluster.name(), "sleep", seconds, cwd=folder, **options)
    return cluster.record("command", name)["status"]["provenance"]


def require_code_snapshot(cluster: LimitsCluster, sizes: list[int]) -> None:
    folder = cluster.folder / cluster.name()
    for number, count in enumerate(sizes):
        (folder / str(number // 500)).mkdir(parents=True, exist_ok=True)
        (folder / f"{number // 500}/{number}.py").write_text("#" * count)

    # Let the command sleep while its code is copied. After the command exits, the copy gets only a little more
    # time.
    if not (recorded_provenance := run_and_get_provenance(cluster, folder, len(sizes) // 100)).get(
        "code"
    ):
        raise RejectedError(f"not copied: {recorded_provenance}")


def check_git_status_timeout(cluster: LimitsCluster, seconds: int) -> None:
    """Delays `git status` with a hook, and checks whether its result is still recorded."""
    for delay, is_known in ((0, True), (seconds + 1, False)):
        folder = cluster.file(f"#!/bin/sh\nsleep {delay}\n", "hook").parent
        (folder / "hook").chmod(0o755)
        for line in ("init -q", "add hook", f"config core.fsmonitor {folder}/hook"):
            subprocess.run(["git", *line.split()], cwd=folder, check=True)
        assert (
            run_and_get_provenance(cluster, folder)["git"].get("has_changes") is not None
        ) == is_known


row("code that is copied")
rejects_above(
    "16 MiB",
    "not copied",
    lambda cluster, n: require_code_snapshot(cluster, [MIB] * (n // MIB) + [n % MIB]),
)
rejects_above("2,000", "not copied", lambda cluster, n: require_code_snapshot(cluster, [1] * n))
rejects_above("1 MiB", "not copied", lambda cluster, n: require_code_snapshot(cluster, [n]))
row("time for git status")
check_limit("2 seconds", check_git_status_timeout)
