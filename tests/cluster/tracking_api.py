"""Tests logging and search with the MLflow client. Expects the job `small` to have run."""

import math
import os
import random

from mlflow import MlflowClient
from mlflow.entities import Metric, Param, RunTag, ViewType
from mlflow.exceptions import MlflowException
from mlflow.utils.search_utils import SearchUtils

client = MlflowClient()


def assert_rejected(code, text, call, *arguments):
    try:
        call(*arguments)
    except MlflowException as error:
        assert error.error_code == code and text in error.message, error
    else:
        raise AssertionError(f"{call.__name__} was not refused")


def search_all_runs(experiment, text, order):
    matches = []
    token = None
    while True:
        page = client.search_runs(
            [experiment], text, max_results=5, order_by=order, page_token=token
        )
        matches += page
        if not (token := page.token):
            return matches


[job] = search_all_runs("0", "tags.mlflow.source.name LIKE '%' and status = 'FINISHED'", [])
assert job.info.run_name == job.data.tags["mlflow.runName"] == "small", job
assert job.data.params and job.data.metrics, job
client.set_terminated(job.info.run_id, "FAILED")
assert client.get_run(job.info.run_id).info.status == "FINISHED"

experiment = client.create_experiment("<b>=1+1")
rng = random.Random(34)
assert_rejected("RESOURCE_ALREADY_EXISTS", "already exists", client.create_experiment, "<b>=1+1")

runs = []
for _ in range(24):
    run_id = client.create_run(experiment, start_time=rng.randint(1, 4)).info.run_id
    losses = rng.choice([[], [math.nan], [math.inf], [0.5], [0.5], [9, -1]])
    metrics = [Metric("loss", value, 7, step) for step, value in enumerate(losses)]
    learning_rate = Param("lr", rng.choice(["1e-3", "0.001", "10", "9"]))
    client.log_batch(
        run_id, metrics, [learning_rate], [RunTag("team", rng.choice(["Vision", "text"]))]
    )
    runs.append(client.get_run(run_id))

# Use the filtering and sorting of MLflow's file store as the reference.
for text in [
    "",
    "metrics.loss != 0.5",
    "params.lr = '1e-3'",
    "tags.team ILIKE 'v%' and params.lr LIKE '%0%'",
]:
    for order in [[], ["metrics.loss"], ["metrics.loss DESC", "params.lr"], ["params.lr DESC"]]:
        expected = SearchUtils.sort(SearchUtils.filter(runs, text), order)
        matches = search_all_runs(experiment, text, order)
        assert matches and [it.info for it in matches] == [it.info for it in expected], (
            text,
            order,
        )

for step, value in enumerate([0.1 + 0.2, -math.inf]):
    client.log_metric(run_id, "val/acc", value, timestamp=5, step=step - 1)
history = [(it.step, it.value) for it in client.get_metric_history(run_id, "val/acc")]
assert history == [(-1, 0.1 + 0.2), (0, -math.inf)], history

invalid_parameter = "INVALID_PARAMETER_VALUE"
assert_rejected(
    invalid_parameter, "`>` at character 11", search_all_runs, experiment, "params.lr > '1'", []
)
assert_rejected(
    invalid_parameter,
    "Changing param values is not allowed",
    client.log_param,
    run_id,
    "lr",
    "other",
)

# The client splits large batches, so call its store directly.
oversized_batch = [Metric("m", 0, 0, step) for step in range(1001)]
store = client._tracking_client.store
assert_rejected(
    invalid_parameter,
    "at most 1000 metrics. Got 1001",
    store.log_batch,
    run_id,
    oversized_batch,
    [],
    [],
)
assert client.get_metric_history(run_id, "m") == []
assert_rejected(
    "RESOURCE_DOES_NOT_EXIST", "not found", client.log_metric, os.urandom(16).hex(), "m", 1
)
client.create_registered_model("m")
assert_rejected("RESOURCE_ALREADY_EXISTS", "already exists", client.create_registered_model, "m")

client.delete_run(run_id)
assert_rejected(
    invalid_parameter, "must be in the 'active' state", client.log_metric, run_id, "m", 1
)
[deleted_run] = client.search_runs([experiment], run_view_type=ViewType.DELETED_ONLY)
assert deleted_run.info.run_id == run_id
client.restore_run(run_id)
client.delete_experiment(experiment)
assert client.search_runs([experiment]) == []
client.restore_experiment(experiment)
assert len(client.search_runs([experiment])) == len(runs)
