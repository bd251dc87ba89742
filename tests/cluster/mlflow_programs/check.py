"""Reads from outside the cluster what train.py has logged as the job `fit`."""

import os

import mlflow
import requests
from mlflow.exceptions import MlflowException
from mlflow.store.artifact.artifact_repository_registry import get_artifact_repository


def refusal(call, *arguments, **more):
    try:
        call(*arguments, **more)
    except MlflowException as error:
        return str(error)
    raise AssertionError(f"{call.__name__} has succeeded")


client = mlflow.MlflowClient()
experiment = [mlflow.set_experiment("iris").experiment_id]
job = client.get_run("fit")
assert job.info.experiment_id in experiment and job.info.status == "FINISHED", job.info
assert (job.data.params["attempt"], job.data.params["best_max_depth"]) == ("2", "3"), job.data
assert job.data.tags["team"] == "a"
client.set_terminated("fit", "FAILED")
assert [run.info.run_id for run in client.search_runs(experiment, "status = 'FAILED'")] == ["fit"]
assert [point.value for point in client.get_metric_history("fit", "loss")] == [1, 0.5]
nested = client.search_runs(experiment, "tags.mlflow.parentRunId = 'fit'")
depths = {run.data.params.get("max_depth", run.info.run_name) for run in nested}
assert depths == {"1", "3", "second"}, nested
assert {run.info.user_id for run in nested} == {job.info.user_id}

models = {model.name: model for model in client.search_logged_models(experiment)}
assert {name: model.status for name, model in models.items()} == {
    "model": "READY",
    "best_estimator": "READY",
}
for uri in ["runs:/fit/best_estimator", f"models:/{models['model'].model_id}"]:
    assert list(mlflow.sklearn.load_model(uri).predict([[5, 3, 1, 0], [7, 3, 6, 2]])) == [0, 2]
version = mlflow.register_model("runs:/fit/best_estimator", "Iris Model", tags={"by": "grid"})
client.set_registered_model_alias("Iris Model", "champion", version.version)
assert list(mlflow.sklearn.load_model("models:/Iris Model@champion").predict([[5, 3, 1, 0]])) == [0]
found = client.search_model_versions("tags.by = 'grid' AND name ILIKE 'iris%'")
assert [(it.name, it.version, it.run_id) for it in found] == [("Iris Model", "1", "fit")], found
assert "must identify" in refusal(client.create_model_version, "Iris Model", "/etc")
client.delete_registered_model("Iris Model")
assert "not found" in refusal(client.get_model_version, "Iris Model", "1")

with mlflow.start_run():
    for name, score in [("10", 0.1), ("b", 0.9), ("c", 0.5)]:
        made = mlflow.create_external_model(name, params={"p": name}, model_type="own")
        for step, value in [(1, score), (0, 5)]:
            more = {"dataset_name": "test" if name == "c" else "train", "dataset_digest": "1"}
            client.log_metric(
                made.source_run_id, "score", value, step=step, model_id=made.model_id, **more
            )


def names(text, **more):
    found, token = [], None
    while True:
        page = client.search_logged_models(
            experiment, f"model_type = 'own' {text}", max_results=1, page_token=token, **more
        )
        found, token = found + [model.name for model in page], page.token
        if not token:
            return found


assert names("") == ["c", "b", "10"]
assert names("AND name = '10'") == ["10"]
assert names("AND metrics.score > 0.2", order_by=[{"field_name": "metrics.score"}]) == ["c", "b"]
assert names("", datasets=[{"dataset_name": "train"}]) == ["b", "10"]
on_train = {"field_name": "metrics.score", "ascending": False, "dataset_name": "train"}
assert names("", order_by=[on_train]) == ["b", "10", "c"]
client.set_logged_model_tags(made.model_id, {"a/b": "1", "stage": "new"})
client.delete_logged_model_tag(made.model_id, "a/b")
assert names("AND tags.stage LIKE 'n%' AND params.p IN ('b', 'c')") == ["c"]
assert "a/b" not in client.get_logged_model(made.model_id).tags
assert "another value" in refusal(client.log_model_params, made.model_id, {"p": "other"})
client.delete_logged_model(made.model_id)
assert names("") == ["b", "10"] and "not found" in refusal(client.get_logged_model, made.model_id)

assert mlflow.artifacts.load_text("runs:/fit/large.txt") == "0123456789" * 2_000_000
files = get_artifact_repository(job.info.artifact_uri)
[note] = files.list_artifacts("notes")
assert (note.path, note.file_size) == ("notes/é ?a=1%.html", 8), note
url, token = os.environ["MLFLOW_TRACKING_URI"], os.environ["MLFLOW_TRACKING_TOKEN"]
query = {"run_id": "fit", "path": note.path}
answer = requests.get(f"{url}/get-artifact", query, auth=("", token))
assert answer.text == "<script>" and answer.headers["content-disposition"].startswith("attachment")
assert "sandbox" in answer.headers["content-security-policy"]
# Those of a job only count at the port of its worker.
wrong = [token[:-1], mlflow.artifacts.load_text("runs:/fit/token.txt")]
bearers = [{"Authorization": f"Bearer {one}"} for one in wrong]
for headers in [{}, *bearers, {"Cookie": f"token={token}"}]:
    answer = requests.get(f"{url}/get-artifact", query, headers=headers)
    assert answer.status_code == 401 and "cluster env" in answer.text
    assert "www-authenticate" not in answer.headers
for path, status in [("fit/artifacts/..%2F..%2Fx", 400), ("none/artifacts/x", 404)]:
    address = f"{url}/api/2.0/mlflow-artifacts/artifacts/0/{path}"
    assert requests.put(address, b"1", auth=("", token)).status_code == status
files.delete_artifacts("notes")
assert files.list_artifacts("notes") == []
print(models["model"].model_id)
