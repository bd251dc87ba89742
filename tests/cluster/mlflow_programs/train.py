"""An ordinary MLflow script, run as a job. Its first attempt fails."""

import os
import sys

import mlflow

# The generation is 1 at first, and increases with each restart.
attempt = os.environ["COHORT_GENERATION"]
with mlflow.start_run(tags={"team": "a"}):
    assert mlflow.get_run("fit").info.status == "RUNNING"
    mlflow.log_param("attempt", attempt)
    mlflow.log_metric("loss", 1 / int(attempt), step=int(attempt))
    if attempt == "1":
        sys.exit(1)

    from sklearn.datasets import load_iris
    from sklearn.model_selection import GridSearchCV
    from sklearn.tree import DecisionTreeClassifier

    mlflow.sklearn.autolog()
    GridSearchCV(DecisionTreeClassifier(), {"max_depth": [1, 3]}, cv=2).fit(
        *load_iris(return_X_y=True)
    )
    mlflow.log_text("<script>", "notes/é ?a=1%.html")
    mlflow.log_text("0123456789" * 2_000_000, "large.txt")
    mlflow.log_text(os.environ["MLFLOW_TRACKING_TOKEN"], "token.txt")

assert "fit" in set(mlflow.search_runs()["run_id"]) and len(mlflow.search_logged_models()) == 2
# The MLflow run has finished, although its job is still running.
for run_filter, count in [("status = 'FINISHED' AND end_time > 0", 1), ("status = 'RUNNING'", 0)]:
    runs = mlflow.search_runs(filter_string=run_filter, order_by=["end_time"], output_format="list")
    assert [run.info.run_id for run in runs].count("fit") == count, (run_filter, runs)

mlflow.delete_run("fit")
with mlflow.start_run(run_name="second"):
    mlflow.log_metric("loss", 7)
mlflow.MlflowClient().restore_run("fit")
