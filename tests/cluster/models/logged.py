"""Logs a scikit-learn model with MLflow, without any Cohort-specific code."""

import mlflow
import pandas
from sklearn.linear_model import LogisticRegression

table = pandas.read_csv("train.csv")
model = LogisticRegression().fit(table[["a", "b"]], table["y"])
with mlflow.start_run():
    mlflow.sklearn.log_model(model, name="model", pip_requirements="requirements.txt")
