#!/usr/bin/env python3
"""Measures flows and point-in-time joins that Spark splits among hosts, and the start of Spark and Ray.

Usage: benches/speed/partitions.py CLUSTER size|speed|start [--gigabytes N] [--rounds N]

- `size` runs a flow and a join on one host and on three, with 2 GiB each. It kills an executor, compares the
  results, and counts the bytes that each host reads.
- `speed` compares a flow on two ranks with the same steps in PySpark, on the same cores: on the same two nodes, and
  in Spark's local mode, which needs only one process.
- `start` compares a tiny program under `cluster run --engine` with the same engine started by hand.

Needs root, Java, disk space of eight times the table, and a Python with the requirements of python/cohort/flows,
python/cohort/engines/spark and python/cohort/engines/ray.
"""

import argparse
import hashlib
import os
import secrets
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import duckdb
import pyspark

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import results
from compatibility.offline import isolate_network
from harness.cluster import Cluster, free_ports, wait_until
from harness.hosts import kill_all, process_tree
from harness.separate_hosts import SeparateHosts, file_object

BYTES_PER_ROW = 101
CUSTOMERS = 1_000_000
FIRST_TIME = 1_700_000_000
MAX_ADDED_START_SECONDS = 3
FLOW = """
target = "returned"
source.uri = "{source}"
tables.towns.uri = "towns.csv"
steps = [
    {{ type = "filter", column = "quantity", keep = ">", value = 0 }},
    {{ type = "join", table = "towns", on = ["town"] }},
    {{ type = "split" }},
    {{ type = "fill", columns = ["price"], method = "mean" }},
    {{ type = "formula", name = "total", expression = "price * quantity" }},
    {{ type = "scale", columns = ["total", "weight", "population"] }},
    {{ type = "encode", columns = ["town"], method = "ordinal" }},
    {{ type = "encode", columns = ["channel"] }},
]
"""
# It is given the types, and writes both parts in one pass. It keeps neither the rows' order nor a model.
PYSPARK_FLOW = """
import os
from pyspark.sql import SparkSession, functions as F
spark = SparkSession.builder.config("spark.ui.enabled", "false").config("spark.ui.showConsoleProgress", "false").getOrCreate()
folder = os.environ["FOLDER"]
schema = "customer long, at long, price double, quantity long, weight double, town string, channel string, returned long, code string"
towns = spark.read.csv(f"{folder}/towns.csv", header=True, schema="town string, population long")
rows = spark.read.csv(f"{folder}/sales.csv", header=True, schema=schema).filter("quantity > 0").join(F.broadcast(towns), "town", "left")
rows = rows.withColumn("part", F.when(F.rand(0) < 0.8, "train").otherwise("test"))
if os.environ["CACHE"] == "yes":
    rows = rows.cache()

mean, town_names, channels = rows.filter("part = 'train'").agg(F.avg("price"), F.collect_set("town"), F.collect_set("channel")).first()
rows = rows.fillna({"price": mean}).withColumn("total", F.expr("price * quantity"))
scaled = ["total", "weight", "population"]
moments = rows.filter("part = 'train'").agg(*(f(it) for it in scaled for f in (F.avg, F.stddev_pop))).first()
rows = rows.withColumns({it: (F.col(it) - moments[2 * i]) / moments[2 * i + 1] for i, it in enumerate(scaled)})
codes = spark.createDataFrame([(it, i) for i, it in enumerate(sorted(town_names))], "town string, town_code long")
rows = rows.join(F.broadcast(codes), "town", "left").drop("town")
rows = rows.withColumns({f"channel_{it}": (F.col("channel") == it).cast("long") for it in sorted(channels)})
rows.drop("channel").write.mode("overwrite").partitionBy("part").csv(f"{folder}/peer", header=True)
"""
TINY_PROGRAMS = {
    "spark": "import pyspark; pyspark.SparkContext().range(2, numSlices=2).count()",
    "ray": "import ray; ray.init(); ray.get(ray.remote(lambda: 1).remote())",
}


def write_tables(folder: Path, gigabytes: float) -> None:
    rows = int(gigabytes * 1e9 / BYTES_PER_ROW)
    duckdb.sql(
        f"COPY (SELECT hash(range * 8) % {CUSTOMERS} AS customer, {FIRST_TIME} + hash(range * 8 + 1) % 10000000 AS at, "
        "nullif(hash(range * 8 + 2) % 100000, 0) / 100 AS price, hash(range * 8 + 3) % 20 AS quantity, "
        "hash(range * 8 + 4) % 1000000 / 777 AS weight, 'town ' || hash(range * 8 + 5) % 500 AS town, "
        "['web', 'store', 'phone'][(1 + hash(range * 8 + 6) % 3)::BIGINT] AS channel, hash(range * 8 + 7) % 2 AS returned, "
        f"md5(range::VARCHAR) || '-' || range % 9999 AS code FROM range({rows})) TO '{folder}/sales.csv'"
    )
    duckdb.sql(
        "COPY (SELECT 'town ' || range AS town, hash(range) % 900000 AS population FROM range(500)) "
        f"TO '{folder}/towns.csv'"
    )
    print(
        f"sales.csv: {rows:,} rows, {(folder / 'sales.csv').stat().st_size / 1e9:.2f} GB",
        flush=True,
    )


def take_digest(*files: Path) -> str:
    """Hashes the files and deletes them."""
    digest = hashlib.sha256()
    for file in files:
        with file.open("rb") as stream:
            digest.update(hashlib.file_digest(stream, "sha256").digest())
        file.unlink()
    return digest.hexdigest()[:16]


def compare_flows(cluster: SeparateHosts) -> None:
    folder = cluster.folder
    (folder / "flow.toml").write_text(FLOW.format(source="s3://generated/sales.csv"))
    digests = []
    for ranks in (3, 1):
        name = f"flow{ranks}"
        started_at = time.monotonic()
        options = [f"--ranks={ranks}", "--memory=2GiB", f"--name={name}", "--output=out"]
        client = cluster.spawn(
            name, [*cluster.base_command, "flow", "run", "flow.toml", *options], f"{name}.log"
        )
        if ranks > 1:
            wait_for_text(folder / f"{name}.log", "step 4", client)
            size = (folder / "sales.csv").stat().st_size
            print_shares(cluster, size)
            print("  killing an executor", flush=True)
            cluster.kill_last_executor(name)

        assert client.wait() == 0
        digests.append(take_digest(folder / "out/train.csv", folder / "out/test.csv"))
        print(f"flow on {ranks}: {digests[-1]}, {time.monotonic() - started_at:.0f} s", flush=True)
        if ranks > 1:
            print_shares(cluster, size)
        cluster.run("delete", name)
    assert digests[0] == digests[1]


def wait_for_text(log: Path, text: str, client: subprocess.Popen[bytes]) -> None:
    while text not in log.read_text():
        assert client.poll() is None, log.read_text()
        time.sleep(0.5)


def print_shares(cluster: SeparateHosts, size: int) -> None:
    shares = {name: round(it.sent_bytes / size, 2) for name, it in cluster.servers.items()}
    print(f"  share of the table that each process has read: {shares}", flush=True)


def compare_joins(cluster: SeparateHosts) -> None:
    folder = cluster.folder
    duckdb.sql(
        f"COPY (SELECT range % {CUSTOMERS} AS customer, {FIRST_TIME} + range * 5 AS at, hash(range) % 1000 AS score "
        f"FROM range({2 * CUSTOMERS})) TO '{folder}/events.parquet'"
    )
    features = [f"--feature={it}:integer" for it in ("customer", "at", "score")]
    cluster.run("features", "create", "g", *features, "--id=customer", "--time=at")
    cluster.run("features", "load", "g", "events.parquet", "--only=offline")

    digests = []
    for ranks in (3, 1):
        for server in cluster.servers.values():
            server.sent_bytes = 0
        started_at = time.monotonic()
        # With another key, the hosts' caches do not hold the table.
        cluster.objects[f"{ranks}.csv"] = cluster.objects["sales.csv"]
        options = [
            "--features=g",
            "--time=at",
            f"--ranks={ranks}",
            "--memory=2GiB",
            "--output=joined.csv",
        ]
        command = [
            *cluster.base_command,
            "features",
            "join",
            f"s3://generated/{ranks}.csv",
            *options,
        ]
        client = cluster.spawn(f"join{ranks}", command, f"join{ranks}.log")
        if ranks > 1:
            kill_during_shuffle(cluster, client)

        assert client.wait() == 0
        digests.append(take_digest(folder / "joined.csv"))
        print(f"join on {ranks}: {digests[-1]}, {time.monotonic() - started_at:.0f} s", flush=True)
        if ranks > 1:
            print_shares(cluster, (folder / "sales.csv").stat().st_size)
    assert digests[0] == digests[1]


def kill_during_shuffle(cluster: SeparateHosts, client: subprocess.Popen[bytes]) -> None:
    # The first shuffle, which is empty, only creates the partitions.
    while not any(cluster.folder.glob("w3/**/engine/shuffle/**/shuffle_2_*.data")):
        assert client.poll() is None
        time.sleep(1)
    [name] = [
        it["name"]
        for it in cluster.run_json_lines("jobs")
        if it["name"].startswith("features-join")
    ]
    cluster.kill_last_executor(name)


def measure_size(program: str, folder: Path, options: argparse.Namespace) -> None:
    write_tables(folder, options.gigabytes)
    with SeparateHosts(program, folder, 3, has_bucket=True) as cluster:
        cluster.objects["sales.csv"] = file_object(folder / "sales.csv")
        for part in options.only or ("flow", "join"):
            (compare_flows if part == "flow" else compare_joins)(cluster)


def time_in_turns(runs: dict[str, Callable[[], object]], rounds: int) -> dict[str, list[float]]:
    seconds: dict[str, list[float]] = {name: [] for name in runs}
    for _ in range(rounds):
        for name, run in runs.items():
            started_at = time.monotonic()
            run()
            seconds[name].append(time.monotonic() - started_at)
            print(f"  {name}: {seconds[name][-1]:.1f} s", flush=True)
    return seconds


def measure_speed(program: str, folder: Path, options: argparse.Namespace) -> None:
    write_tables(folder, options.gigabytes)
    (folder / "flow.toml").write_text(FLOW.format(source="sales.csv"))
    cluster = Cluster(program, folder, "--dir", str(folder / "cluster"))

    def run_flow(*data: str) -> None:
        cluster.run("flow", "run", "flow.toml", "--ranks=2", *data)
        cluster.run("delete", "flow")

    def run_local_peer(cache: str) -> None:
        environment = {**os.environ, "CACHE": cache, "FOLDER": str(folder)}
        environment["SPARK_LOCAL_IP"] = "127.0.0.1"
        environment["PYSPARK_SUBMIT_ARGS"] = "--master local[*] --driver-memory 4g pyspark-shell"
        command = [sys.executable, "-c", PYSPARK_FLOW]
        subprocess.run(command, env=environment, check=True, capture_output=True)
        shutil.rmtree(folder / "peer")

    def run_distributed_peer(cache: str) -> None:
        options = ["--engine=spark", "--ranks=2", f"--env=CACHE={cache}", f"--env=FOLDER={folder}"]
        cluster.run("run", *options, "python", "-c", PYSPARK_FLOW, cwd=folder / "code")
        shutil.rmtree(folder / "peer")

    (folder / "code").mkdir()
    peers = {"PySpark on two nodes": run_distributed_peer, "local PySpark": run_local_peer}
    runs: dict[str, Callable[[], object]] = {"Cohort": run_flow}
    for name, run_peer in peers.items():
        runs |= {f"{name}, cache {it}": partial(run_peer, it) for it in ("yes", "no")}

    with cluster.up("--workers=2"):
        # The first run installs the packages.
        duckdb.sql(f"COPY (FROM '{folder}/sales.csv' LIMIT 9999) TO '{folder}/small.csv'")
        run_flow("--data=source=small.csv")
        seconds = time_in_turns(runs, options.rounds)

    for name in peers:
        settings = [it for it in runs if it.startswith(name)]
        fastest = min(settings, key=lambda it: statistics.median(seconds[it]))
        row = f"a flow over {options.gigabytes:g} GB"
        results.ratio(row, seconds["Cohort"], seconds[fastest], "s", peer=name)


def start_by_hand(engine: str, folder: Path) -> None:
    """Starts a head and a second node with one core each, and runs the tiny program."""
    [port] = free_ports(1)
    environment = {**os.environ, "SPARK_LOCAL_IP": "127.0.0.1", "RAY_ADDRESS": f"127.0.0.1:{port}"}
    daemons: list[subprocess.Popen[bytes]] = []

    def start(ready_text: str, *command: str) -> None:
        log = folder / f"daemon{len(daemons)}.txt"
        with log.open("w") as stream:
            daemons.append(subprocess.Popen(command, env=environment, stdout=stream, stderr=stream))
        wait_until(ready_text, lambda: ready_text in log.read_text(), 0.05)

    if engine == "spark":
        spark_class = str(Path(pyspark.__file__).parent / "bin/spark-class")
        master = f"spark://127.0.0.1:{port}"
        start(
            "elected",
            spark_class,
            "org.apache.spark.deploy.master.Master",
            "-h",
            "127.0.0.1",
            "-p",
            str(port),
        )
        for _ in range(2):
            start(
                "",
                spark_class,
                "org.apache.spark.deploy.worker.Worker",
                "-c",
                "1",
                "-d",
                str(folder),
                master,
            )
        waits = "--conf spark.cores.max=2 --conf spark.scheduler.minRegisteredResourcesRatio=1"
        environment["PYSPARK_SUBMIT_ARGS"] = f"--master {master} {waits} pyspark-shell"
    else:
        environment.update(PYTHONUNBUFFERED="1", RAY_AUTH_TOKEN=secrets.token_hex())
        node = ["ray", "start", "--block", "--num-cpus=1", "--disable-usage-stats"]
        start("runtime started", *node, "--head", f"--port={port}")
        start(
            "runtime started",
            *node,
            f"--address=127.0.0.1:{port}",
            "--dashboard-agent-listen-port=0",
        )

    subprocess.run(
        [sys.executable, "-c", TINY_PROGRAMS[engine]],
        env=environment,
        check=True,
        capture_output=True,
    )
    kill_all(process_tree(*(it.pid for it in daemons)))


def measure_start(program: str, folder: Path, options: argparse.Namespace) -> None:
    (folder / "code").mkdir()
    cluster = Cluster(program, folder / "code", "--dir", str(folder / "cluster"))
    with cluster.up("--workers=2"):
        for engine, script in TINY_PROGRAMS.items():
            # Each node gets one core. `--cpus` would also throttle it, unlike the nodes started by hand.
            arguments = ["run", "--engine", engine, "--ranks=2", "python", "-c", script]
            runs: dict[str, Callable[[], object]] = {
                "Cohort": partial(cluster.run, *arguments),
                "by hand": partial(start_by_hand, engine, folder),
            }
            seconds = time_in_turns(runs, options.rounds)
            added_seconds = [
                ours - by_hand for ours, by_hand in zip(*seconds.values(), strict=True)
            ]
            results.figure(
                f"added to the start of {engine.title()}",
                added_seconds,
                "s",
                at_most=MAX_ADDED_START_SECONDS,
                note=f"by hand {statistics.median(seconds['by hand']):.0f} s",
            )


def main() -> None:
    parts = {"size": measure_size, "speed": measure_speed, "start": measure_start}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("cluster", type=os.path.abspath)
    parser.add_argument("part", choices=parts)
    parser.add_argument("--gigabytes", type=float, default=5)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--only", action="append", choices=["flow", "join"], help="a part of `size`"
    )
    options = parser.parse_args()

    if options.part == "start":
        # Started by hand, Ray would contact other hosts.
        isolate_network(sys.argv[1:])
    os.environ["PATH"] = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    with tempfile.TemporaryDirectory() as folder:
        parts[options.part](options.cluster, Path(folder), options)
    results.finish()


if __name__ == "__main__":
    main()
