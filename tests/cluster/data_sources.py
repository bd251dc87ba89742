"""The scenarios of data_sources.rs. moto stands for S3, Athena and Kinesis.

Usage: data_sources.py CLUSTER FOLDER SCENARIO
"""

import base64
import contextlib
import csv
import json
import os
import random
import re
import signal
import socket
import sys
from pathlib import Path

import boto3
import pyarrow as pa
import requests
from deltalake import DeltaTable, write_deltalake
from pyiceberg.catalog.sql import SqlCatalog

sys.dont_write_bytecode = True
sys.path.insert(0, str(Path(__file__).parents[2] / "benches"))
from harness.cluster import Cluster, free_ports, wait_until

KEYS = {"AWS_ACCESS_KEY_ID": "test", "AWS_SECRET_ACCESS_KEY": "moto-secret"}
KEY_FLAGS = [f"--secret={name}" for name in KEYS]
REGION = "us-east-1"
START_SECONDS = 1_709_251_200
LONG_LEASE = (Path(__file__).parent / "common/long_lease.toml").read_text()

folder = Path(sys.argv[2])
(moto_port,) = free_ports(1)
moto_url = f"http://127.0.0.1:{moto_port}"
os.environ.update(KEYS, AWS_EC2_METADATA_DISABLED="true", COHORT_OFFLINE="1")
cluster = Cluster(sys.argv[1], folder, "--dir", str(folder / "c"))
FOLLOW = ["features", "follow", "clicks", "events", f"--endpoint={moto_url}", f"--region={REGION}"]


def aws_client(service):
    return boto3.client(service, endpoint_url=moto_url, region_name=REGION)


def start_servers(settings=""):
    def is_listening():
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", moto_port)) == 0

    command = [sys.executable, "-m", "moto.server", "-H", "127.0.0.1", "-p", str(moto_port)]
    cluster.spawn("moto", command, "moto.log")
    wait_until("moto", is_listening)
    aws_client("s3").create_bucket(Bucket="lake")

    (folder / "cluster.toml").write_text(
        f"{LONG_LEASE}{settings}\n[store.s3]\nendpoint = '{moto_url}'\nallow_http = true\n"
        "access_key_id = 'test'\nsecret_access_key = 'test'\n"
        "[worker]\nstream_cache_size = '0B'\n"
    )
    # The worker has no AWS keys, so a command works only with those that it was given.
    environment = {name: value for name, value in os.environ.items() if name not in KEYS}
    cluster.start_local("--config=cluster.toml", "--slots=2", env=environment)


def read_csv(path):
    with (folder / path).open() as file:
        return list(csv.DictReader(file))


def query(sql):
    return [it["values"] for it in cluster.run_json_lines("features", "sql", sql)]


def flow():
    start_servers()
    storage_options = {"AWS_ENDPOINT_URL": moto_url, "AWS_ALLOW_HTTP": "true", "AWS_REGION": REGION}
    orders = pa.table({"shop": [1, 2, 1], "zip": ["01067", "80331", "80331"], "amount": [5, 6, 7]})
    write_deltalake("s3://lake/orders", orders, storage_options=storage_options)
    DeltaTable("s3://lake/orders", storage_options=storage_options).delete("amount = 7")

    properties = {"warehouse": "s3://lake/iceberg", "s3.endpoint": moto_url, "s3.region": REGION}
    catalog = SqlCatalog("test", uri=f"sqlite:///{folder}/catalog.db", **properties)
    catalog.create_namespace("sales")
    shops = pa.table({"shop": [1, 2], "owner": ["ann", "bo"]})
    table = catalog.create_table("sales.shops", shops.schema)
    table.append(shops)
    earlier_metadata = table.metadata_location
    table.overwrite(pa.table({"shop": [1, 2], "owner": ["later", "later"]}))

    cells = [["zip", "town"], ["01067", "Dresden"], ["80331", "München"]]
    result = {
        "rows": [{"Data": [{"VarCharValue": it} for it in row]} for row in cells],
        "column_info": [{"Name": name, "Type": "varchar"} for name in cells[0]],
    }
    results_url = f"{moto_url}/moto-api/static/athena/query-results"
    requests.post(results_url, json={"results": [result]}, timeout=60).raise_for_status()

    (folder / "flow.toml").write_text(f"""
        steps = [
            {{ type = "join", table = "shops", on = ["shop"] }},
            {{ type = "join", table = "towns", on = ["zip"] }},
        ]
        source = {{ uri = "s3://lake/orders", format = "delta" }}
        tables.shops.uri = "{earlier_metadata}"
        [tables.towns]
        uri = "athena://places"
        table = "towns"
        results = "s3://lake/results/"
        endpoint = "{moto_url}"
        region = "{REGION}"
    """)
    run_id = cluster.run_json("flow", "run", "flow.toml", "--output=out", *KEY_FLAGS)["id"]
    assert read_csv("out/data.csv") == [
        {"shop": "1", "zip": "01067", "amount": "5", "owner": "ann", "town": "Dresden"},
        {"shop": "2", "zip": "80331", "amount": "6", "owner": "bo", "town": "München"},
    ]
    assert KEYS["AWS_SECRET_ACCESS_KEY"] not in cluster.run("--json", "get", "command", run_id)

    # Without `format`, the same folder is refused, because its files hold the deleted row.
    (folder / "plain.toml").write_text("source.uri = 's3://lake/orders'")
    refused = cluster.try_run("flow", "run", "plain.toml")
    assert refused.returncode and "is a Delta table" in refused.stdout + refused.stderr, refused

    # So is a partition, whose channel does not include the table's log.
    write_deltalake(
        "s3://lake/by-shop", orders, partition_by=["shop"], storage_options=storage_options
    )
    (folder / "part.toml").write_text("source.uri = 's3://lake/by-shop/shop=1/'")
    refused = cluster.try_run("flow", "run", "part.toml")
    assert refused.returncode and "by-shop/_delta_log" in refused.stdout + refused.stderr, refused

    with (folder / "part.toml").open("a") as file:
        file.write("\nsource.format = 'files'")
    cluster.run("flow", "run", "part.toml", "--output=part")
    assert len(read_csv("part/data.csv")) == 2


def create_group_and_stream(shard_count):
    features = [f"--feature={it}" for it in ("user:integer", "at:float", "serial:integer")]
    cluster.run("features", "create", "clicks", "--id=user", "--time=at", *features)
    aws_client("kinesis").create_stream(StreamName="events", ShardCount=shard_count)


def put_events(events):
    records = [{"Data": json.dumps(it), "PartitionKey": str(it.get("user"))} for it in events]
    kinesis = aws_client("kinesis")
    for start in range(0, len(records), 500):
        kinesis.put_records(StreamName="events", Records=records[start : start + 500])


def consumer_pid():
    """Returns the process of this cluster's worker that follows the stream, if it runs."""
    for task in Path(f"/proc/{cluster.processes['up'].pid}/task").iterdir():
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for pid in (task / "children").read_text().split():
                if b"features.follow" in Path(f"/proc/{pid}/cmdline").read_bytes():
                    return int(pid)
    return None


def written_count():
    """Returns the count in the running consumer's position file."""
    for file in folder.glob("c/worker-*/runs/follow-*/**/position.json"):
        with contextlib.suppress(FileNotFoundError):
            return json.loads(file.read_text())["written"]
    return 0


def killed_consumer():
    start_servers()
    create_group_and_stream(shard_count=16)
    # Events arrive out of order, and many have the same user and time.
    # The time that moto takes to add an event grows with the size of its shard.
    rng = random.Random(0)
    events = [
        {"user": rng.randrange(200), "at": START_SECONDS + rng.randrange(200), "serial": serial}
        for serial in range(20_000)
    ]
    name = cluster.run_json(*FOLLOW, *KEY_FLAGS, "--detach")["command"]

    killed_pids = []
    for start in range(0, len(events), 2_000):
        put_events(events[start : start + 2_000])
        wait_until("a part of the events", lambda start=start: written_count() > start, 0.01)
        killed_pids.append(consumer_pid())
        os.kill(killed_pids[-1], signal.SIGKILL)
        wait_until("the restart", lambda: consumer_pid() not in (None, *killed_pids), 0.05)

    wait_until("the last event", lambda: "20,000 records written" in cluster.run("logs", name))
    assert cluster.run_json("job", name)["status"]["generation"] == 11
    cluster.run("stop", name)

    # For equal times, the later event wins.
    newest = {it["user"]: it for it in sorted(events, key=lambda it: (it["at"], it["serial"]))}
    online = cluster.run_json_lines("features", "get", "clicks", *map(str, newest))
    assert {it["values"]["user"]: it["values"] for it in online} == newest

    cluster.run("features", "sql", 'SELECT "user", "at", serial FROM clicks', "--output=all.csv")
    rows = [tuple(map(float, it.values())) for it in read_csv("all.csv")]
    assert set(rows) == {tuple(it.values()) for it in events}
    assert len(rows) == len(events)


def continued_consumer():
    start_servers()
    create_group_and_stream(shard_count=2)
    cluster.run("user", "add", "--administrator", "ada")
    cluster.run("roles", "on", "--strict")

    events = [{"user": serial, "at": START_SECONDS, "serial": serial} for serial in range(20)]
    invalid_event = {"user": 1, "at": START_SECONDS, "serial": "many"}
    put_events([*events[:5], invalid_event, *events[5:10]])
    first = cluster.run_json(*FOLLOW, *KEY_FLAGS, "--once")
    assert (first["state"], first["written"], first["rejected"]) == ("succeeded", 10, 1), first

    cluster.run("download", first["id"], "--output=saved")
    (file,) = folder.glob("saved/output/rejected/*.json")
    rejection = json.loads(file.read_text())
    assert json.loads(base64.b64decode(rejection["base64"])) == invalid_event
    assert "expected a 64-bit integer" in rejection["problem"]

    # A stop saves the position, and two commands cannot share it.
    put_events(events[10:15])
    name = cluster.run_json(*FOLLOW, *KEY_FLAGS, "--detach")["command"]
    assert "is already running" in cluster.try_run(*FOLLOW, *KEY_FLAGS).stderr
    wait_until("the new events", lambda: "15 records written" in cluster.run("logs", name))
    cluster.run("stop", name)
    cluster.wait_for_phase("command", name, "stopped")

    # A command that fails passes the position on.
    result = cluster.try_run(*FOLLOW[:4], "--once")
    assert result.returncode and "no AWS credentials for Kinesis" in result.stderr, result

    put_events(events[15:])
    assert cluster.run_json(*FOLLOW, *KEY_FLAGS, "--once")["written"] == 20
    assert [it["serial"] for it in query("SELECT serial FROM clicks ORDER BY 1")] == list(range(20))


def offline_store():
    start_servers("[store]\nuri = 's3://lake/store'")
    # A smaller history would be downloaded. Each of its 70 hours has 1 MB.
    with (folder / "history.csv").open("w") as file:
        file.write("id,at,padding\n")
        for number in range(210):
            padding = base64.b64encode(os.urandom(250_000)).decode()
            file.write(f"{number % 3},{START_SECONDS + 1200 * number},x{padding}\n")
    options = ["--id=id", "--time=at", "--only=offline", "--offline=s3://lake/features"]
    cluster.run("features", "create", "wide", *options, "--from=history.csv")

    def fetched_hours():
        log = (folder / "moto.log").read_text()
        return set(re.findall(r"GET /lake/features/\S+/202403(\d\dT\d\d)\S+\.parquet", log))

    noon = START_SECONDS + 12 * 3600
    condition = f'"at" BETWEEN {noon + 60} AND {noon + 3660}'
    assert query(f"SELECT count(padding) AS n FROM wide WHERE {condition}") == [{"n": 3}]
    # The mount reads a few files ahead.
    assert {"01T12", "01T13"} <= fetched_hours() and len(fetched_hours()) <= 4, fetched_hours()

    (folder / "labels.csv").write_text(f"id,seen\n1,{noon + 86_400 + 1800}\n")
    options = ["--features=wide", "--time=seen", "--max-age=1h", "--without=padding"]
    result = cluster.run_json("features", "join", "labels.csv", *options, "--output=joined.csv")
    assert result["matched"] == {"wide": 1}
    assert "02T12" in fetched_hours() and len(fetched_hours()) <= 8, fetched_hours()


if __name__ == "__main__":
    with cluster:
        globals()[sys.argv[3]]()
