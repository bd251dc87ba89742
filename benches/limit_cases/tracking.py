"""Metrics, artifacts, and what is tracked of a run."""

import json
import os
import re
import struct
import subprocess
import time
from pathlib import Path
from typing import Any

from .rig import Cluster, Refused, answer, encode
from .samples import MIB, block, curves, flags, many_files, words
from .table import MOST, holds, keeps, refusal, refuses, row, section, times_out, untried

section("Metrics")


def written(c: Cluster, lines: str) -> tuple[dict[str, int], str]:
    """The points of each metric, and the log, of a program that writes the lines of this expression."""
    file = "open(os.environ['CLUSTER_METRICS_FILE'], 'a')"
    name = c.python(
        f"import json, os\nwith {file} as f: f.writelines(it + '\\n' for it in {lines})"
    )
    return counts(c, name), c.cli("logs", name)


def counts(c: Cluster, name: str) -> dict[str, int]:
    return {metric: it["count"] for metric, it in curves(c, name).items()}


def names(c: Cluster, count: int) -> int:
    found, log = written(c, f"[json.dumps({{f'm{{n}}': 1 for n in range({count})}})] * 2")
    assert "later new names are not kept" in log and set(found.values()) == {2}
    return len(found)


def name_bytes(c: Cluster, count: int) -> int:
    found, log = written(c, f"[json.dumps({{'a' * {count}: 1, 'a' * {count - 1}: 1}})]")
    assert "is not kept" in log
    return max(map(len, found))


def line_bytes(c: Cluster, count: int) -> int:
    """The line feed counts."""
    found, log = written(c, f"[json.dumps({{n: 1}}).ljust(n - 1) for n in ({count - 1}, {count})]")
    assert "more than 1 MiB" in log
    return max(map(int, found))


def points(c: Cluster, burst: int, rate: int) -> None:
    began = time.monotonic()
    found, log = written(c, f"[json.dumps({{f'm{{n}}': 1 for n in range(100)}})] * {burst // 50}")
    assert f"{burst} at once and then {rate} a second" in log
    assert burst <= sum(found.values()) <= burst + rate * (time.monotonic() - began)


row("names of metrics of one process")
keeps("1,000", names)
row("name of a metric")
keeps("256", name_bytes)
row("points of one process")
holds("1,000,000 at once, and then 20,000", lambda c, n: points(c, 1_000_000, n), is_slow=True)
row("one line of the metrics file")
keeps("1 MiB", line_bytes)


def checksum(data: bytes) -> bytes:
    """The masked CRC-32C of TensorBoard."""
    crc = 0xFFFFFFFF
    for byte in data:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    crc ^= 0xFFFFFFFF
    return struct.pack("<I", ((crc >> 15 | crc << 17) + 0xA282EAD8) & 0xFFFFFFFF)


def header(length: int) -> bytes:
    return struct.pack("<Q", length) + checksum(struct.pack("<Q", length))


def scalar(step: int) -> bytes:
    value = encode((1, b"loss")) + b"\x15" + struct.pack("<f", 1)
    event = b"\x09" + struct.pack("<d", time.time()) + encode((2, step), (5, encode((1, value))))
    return header(len(event)) + event + checksum(event)


def board(c: Cluster, files: str) -> tuple[int, str]:
    """The number of points, and the log."""
    path = (
        "f\"{os.environ['CLUSTER_TENSORBOARD_DIR']}/events.out.tfevents.{int(time.time())}.h{n}\""
    )
    code = "import os, time\nos.makedirs(os.environ['CLUSTER_TENSORBOARD_DIR'], exist_ok=True)\n"
    name = c.python(f"{code}for n, it in enumerate({files}): open({path}, 'wb').write(it)")
    return sum(counts(c, name).values()), c.cli("logs", name)


def event_files(c: Cluster, count: int) -> int:
    found, log = board(c, repr([scalar(step) for step in range(count)]))
    assert "event files" in log
    return found


def large_record(c: Cluster, limit: int) -> None:
    """Its content is not read, so its wrong checksum does no harm."""
    assert board(c, f"[{header(limit + 1)!r} + bytes({limit + 5}) + {scalar(1)!r}]")[0] == 1
    assert "damaged" in board(c, f"[{header(limit)!r} + bytes({limit + 4}) + {scalar(1)!r}]")[1]


row("TensorBoard's event files")
keeps("1,000", event_files)
holds("64 MiB", large_record)
row("reading what is left")
untried("5 minutes", "it would keep a processor busy for as long")


def dropped(c: Cluster, _: int) -> None:
    """The store takes the points of the first command, `n0`, only when it ends."""
    name = c.python(f"""import json, os, random, time
for _ in range(12):
    with open(os.environ["CLUSTER_METRICS_FILE"], "a") as file:
        file.writelines(json.dumps(dict(a=random.random())) + "\\n" for _ in range(20_000))
    time.sleep(1)
os.remove("{block(c, "jobs/n0/metrics")}")""")
    found = c.until(lambda: (it := c.json("metrics", name))["curves"] and it)
    assert found["gaps"] and 0 < counts(c, name)["a"] < 240_000, found


row("points of a task that wait")
holds("worker.log_bytes", dropped, is_slow=True, config="worker.log_bytes = '1MiB'")


def last_values(c: Cluster, count: int) -> int:
    line = json.dumps(dict.fromkeys(words(count), 1))
    name = c.python(
        f"import os\nprint({line!r}, file=open(os.environ['CLUSTER_METRICS_FILE'], 'a'))"
    )
    return len(c.record("command", name)["status"]["metrics"])


row("last values")
keeps("256", last_values)


def log(c: Cluster, run: str, metrics: list[str]) -> None:
    sent = [(2, encode((1, it.encode()), (3, 1))) for it in metrics]
    if reply := c.call("LogPoints", encode((1, encode((1, run.encode()), *sent)))):
        raise Refused(reply.decode(errors="replace"))


def long_names(total: int) -> list[str]:
    return [f"{start:07}".ljust(min(1000, total - start), "x") for start in range(0, total, 1000)]


row("logged metrics of a run")
refuses("5,000", MOST, lambda c, n: log(c, c.run(), words(n)))
refuses("1 KiB", "1 to {n}", lambda c, n: log(c, c.run(), ["x" * n]))
refuses("256 KiB", "with {n} bytes", lambda c, n: log(c, c.run(), long_names(n)))


def batches(c: Cluster, run: str, count: int) -> None:
    """Logs 50,000 points so many times."""
    mark = encode((3, 1 << 40))
    sent = [(2, encode((1, b"m"), (2, 2 * step)) + mark) for step in range(50_000)]
    request = encode((1, encode((1, run.encode()), *sent)))
    for number in range(count):
        while True:
            try:
                assert not c.call(
                    "LogPoints", request.replace(mark, encode((3, (1 << 40) + number)))
                )
                break
            except Refused:
                if (c.store / "jobs").is_file():
                    raise
                time.sleep(0.1)


def unflushed(c: Cluster, count: int) -> None:
    block(c, "jobs")
    batches(c, c.run(), count // 50_000 - 4)
    refusal("faster than the store", lambda: batches(c, c.run(), 12))
    point = {"run_id": c.run(), "key": "loss", "value": 1, "timestamp": 1}
    times_out(20, "faster than the store", lambda: c.mlflow("runs/log-metric", **point))


def long_curve(c: Cluster, count: int) -> None:
    batches(c, run := c.run(), count // 50_000 + 1)
    c.cli("metrics", run)


row("logged points that are not")
holds(
    "128 MiB, about 4,000,000; further calls wait for up to 20 s",
    # These points have 16 bytes, half as many as those with a value and a usual name.
    lambda c, _: unflushed(c, 128 * MIB // 16),
    is_slow=True,
)

row("runs, and names of metrics")
refuses(
    "1,000",
    "1 to {n}",
    lambda c, n: c.cli("metrics", *c.each(range(n), lambda _: c.run())),
    is_slow=True,
)
refuses("1,000", MOST, lambda c, n: c.cli("metrics", c.run(), *flags("--metric", n)), at="passes")
row("points of one metric")
refuses("50,000,000", MOST, long_curve, at="untried", is_slow=True)


def rules(c: Cluster, *rules: str) -> None:
    c.cli("run --detach", *rules, "true")


row("rules of a job")
refuses("40", MOST, lambda c, n: rules(c, *flags("--rule", n, "r{}:check=not-finite")))
refuses("7d", "7d", lambda c, n: rules(c, f"--rule=stall:time={n}s"))
refuses("1s", "1s", lambda c, n: rules(c, f"--rule=stall:time={999 + n}ms"), step=-1)


def plot(c: Cluster, runs: int, metrics: int) -> str:
    ids = c.each(range(runs), lambda _: c.run())
    c.each(ids, lambda it: log(c, it, words(metrics, "chart")))
    c.cli("metrics", *ids, "--metric=chart*", f"--plot={c.work}/plot.svg")
    return (c.work / "plot.svg").read_text()


row("charts in one")
keeps("36", lambda c, n: len(set(re.findall(r"chart\d+", plot(c, 1, n)))))
refuses("200", "can have {n}", lambda c, n: plot(c, n, 1), is_slow=True)

section("Artifacts")
FILES = "/api/2.0/mlflow-artifacts/artifacts"


def upload(c: Cluster, path: str, body: bytes = b"x", **headers: Any) -> Any:
    token = f"Bearer {c.variables['MLFLOW_TRACKING_TOKEN']}"
    return c.send(
        "PUT", f"{FILES}/0/{c.run()}/artifacts/{path}", body, authorization=token, **headers
    )


def too_many(c: Cluster, count: int) -> None:
    answer(upload(c, "many/first"))
    folder = next(c.store.rglob("first")).parent
    many_files(folder, count - 1)
    run, token = folder.parts[-3], f"Bearer {c.variables['MLFLOW_TRACKING_TOKEN']}"
    c.http("DELETE", f"{FILES}/0/{run}/artifacts/many", authorization=token)


def pause(c: Cluster, seconds: int) -> None:
    times_out(seconds, f"{seconds} s", lambda: answer(upload(c, "a", content_length=2)))


def turns(c: Cluster, limit: int) -> None:
    stalled = [upload(c, "a", content_length=MIB + 1) for _ in range(limit)]
    answer(upload(c, "small", bytes(MIB)))
    last = upload(c, "large", bytes(MIB + 1))
    last.sock.settimeout(3)
    try:
        last.sock.recv(1)
        raise AssertionError("it has not waited")
    except TimeoutError:
        last.sock.settimeout(None)
    stalled[0].close()
    answer(last)


def logged_model(c: Cluster, count: int) -> None:
    spec = {"title": "model", "experiment": "0", "parameters": {"p": ""}}
    spec["parameters"] = {"p": "x" * (count - len(json.dumps(spec, separators=(",", ":"))))}
    c.apply("logged-model", spec, f"m-{c.name()}")


row("name of a file")
refuses("240", "at most {n} bytes", lambda c, n: answer(upload(c, "a" * n)))
refuses("240", "at most {n} bytes", lambda c, n: answer(upload(c, "%23" + "a" * (n - 3))))
row("path")
refuses(
    "800", "{n} in all", lambda c, n: answer(upload(c, ("a" * 199 + "/") * 3 + "a" * (n - 600)))
)
row("files below a folder")
refuses("1,000,000", "{n}", too_many, at="untried", is_slow=True)
row("pause within")
holds("60 s", pause, waits=True)
row("uploads of more")
holds("8", turns, config="")
row("parameters and last metrics")
refuses("1 MiB", MOST, logged_model)

section("What is tracked of a run")


def reads_bytes(c: Cluster, folder: Path) -> None:
    """Refused unless the digest stays the same when a file gets another time."""

    def digest() -> str:
        name = c.python("import time; time.sleep(1)", f"--data=train={folder}")
        return str(c.record("command", name)["status"]["tracking"]["datasets"][0]["digest"])

    first = digest()
    os.utime(next(it for it in folder.rglob("*") if it.is_file()), (1, 1))
    if digest() != first:
        raise Refused("by times")


row("data of a channel")
refuses("256 MiB", "by times", lambda c, n: reads_bytes(c, c.file("", size=n).parent))
refuses("10,000", "by times", lambda c, n: reads_bytes(c, many_files(c.folder / c.name(), n)))


def provenance(c: Cluster, folder: Path, seconds: int = 0, **more: Any) -> Any:
    c.cli("run --name", name := c.name(), "sleep", seconds, cwd=folder, **more)
    return c.record("command", name)["status"]["provenance"]


def copies(c: Cluster, sizes: list[int]) -> None:
    folder = c.folder / c.name()
    for number, count in enumerate(sizes):
        (folder / str(number // 500)).mkdir(parents=True, exist_ok=True)
        (folder / f"{number // 500}/{number}.py").write_text("#" * count)
    # The end of a process waits only briefly for the copy.
    if not (found := provenance(c, folder, len(sizes) // 100)).get("code"):
        raise Refused(f"not copied: {found}")


def slow_git(c: Cluster, seconds: int) -> None:
    """A hook delays `git status`."""
    for delay, is_known in ((0, True), (seconds + 1, False)):
        folder = c.file(f"#!/bin/sh\nsleep {delay}\n", "hook").parent
        (folder / "hook").chmod(0o755)
        for line in ("init -q", "add hook", f"config core.fsmonitor {folder}/hook"):
            subprocess.run(["git", *line.split()], cwd=folder, check=True)
        assert (provenance(c, folder)["git"].get("has_changes") is not None) == is_known


row("code that is copied")
refuses("16 MiB", "not copied", lambda c, n: copies(c, [MIB] * (n // MIB) + [n % MIB]))
refuses("2,000", "not copied", lambda c, n: copies(c, [1] * n))
refuses("1 MiB", "not copied", lambda c, n: copies(c, [n]))
row("time for git status")
holds("2 seconds", slow_git)
