#!/usr/bin/env python3
"""Compares the cluster's model registry with `mlflow server` on SQLite by making the same client calls to both.

A full workflow from `log_model` to `load_model` runs first, followed by random calls, many of them invalid.
Timestamps, users and error messages may differ.

Usage: benches/compatibility/mlflow_registry.py CLUSTER [CALLS] [SEED]
Makes 1,000 calls by default. Needs mlflow with its server, and scikit-learn.
"""

import os
import random
import re
import sys
import tempfile
import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

os.environ.update(MLFLOW_DISABLE_TELEMETRY="true", MLFLOW_HTTP_REQUEST_MAX_RETRIES="0")
os.environ.update(MLFLOW_ENABLE_ARTIFACTS_PROGRESS_BAR="false", MLFLOW_LOGGING_LEVEL="ERROR")
os.environ.update(MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT="true")
sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import mlflow
from harness import tracking_servers
from mlflow.exceptions import MlflowException
from sklearn.linear_model import LogisticRegression

Call = Callable[[], Any]
NAMES = ["Wine Model", "wine-model", "a.b.c", "größe", "7", "iris"]
SAMPLE_STRINGS = ["x", "X", "1.10", "1.1", "a b", ""]
STAGES = ["None", "staging", "Production", "Archived", "Best"]
ALIASES = ["champion", "Champion", "a_b-1", "v2", "latest", "a b"]
COMPARED_FIELDS = (
    "name version description current_stage source run_id run_link status tags aliases"
)
FILTERS = [
    *("", "name = 'iris'", "name != '7'", "name ILIKE 'wine%'", "name LIKE '%.%'", "name > 'a'"),
    *("name IN ('7', 'größe')", "tags.k = 'x'", "tag.`a b` != 'x'", "tags.k LIKE '1.1%'"),
    *("version_number >= 2", "version_number = 1 AND tags.k ILIKE 'X'", "run_id = 'r'"),
    *("run_id IN ('r', 's')", "source_path LIKE 's3:%/x'", "status = 'READY'", "tags.k > 'a'"),
]


def normalize(value: Any) -> Any:
    if isinstance(value, list):
        return [normalize(item) for item in value]
    if not hasattr(value, "creation_timestamp"):
        # Mask ids, which differ between the servers.
        return re.sub(r"/\d+/|[0-9a-f]{32}", "#", value) if isinstance(value, str) else value

    fields = {
        name: normalize(getattr(value, name, None)) or None for name in COMPARED_FIELDS.split()
    }
    if isinstance(fields["aliases"], list):
        fields["aliases"].sort()
    latest = normalize(list(getattr(value, "latest_versions", None) or []))
    return fields | {"latest": sorted(latest, key=str)}


def predict(uri: str) -> Any:
    return mlflow.pyfunc.load_model(uri).predict([[0], [1]]).tolist()


def workflow_calls(client: mlflow.MlflowClient) -> Iterator[tuple[str, Call]]:
    def log_model(labels: list[int], **options: Any) -> Any:
        model = LogisticRegression().fit([[0], [1]], labels)
        with mlflow.start_run():
            return mlflow.sklearn.log_model(model, name="m", pip_requirements=[], **options)

    first_model = log_model([0, 1], registered_model_name="Way")
    second_model = log_model([1, 0])
    mlflow.artifacts.download_artifacts(second_model.model_uri, dst_path="copy")
    client.log_artifacts(second_model.run_id, "copy", "old")

    run = second_model.run_id
    for uri in (second_model.model_uri, f"runs:/{run}/m", f"runs:/{run}/old", f"runs:/{run}/none"):
        yield "register_model", partial(mlflow.register_model, uri, "Way", tags={"k": "v"})

    sources = [f"runs:/{run}/old", "models:/Way/1", "models:/Way/9", "/etc", "s3://b/../a"]
    for source in [*sources, f"mlflow-artifacts:/0/{run}/artifacts/old", second_model.model_uri]:
        for run_id in (run, None) if "Way" not in source else (None,):
            yield (
                f"from {normalize(source)}",
                partial(client.create_model_version, "Way", source, run_id),
            )

    client.set_registered_model_alias("Way", "champion", first_model.registered_model_version)
    client.transition_model_version_stage("Way", "2", "Production")
    yield "copy", lambda: client.copy_model_version("models:/Way@champion", "Way 2")

    uri_suffixes = ["@champion", "@none", "/Production", "/Staging", "/latest", " 2/1"]
    for suffix in [*uri_suffixes, *(f"/{number}" for number in range(1, 9))]:
        yield f"load {suffix}", partial(predict, f"models:/Way{suffix}")
    for number in range(1, 9):
        yield "download URI", partial(client.get_model_version_download_uri, "Way", str(number))
    yield "get", lambda: client.get_registered_model("Way")


def fetch_all_pages(
    search: Callable[..., Any], text: str, page_size: int, order: list[str]
) -> list[Any]:
    items = page = search(text, page_size, order)
    while page.token:
        page = search(text, page_size, order, page.token)
        items = [*items, *page]
    return list(items)


def random_call(client: mlflow.MlflowClient, rng: random.Random) -> tuple[str, Call]:
    pick = rng.choice
    name = pick([*NAMES * 5, "a/b", " "])
    key = pick([*"kkkk", "a b", "a=b"])
    text = pick(SAMPLE_STRINGS)
    version = pick(["1", "1", "2", "2", "3", "5", "x"])
    tags = {key: text}
    order = pick([["name"], ["name DESC"], ["version_number", "name"], ["tags.k"]])

    calls: list[tuple[Any, ...]] = [
        ("create_registered_model", name, tags, text),
        ("get_registered_model", name),
        ("update_registered_model", name, text or "-"),
        ("rename_registered_model", name, pick(NAMES)),
        ("set_registered_model_tag", name, key, text),
        ("delete_registered_model_tag", name, key),
        ("create_model_version", name, f"s3://b/{text}", pick(["r", None]), tags, text, text),
        ("get_model_version", name, version),
        ("get_model_version_download_uri", name, version),
        ("update_model_version", name, version, text or "-"),
        ("transition_model_version_stage", name, version, pick(STAGES), pick([True, False])),
        ("set_model_version_tag", name, version, key, text),
        ("delete_model_version_tag", name, version, key),
        ("set_registered_model_alias", name, pick(ALIASES), version),
        ("delete_registered_model_alias", name, pick(ALIASES[:3])),
        ("get_model_version_by_alias", name, pick([*ALIASES[:3], "latest"])),
        ("get_latest_versions", name, pick([None, [pick(STAGES)]])),
        ("search_registered_models", pick(FILTERS), pick([2, 100]), order),
        ("search_model_versions", pick(FILTERS), pick([3, 100]), order),
    ]

    # Registered models are never deleted here. MLflow numbers a recreated model's versions from 1 again, and the
    # cluster does not.
    method, *arguments = pick([*calls * 3, ("delete_model_version", name, version)])
    function = getattr(client, method)
    label = f"{method}{tuple(arguments)}"
    if method.startswith("search"):
        return label, lambda: fetch_all_pages(function, *arguments)
    if method == "get_latest_versions":
        return label, lambda: sorted(function(*arguments), key=lambda it: it.version)
    return label, lambda: function(*arguments)


def collect_responses(
    server: tracking_servers.Server, count: int, seed: int
) -> list[tuple[str, Any]]:
    os.environ["MLFLOW_TRACKING_TOKEN"] = server.headers.partition("Bearer ")[2].strip()
    mlflow.set_tracking_uri(uri := "http://{}:{}".format(*server.address))
    mlflow.set_registry_uri(uri)
    client = mlflow.MlflowClient()
    rng = random.Random(seed)
    responses = []

    def calls() -> Iterator[tuple[str, Call]]:
        yield from workflow_calls(client)
        yield "delete", lambda: [client.delete_registered_model(it) for it in ("Way", "Way 2")]
        for name in NAMES[:4]:
            client.create_registered_model(name)
            for text in SAMPLE_STRINGS[:3]:
                client.create_model_version(name, f"s3://b/{text}", "r", {"k": text})
        yield from (random_call(client, rng) for _ in range(count))

    for label, call in calls():
        try:
            responses.append((label, normalize(call())))
        except MlflowException as error:
            # MLflow responds to this invalid request with status 500, which the cluster never does.
            is_invalid_stage = "not an Active stage" in error.message
            code = "INVALID_PARAMETER_VALUE" if is_invalid_stage else error.error_code
            responses.append((label, f"refused: {code}"))
    return responses


def main() -> None:
    binary, *numbers = sys.argv[1:]
    # The defaults fill in for missing arguments.
    count, seed = [*map(int, numbers), *[1000, 1][len(numbers) :]]
    binary = os.path.abspath(binary)
    mlflow_command = str(Path(sys.executable).with_name("mlflow"))
    warnings.simplefilter("ignore")

    with tempfile.TemporaryDirectory() as temp_dir:
        os.chdir(temp_dir)
        with tracking_servers.mlflow(mlflow_command, Path(temp_dir)) as mlflow_server:
            expected = collect_responses(mlflow_server, count, seed)
        del os.environ["MLFLOW_TRACKING_URI"]
        with tracking_servers.cluster(binary, Path(temp_dir)) as cohort_server:
            actual = collect_responses(cohort_server, count, seed)

    counts = Counter[str]()
    predictions = [it for label, it in actual if label.startswith("load") and isinstance(it, list)]
    assert len(predictions) >= 10, predictions
    for (label, mlflow_response), (_, cohort_response) in zip(expected, actual, strict=True):
        if mlflow_response != cohort_response:
            print(
                f"{label}\n  mlflow:  {str(mlflow_response)[:900]}\n  cluster: {str(cohort_response)[:900]}"
            )
        counts[
            "differ"
            if mlflow_response != cohort_response
            else "refused"
            if "refused: " in str(cohort_response)
            else "same"
        ] += 1

    print(dict(counts))
    sys.exit(counts["differ"] > 0)


if __name__ == "__main__":
    main()
