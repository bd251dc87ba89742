"""A monitor watches a flow with a tree model behind it. Arguments: the program, and its folder."""

import datetime
import os
import random
import sys
from pathlib import Path

import boto3
from support import cluster, get, s3, same

FLOW = """
name = "orders"
target = "returned"
source.uri = "orders.csv"
steps = [
    { type = "drop", columns = ["id"] },
    { type = "formula", name = "total", expression = "price * items" },
    { type = "dates", columns = ["day"] },
]
"""
JOB = """
name = "trees"
algorithm = "xgboost"
channels.train.uri = "tables/data.csv"
hyperparameters = { objective = "binary:logistic", num_round = 30, label = "returned" }
"""
os.chdir(Path(sys.argv[-1]).parent)
runtime = boto3.client("sagemaker-runtime")


def orders(seed):
    draw, first = random.Random(seed), datetime.date(2021, 1, 1)
    return [
        (
            first + datetime.timedelta(draw.randrange(300)),
            draw.uniform(200, 1500),
            draw.randint(1, 4),
        )
        for _ in range(300)
    ]


def lines(rows):
    return [
        f"n{at}x;{day:%d.%m.%Y};${price:,.2f};{items}"
        for at, (day, price, items) in enumerate(rows)
    ]


def findings(rows):
    body = "\n".join(["id;day;price;items", *lines(rows)])
    runtime.invoke_endpoint(EndpointName="shop", ContentType="text/csv", Body=body)
    status = cluster("monitor", "run", "shop")[-1]["status"]
    return status["reason"], {it["name"] for it in status["findings"]["violations"]}


rows, noise = orders(0), random.Random(1)
labels = [int(price * items + noise.gauss(0, 800) > 2500) for _, price, items in rows]
table = [f"{line};{label}" for line, label in zip(lines(rows), labels, strict=True)]
Path("orders.csv").write_text("\n".join(["id;day;price;items;returned", *table]))
Path("flow.toml").write_text(FLOW)
Path("job.toml").write_text(JOB)
cluster("flow", "run", "flow.toml", "--output", "tables")
cluster("submit", "job.toml", "--follow")
cluster("combine", "orders", "trees", "--name", "shop")
cluster("deploy", "shop", "--capture", "100", "--capture-to", "s3://mine/seen")
cluster("monitor", "create", "shop", "--baseline", "orders.csv")

# The trees are less sure of new rows, which is no drift.
same(findings(orders(2)), ("no violations in 300 rows; not tested: id", set()))
later = [(day + datetime.timedelta(150), 3 * price, items) for day, price, items in rows]
reason, names = findings(later)
assert {"day", "price", "answers", "total"} <= names and "items" not in names, reason

# The monitor's own requests were not captured.
files = s3.list_objects_v2(Bucket="mine", Prefix="seen/")["Contents"]
same(sum(get(it["Key"]).count(b"\n") for it in files), 2)

# Another model is named, and raises no alarm.
cluster("combine", "orders", "trees", "--name", "second")
cluster("deploy", "second", "--name", "shop", "--capture", "100", "--capture-to", "s3://mine/seen")
reason, names = findings(orders(2))
assert "changed without an alarm: (model)" in reason and not names, reason
