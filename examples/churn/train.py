"""Trains XGBoost on the prepared tables, and reports its area under the ROC curve after each round."""

import argparse
import json
import os
import pathlib

import numpy
import xgboost

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--eta", type=float, default=0.1)
parser.add_argument("--max-depth", type=int, default=6)
parser.add_argument("--subsample", type=float, default=1.0)
parser.add_argument("--measure", default="validation", help="the table on which it is measured")
options = vars(parser.parse_args())
eval_split = options.pop("measure")


def table(name: str) -> xgboost.DMatrix:
    path = pathlib.Path(os.environ["CLUSTER_DATA_TABLES"], f"{name}.csv")
    rows = numpy.loadtxt(path, delimiter=",")
    return xgboost.DMatrix(rows[:, :-1], label=rows[:, -1])


history: xgboost.callback.TrainingCallback.EvalsLog = {}
model = xgboost.train(
    {"objective": "binary:logistic", "eval_metric": "auc", "nthread": 1, **options},
    table("train"),
    num_boost_round=100,
    evals=[(table(eval_split), eval_split)],
    evals_result=history,
    verbose_eval=20,
)

model.save_model(pathlib.Path(os.environ["CLUSTER_MODEL_DIR"], "model.ubj"))
with open(os.environ["CLUSTER_METRICS_FILE"], "a") as file:
    for step, auc in enumerate(history[eval_split]["auc"], 1):
        print(json.dumps({"step": step, "auc": auc}), file=file)
