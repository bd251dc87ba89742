"""Saves a scikit-learn model to the job's model folder."""

import os
from pathlib import Path

import joblib
import pandas
from sklearn.linear_model import LogisticRegression

table = pandas.read_csv("train.csv")
model = LogisticRegression().fit(table[["a", "b"]], table["y"])
joblib.dump(model, Path(os.environ["CLUSTER_MODEL_DIR"]) / "model.joblib")
