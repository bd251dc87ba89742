"""Checks, from outside the cluster, what train.py logged as the job `fit`."""

import os

import mlflow
import requests
from mlflow.exceptions import MlflowException
from mlflow.store.artifact.artifact_repository_registry import get_artifact_repository


def expect_error(call, *arguments, **options):
    try:
        call(*arguments, **options)
    except MlflowException as error:
        return str(error)
    raise AssertionError(f"{call.__name__} has succeeded")


client = mlflow.MlflowClient()
experiment_ids = [mlflow.set_experiment("iris").experiment_id]
job = client.get_run("fit")
assert job.info.experiment_id in experiment_ids and job.info.status == "FINISHED", job.info
assert (job.data.params["attempt"], job.data.params["best_max_depth"]) == ("2", "3"), job.data
assert job.data.tags["team"] == "a"

client.set_terminated("fit", "FAILED")
assert [run.info.run_id for run in client.search_runs(experiment_ids, "status = 'FAILED'")] == [
    "fit"
]
assert [point.value for point in client.get_metric_history("fit", "loss")] == [1, 0.5]
child_runs = client.search_runs(experiment_ids, "tags.mlflow.parentRunId = 'fit'")
depths = {run.data.params.get("max_depth", run.info.run_name) for run in child_runs}
assert depths == {"1", "3", "second"}, child_runs
assert {run.info.user_id for run in child_runs} == {job.info.user_id}

models = {model.name: model for model in client.search_logged_models(experiment_ids)}
assert {name: model.status for name, model in models.items()} == {
    "model": "READY",
    "best_estimator": "READY",
}
for uri in ["runs:/fit/best_estimator", f"models:/{models['model'].model_id}"]:
    assert list(mlflow.sklearn.load_model(uri).predict([[5, 3, 1, 0], [7, 3, 6, 2]])) == [0, 2]

version = mlflow.register_model("runs:/fit/best_estimator", "Iris Model", tags={"by": "grid"})
client.set_registered_model_alias("Iris Model", "champion", version.version)
assert list(mlflow.sklearn.load_model("models:/Iris Model@champion").predict([[5, 3, 1, 0]])) == [0]
versions = client.search_model_versions("tags.by = 'grid' AND name ILIKE 'iris%'")
assert [(entry.name, entry.version, entry.run_id) for entry in versions] == [
    ("Iris Model", "1", "fit")
], versions
assert "must identify" in expect_error(client.create_model_version, "Iris Model", "/etc")
client.delete_registered_model("Iris Model")
assert "not found" in expect_error(client.get_model_version, "Iris Model", "1")

with mlflow.start_run():
    for name, score in [("10", 0.1), ("b", 0.9), ("c", 0.5)]:
        external_model = mlflow.create_external_model(name, params={"p": name}, model_type="own")
        for step, value in [(1, score), (0, 5)]:
            options = {"dataset_name": "test" if name == "c" else "train", "dataset_digest": "1"}
            client.log_metric(
                external_model.source_run_id,
                "score",
                value,
                step=step,
                model_id=external_model.model_id,
                **options,
            )


def search_model_names(extra_filter, **options):
    model_names = []
    token = None
    while True:
        page = client.search_logged_models(
            experiment_ids,
            f"model_type = 'own' {extra_filter}",
            max_results=1,
            page_token=token,
            **options,
        )
        model_names = model_names + [model.name for model in page]
        token = page.token
        if not token:
            return model_names


assert search_model_names("") == ["c", "b", "10"]
assert search_model_names("AND name = '10'") == ["10"]
assert search_model_names(
    "AND metrics.score > 0.2", order_by=[{"field_name": "metrics.score"}]
) == ["c", "b"]
assert search_model_names("", datasets=[{"dataset_name": "train"}]) == ["b", "10"]
by_train_score = {"field_name": "metrics.score", "ascending": False, "dataset_name": "train"}
assert search_model_names("", order_by=[by_train_score]) == ["b", "10", "c"]

client.set_logged_model_tags(external_model.model_id, {"a/b": "1", "stage": "new"})
client.delete_logged_model_tag(external_model.model_id, "a/b")
assert search_model_names("AND tags.stage LIKE 'n%' AND params.p IN ('b', 'c')") == ["c"]
assert "a/b" not in client.get_logged_model(external_model.model_id).tags
assert "another value" in expect_error(
    client.log_model_params, external_model.model_id, {"p": "other"}
)
client.delete_logged_model(external_model.model_id)
assert search_model_names("") == ["b", "10"] and "not found" in expect_error(
    client.get_logged_model, external_model.model_id
)

assert mlflow.artifacts.load_text("runs:/fit/large.txt") == "0123456789" * 2_000_000
artifacts = get_artifact_repository(job.info.artifact_uri)
[note] = artifacts.list_artifacts("notes")
assert (note.path, note.file_size) == ("notes/é ?a=1%.html", 8), note

url = os.environ["MLFLOW_TRACKING_URI"]
token = os.environ["MLFLOW_TRACKING_TOKEN"]
query = {"run_id": "fit", "path": note.path}
response = requests.get(f"{url}/get-artifact", query, auth=("", token))
assert response.text == "<script>" and response.headers["content-disposition"].startswith(
    "attachment"
)
assert "sandbox" in response.headers["content-security-policy"]

# A job's token is valid only on its worker's port.
invalid_tokens = [token[:-1], mlflow.artifacts.load_text("runs:/fit/token.txt")]
bearers = [{"Authorization": f"Bearer {invalid_token}"} for invalid_token in invalid_tokens]
for headers in [{}, *bearers, {"Cookie": f"token={token}"}]:
    response = requests.get(f"{url}/get-artifact", query, headers=headers)
    assert response.status_code == 401 and "cluster env" in response.text
    assert "www-authenticate" not in response.headers

for path, status in [("fit/artifacts/..%2F..%2Fx", 400), ("none/artifacts/x", 404)]:
    artifact_url = f"{url}/api/2.0/mlflow-artifacts/artifacts/0/{path}"
    assert requests.put(artifact_url, b"1", auth=("", token)).status_code == status

artifacts.delete_artifacts("notes")
assert artifacts.list_artifacts("notes") == []
print(models["model"].model_id)
