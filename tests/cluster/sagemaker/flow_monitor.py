"""Tests a monitor on an endpoint that chains a data preparation flow and a tree model.

Arguments: the `cluster` binary and the cluster folder.
"""

import datetime
import os
import random
import sys
from pathlib import Path

import boto3
from support import cluster, get, s3, same

FLOW_TOML = """
name = "orders"
target = "returned"
source.uri = "orders.csv"
steps = [
    { type = "drop", columns = ["id"] },
    { type = "formula", name = "total", expression = "price * items" },
    { type = "dates", columns = ["day"] },
]
"""
JOB_TOML = """
name = "trees"
algorithm = "xgboost"
channels.train.uri = "tables/data.csv"
hyperparameters = { objective = "binary:logistic", num_round = 30, label = "returned" }
"""
os.chdir(Path(sys.argv[-1]).parent)
runtime = boto3.client("sagemaker-runtime")


def generate_orders(seed):
    rng = random.Random(seed)
    first_day = datetime.date(2021, 1, 1)
    return [
        (
            first_day + datetime.timedelta(rng.randrange(300)),
            rng.uniform(200, 1500),
            rng.randint(1, 4),
        )
        for _ in range(300)
    ]


def format_rows(rows):
    return [
        f"n{index}x;{day:%d.%m.%Y};${price:,.2f};{items}"
        for index, (day, price, items) in enumerate(rows)
    ]


def send_and_monitor(rows):
    body = "\n".join(["id;day;price;items", *format_rows(rows)])
    runtime.invoke_endpoint(EndpointName="shop", ContentType="text/csv", Body=body)
    status = cluster("monitor", "run", "shop")[-1]["status"]
    return status["reason"], {entry["name"] for entry in status["findings"]["violations"]}


rows = generate_orders(0)
noise_rng = random.Random(1)
labels = [int(price * items + noise_rng.gauss(0, 800) > 2500) for _, price, items in rows]
table = [f"{line};{label}" for line, label in zip(format_rows(rows), labels, strict=True)]
Path("orders.csv").write_text("\n".join(["id;day;price;items;returned", *table]))
Path("flow.toml").write_text(FLOW_TOML)
Path("job.toml").write_text(JOB_TOML)

cluster("flow", "run", "flow.toml", "--output", "tables")
cluster("submit", "job.toml", "--follow")
cluster("combine", "orders", "trees", "--name", "shop")
cluster("deploy", "shop", "--capture", "100", "--capture-to", "s3://mine/seen")
cluster("monitor", "create", "shop", "--baseline", "orders.csv")

# The model is less confident on unseen rows, which must not count as drift.
same(send_and_monitor(generate_orders(2)), ("no violations in 300 rows; not tested: id", set()))
drifted_rows = [(day + datetime.timedelta(150), 3 * price, items) for day, price, items in rows]
reason, names = send_and_monitor(drifted_rows)
assert {"day", "price", "answers", "total"} <= names and "items" not in names, reason

# The monitor's own requests were not captured.
files = s3.list_objects_v2(Bucket="mine", Prefix="seen/")["Contents"]
same(sum(get(entry["Key"]).count(b"\n") for entry in files), 2)

# A model change is reported, but raises no alarm.
cluster("combine", "orders", "trees", "--name", "second")
cluster("deploy", "second", "--name", "shop", "--capture", "100", "--capture-to", "s3://mine/seen")
reason, names = send_and_monitor(generate_orders(2))
assert "changed without an alarm: (model)" in reason and not names, reason
