"""Tests classification and regression with LightGBM and CatBoost, from training to prediction."""

import json
import os
import random
import sys
from pathlib import Path

from support import cluster, same

os.chdir(Path(sys.argv[-1]).parent)
random.seed(1)
lines = ["size,city,buys,price"]
for _ in range(400):
    size = round(random.random(), 3)
    city = random.choice(["Köln", "Paris"])
    buys = "yes" if size > 0.5 and city == "Köln" else "no"
    lines.append(f"{size},{city},{buys},{100 * size + 50 * (city == 'Paris'):.1f}")
Path("rows.csv").write_text("\n".join(lines))
Path("fewer.csv").write_text("\n".join(lines[:-1]))
Path("ask.csv").write_text("city,size\nKöln,0.9\nParis,0.9\nKöln,0.1\n")


def train_and_predict(name, algorithm, ranks, label, ignored):
    Path("job.toml").write_text(f"""
        name = "{name}"
        algorithm = "{algorithm}"
        channels.train.uri = "rows.csv"
        channels.test.uri = "fewer.csv"
        resources.ranks = {ranks}
        hyperparameters = {{ label = "{label}", ignored_columns = "{ignored}", learning_rate = 0.2 }}
    """)
    final_event = cluster("submit", "job.toml", "--follow")[-1]
    same((final_event["state"], final_event["model"]), ("succeeded", f"{name}:1"))

    cluster("transform", name, "--data", "ask.csv", "--output", f"{name}.jsonl")
    predictions = [json.loads(line) for line in Path(f"{name}.jsonl").read_text().splitlines()]
    return {key.lower(): value for key, value in final_event["metrics"].items()}, predictions


for algorithm, ranks in ("lightgbm", 2), ("catboost", 1):
    metrics, predictions = train_and_predict(algorithm, algorithm, ranks, "buys", "price")
    assert metrics["validation:accuracy"] > 0.95, metrics
    assert min(metrics["validation:auc"], metrics["test:auc"]) > 0.98, metrics
    same([prediction["predicted_label"] for prediction in predictions], ["yes", "no", "no"])
    cluster("deploy", algorithm)
    same(cluster("predict", algorithm, "--input", "ask.csv")[-1], {"predictions": predictions})
    cluster("stop", algorithm, "--kind", "endpoint")

    metrics, predictions = train_and_predict(f"{algorithm}-price", algorithm, 1, "price", "buys")
    assert metrics["validation:rmse"] < 5 and metrics["test:r2"] > 0.98, metrics
    for prediction, price in zip(predictions, [90, 140, 10], strict=True):
        assert abs(prediction["score"] - price) < 8, predictions
