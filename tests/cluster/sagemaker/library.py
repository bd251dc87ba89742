"""Tests a job file whose algorithm comes from a library (XGBoost), from the input table to predictions."""

import json
import os
import random
import sys
import time
from pathlib import Path

from support import cluster, same

os.chdir(Path(sys.argv[-1]).parent)
random.seed(1)
rows = [(round(random.random(), 3), random.choice(["Köln", "Paris"])) for _ in range(200)]
lines = [f"{size},{city},{'yes' if size > 0.5 and city == 'Köln' else 'no'}" for size, city in rows]
text = "\n".join(["size,city,buys", ",Paris,no", *lines])
Path("rows.csv").write_text(text)
spreadsheet_export = "Customers\n\n" + text.replace(",", ";").replace(".", ",") + "\n;;\n"
Path("saved.csv").write_text(spreadsheet_export, encoding="cp1252", newline="\r\n")
Path("flipped.csv").write_text("BUYS,CITY,SIZE\nno,KÖLN,0.9\nyes,Paris,0.9\nyes,Rome,0.1\n")
Path("typo.csv").write_text(text + "\n0.5x,Paris,no")
Path("ask.csv").write_text("city,size\nKöln,0.9\nParis,0.9\nKöln,0.1\n")

Path("job.toml").write_text("""
name = "buys"
algorithm = "xgboost"
channels = { train = { uri = "saved.csv", content_type = "text/csv; charset=cp1252" }, validation = { uri = "rows.csv" }, test = { uri = "flipped.csv" } }
hyperparameters = { label = "buys", num_round = 8, eval_metric = "logloss,error", sketch_eps = 0.1 }
""")


def submit(*overrides, **options):
    return cluster(
        "submit",
        "job.toml",
        "--follow",
        *(f"--set={override}" for override in overrides),
        **options,
    )


submit("hyperparameters.max_dept=2", fails_with="did you mean `max_depth`?")
submit("stop.max_steps=2", fails_with="does not use stop.max_steps")
submit("channels.train.uri=typo.csv", fails_with="`0.5x` (typo.csv, line 203)")

*log, result = submit("resources.ranks=2")
same((result["state"], result["model"]), ("succeeded", "buys:1"))
assert result["metrics"]["validation:error"] < 0.02, result
assert any("`sketch_eps` has no effect" in line["text"] for line in log), log
same((result["metrics"]["test:auc"], result["metrics"]["test:accuracy"]), (0, 0))
assert any("1 cell with new categories in `city`" in line["text"] for line in log), log
assert any(line["text"].startswith("importances: `") for line in log), log
# Both channels hold the same table in different formats.
assert abs(result["metrics"]["train:logloss"] - result["metrics"]["validation:logloss"]) < 1e-5, (
    result
)

cluster("transform", "buys", "--data", "ask.csv", "--output", "answers.jsonl")
predictions = [json.loads(line) for line in Path("answers.jsonl").read_text().splitlines()]
same([prediction["predicted_label"] for prediction in predictions], ["yes", "no", "no"])
cluster("deploy", "buys")
same(cluster("predict", "buys", "--input", "ask.csv")[-1], {"predictions": predictions})
cluster("stop", "buys", "--kind", "endpoint")

overrides = ("name=long", "resources.ranks=2", "hyperparameters.num_round=1000000")
cluster("submit", "job.toml", *(f"--set={override}" for override in overrides))
while "validation-error" not in str(cluster("logs", "long")):
    time.sleep(0.2)

cluster("stop", "long")
while (status := cluster("get", "command", "long")[0]["status"])["phase"] == "stopping":
    time.sleep(0.2)
same((status["phase"], status["model_version"]), ("stopped", 1))

cluster("rerun", "buys", "--set", "eta=2", fails_with="expected a number from 0 to 1")
Path("pipeline.toml").write_text("""
name = "best"
parameters = { rounds = 3 }
steps.search.tune = { job = "job.toml", param = ["eta=0.0,0.5"], maximize = "validation:auc", strategy = "grid", parallel = 2 }
steps.train.job = { file = "job.toml", hyperparameters = { num_round = "{parameters.rounds}" } }
""")

cluster("pipeline", "run", "-p", "rounds=2")
runs = [run for run in cluster("get", "command") if run["name"].startswith("best")]
metrics_by_eta = {
    run["spec"]["hyperparameters"].get("eta"): run["status"]["metrics"] for run in runs
}
assert (
    metrics_by_eta["0.0"]["validation:auc"] == 0.5
    and metrics_by_eta["0.5"]["validation:auc"] > 0.98
), metrics_by_eta
same(sorted(run["spec"]["hyperparameters"]["num_round"] for run in runs), ["2", "8", "8"])
